// SPDX-License-Identifier: GPL-2.0
/*
 * Make QEMU's root ports behave like those of a server.
 *
 * The module intercepts config space accesses below the root bus, as aer_inject does, and overlays some of the ports'
 * registers. Each port gets a link that goes down and resets the card, Downstream Port Containment, and a slot whose
 * features the parameters *_mask select. Load the module, then remove the ports and rescan. It cannot be unloaded.
 *
 * Write "DEVICE ACTION" to /sys/module/link_ports/parameters/control, with the port's device number in hex, for example
 * "8 dpc". Unlike a file in debugfs, a parameter stays accessible under kernel lockdown.
 *
 *   pull     remove the card by surprise
 *   yank     the same, with a Surprise Down error that triggers DPC (and EDR, if firmware-first)
 *   seat     insert the card again
 *   swap     insert another card, which differs in its Revision ID
 *   button   press the attention button
 *   drop MS  take the link down for MS milliseconds (default 1000) without an error, as a firmware activation does;
 *            with surprise_down, that is an error unless it is masked, and triggers DPC
 *   dpc      trigger DPC by ERR_FATAL from the card; if firmware-first, the kernel is not notified
 *   edr      trigger DPC and recover in the ACPI notify workqueue, as drivers/pci/pcie/edr.c does
 *   ghes     report a fatal error of the card as the APEI GHES driver does
 *   unblock  between tests: end the kernel's 60 s wait for a device that pciehp has already removed
 *   restore  between tests: seat the card, release DPC, and discard the result of the last DPC recovery
 *
 * Reading the file gives "DEVICE MICROSECONDS" for each port: the time from the last pull or yank until function 0 of
 * the card was deleted from sysfs, or -1 if it has not been deleted yet.
 *
 * QEMU returns 0 for an MMIO read that no card claims, and hardware all ones. See LinkPorts.read_all_ones.
 */
#include <linux/acpi.h>
#include <linux/aer.h>
#include <linux/interrupt.h>
#include <linux/irq.h>
#include <linux/kprobes.h>
#include <linux/module.h>
#include <linux/pci.h>
#include <linux/workqueue.h>

#define MAX_PORTS 8
#define DPC 0x200 /* offset of the added capability; QEMU uses nothing there */
#define DPC_LENGTH 0x20
#define DPC_REASON_UNCORRECTABLE 0x0000
#define DPC_REASON_ERR_FATAL 0x0004
#define DPC_REASON_SOFTWARE 0x0026
#define DPC_CTL_SOFTWARE_TRIGGER 0x40
#define PCI_DPC_RECOVERED 1 /* bit in pci_dev.priv_flags, from drivers/pci/pci.h */
#define TRAINING_MS 30
#define DROP_MS 1000
#define SLOT_CAPABILITIES_2 0x34
#define IN_BAND_PD_DISABLE_SUPPORTED 0x1
#define SLOT_CONTROL_POWER (PCI_EXP_SLTCTL_PCC | PCI_EXP_SLTCTL_PIC | PCI_EXP_SLTCTL_AIC)
#define SLOT_CONTROL_ENABLES 0x3f

struct port {
	unsigned int devfn;
	int express, aer; /* capability offsets */
	u8 mask[PCI_CFG_SPACE_EXP_SIZE], value[PCI_CFG_SPACE_EXP_SIZE]; /* bits set in mask are read from value */
	u16 slot_control; /* the bits of Slot Control that the overlay implements */
	bool is_swapped;
	bool pulled, in_reset, disabled, contained, powered_off; /* each of these holds the link down */
	bool link_down;
	bool reset_pending; /* the link went down, and reset_card() has not run yet */
	ktime_t pulled_at;
	s64 removal_us;
	struct pci_dev *disconnected; /* the first device removed by surprise since the last "unblock" */
	struct work_struct interrupt, notification;
	struct delayed_work training;
};

static struct port ports[MAX_PORTS];
static struct pci_bus *root;
static struct pci_ops *real_ops, overlay_ops;
static DEFINE_RAW_SPINLOCK(lock); /* protects ports[] */

static int devices[MAX_PORTS] = { 8 }, port_count = 1;
module_param_array(devices, int, &port_count, 0444);
MODULE_PARM_DESC(devices, "device numbers of the root ports on bus 0");

static bool in_band;
module_param(in_band, bool, 0644);
MODULE_PARM_DESC(in_band, "presence detect follows the link");

/* Bit N of a mask stands for the Nth entry of `devices`. */
static uint in_band_mask, pins_mask, power_mask, button_mask;
module_param(in_band_mask, uint, 0444);
MODULE_PARM_DESC(in_band_mask, "slots whose presence detect follows the link, whatever in_band says");
module_param(pins_mask, uint, 0444);
MODULE_PARM_DESC(pins_mask, "slots that support In-Band PD Disable, so that software knows of their presence pins");
module_param(power_mask, uint, 0444);
MODULE_PARM_DESC(power_mask, "slots with a power controller and both indicators");
module_param(button_mask, uint, 0444);
MODULE_PARM_DESC(button_mask, "slots with an attention button; they need a power controller");
#define HAS(p, mask) ((mask) >> ((p) - ports) & 1)

static bool intx;
module_param(intx, bool, 0644);
MODULE_PARM_DESC(intx, "ports use INTx instead of MSI; takes effect when they are enumerated");

static bool firmware_first;
module_param(firmware_first, bool, 0644);
MODULE_PARM_DESC(firmware_first, "firmware owns AER and DPC; takes effect when the ports are enumerated");

static bool edr;
module_param(edr, bool, 0644);
MODULE_PARM_DESC(edr, "if firmware-first, a Software Trigger is reported to the kernel through EDR");

static bool surprise_down;
module_param(surprise_down, bool, 0644);
MODULE_PARM_DESC(surprise_down, "a dropped link is a Surprise Down error; takes effect when the ports are enumerated");

static int set_native_dpc(const char *text, const struct kernel_param *parameter)
{
	bool native;

	if (!root)
		return -ENODEV;
	if (kstrtobool(text, &native))
		return -EINVAL;
	to_pci_host_bridge(root->bridge)->native_dpc = native;
	return 0;
}

static int get_native_dpc(char *text, const struct kernel_param *parameter)
{
	return sprintf(text, "%d\n", root && to_pci_host_bridge(root->bridge)->native_dpc);
}
module_param_call(native_dpc, set_native_dpc, get_native_dpc, NULL, 0644);
MODULE_PARM_DESC(native_dpc, "pciehp waits up to 4 s for DPC, as with CONFIG_PCIE_EDR");

/* Registers and link state. The caller holds the lock. */

static void set_bits_at(struct port *p, int offset, int size, u32 bits, u32 new)
{
	for (int i = 0; i < size; i++) {
		u8 byte_bits = bits >> 8 * i;

		p->mask[offset + i] |= byte_bits;
		p->value[offset + i] = (p->value[offset + i] & ~byte_bits) | ((new >> 8 * i) & byte_bits);
	}
}

static u16 word_at(struct port *p, int offset)
{
	return p->value[offset] | p->value[offset + 1] << 8;
}

static void set_presence(struct port *p, bool present)
{
	int status = p->express + PCI_EXP_SLTSTA;

	if (present == !!(word_at(p, status) & PCI_EXP_SLTSTA_PDS))
		return;
	set_bits_at(p, status, 2, PCI_EXP_SLTSTA_PDS | PCI_EXP_SLTSTA_PDC,
		    PCI_EXP_SLTSTA_PDC | (present ? PCI_EXP_SLTSTA_PDS : 0));
	if (!HAS(p, power_mask) || word_at(p, p->express + PCI_EXP_SLTCTL) & PCI_EXP_SLTCTL_PDCE)
		schedule_work(&p->interrupt);
}

static void set_link(struct port *p, bool up)
{
	if (up != p->link_down)
		return;
	p->link_down = !up;
	if (!up)
		p->reset_pending = true;
	if (in_band || HAS(p, in_band_mask) || up)
		set_presence(p, up);
	set_bits_at(p, p->express + PCI_EXP_LNKSTA, 2, PCI_EXP_LNKSTA_DLLLA, up ? PCI_EXP_LNKSTA_DLLLA : 0);
	set_bits_at(p, p->express + PCI_EXP_SLTSTA, 2, PCI_EXP_SLTSTA_DLLSC, PCI_EXP_SLTSTA_DLLSC);
	if (word_at(p, p->express + PCI_EXP_SLTCTL) & PCI_EXP_SLTCTL_DLLSCE)
		schedule_work(&p->interrupt);
}

static bool link_held_down(struct port *p)
{
	return p->pulled || p->in_reset || p->disabled || p->contained || p->powered_off;
}

/* Set or clear one of the conditions that hold the link down. */
static void hold_link(struct port *p, bool *condition, bool active)
{
	if (*condition == active)
		return;
	*condition = active;
	if (link_held_down(p))
		set_link(p, false);
	else
		schedule_delayed_work(&p->training, msecs_to_jiffies(TRAINING_MS));
}

/* Return whether DPC was triggered: it must be enabled and not triggered already. */
static bool trigger_dpc(struct port *p, u16 reason, u16 source)
{
	u16 control = word_at(p, DPC + PCI_EXP_DPC_CTL);
	u16 interrupt = control & PCI_EXP_DPC_CTL_INT_EN ? PCI_EXP_DPC_STATUS_INTERRUPT : 0;

	if (p->contained || !(control & (PCI_EXP_DPC_CTL_EN_FATAL | PCI_EXP_DPC_CTL_EN_NONFATAL)))
		return false;
	set_bits_at(p, DPC + PCI_EXP_DPC_STATUS, 2, 0xffff, PCI_EXP_DPC_STATUS_TRIGGER | interrupt | reason);
	set_bits_at(p, DPC + PCI_EXP_DPC_SOURCE_ID, 2, 0xffff, source);
	hold_link(p, &p->contained, true);
	if (interrupt)
		schedule_work(&p->interrupt);
	return true;
}

static void set_seated(struct port *p, bool seated)
{
	if (!seated) {
		p->pulled_at = ktime_get();
		p->removal_us = -1;
	}
	if (!seated || !(in_band || HAS(p, in_band_mask)))
		set_presence(p, seated);
	hold_link(p, &p->pulled, !seated);
}

/* Apply one byte of a config write to the overlay. Status bits are write-1-to-clear. */
static void write_byte(struct port *p, int offset, u8 byte)
{
	if (offset == p->express + PCI_EXP_SLTCTL) {
		set_bits_at(p, offset, 1, p->slot_control & 0xff, byte);
	} else if (offset == p->express + PCI_EXP_SLTCTL + 1) {
		set_bits_at(p, offset, 1, p->slot_control >> 8, byte);
		hold_link(p, &p->powered_off, byte << 8 & p->slot_control & PCI_EXP_SLTCTL_PCC);
	} else if (offset == p->express + PCI_EXP_SLTSTA) {
		p->value[offset] &= ~(byte & (PCI_EXP_SLTSTA_PDC | PCI_EXP_SLTSTA_ABP));
	} else if (offset == p->express + PCI_EXP_SLTSTA + 1) {
		p->value[offset] &= ~(byte & (PCI_EXP_SLTSTA_DLLSC >> 8));
	} else if (offset == p->aer + PCI_ERR_UNCOR_STATUS) {
		p->value[offset] &= ~(byte & PCI_ERR_UNC_SURPDN);
	} else if (offset == p->aer + PCI_ERR_UNCOR_MASK && surprise_down) {
		set_bits_at(p, offset, 1, PCI_ERR_UNC_SURPDN, byte);
	} else if (offset == p->express + PCI_EXP_LNKCTL) {
		set_bits_at(p, offset, 1, PCI_EXP_LNKCTL_LD, byte);
		hold_link(p, &p->disabled, byte & PCI_EXP_LNKCTL_LD);
	} else if (offset == PCI_BRIDGE_CONTROL) {
		hold_link(p, &p->in_reset, byte & PCI_BRIDGE_CTL_BUS_RESET);
	} else if (offset == DPC + PCI_EXP_DPC_CTL) {
		set_bits_at(p, offset, 1, DPC_CTL_SOFTWARE_TRIGGER - 1, byte);
		if (byte & DPC_CTL_SOFTWARE_TRIGGER && trigger_dpc(p, DPC_REASON_SOFTWARE, 0) && firmware_first && edr)
			schedule_work(&p->notification);
	} else if (offset == DPC + PCI_EXP_DPC_STATUS) {
		p->value[offset] &= ~(byte & (PCI_EXP_DPC_STATUS_TRIGGER | PCI_EXP_DPC_STATUS_INTERRUPT));
		if (byte & PCI_EXP_DPC_STATUS_TRIGGER)
			hold_link(p, &p->contained, false);
	}
}

/*
 * Reset the card if its link went down. The caller must not hold the lock: QEMU finishes the card's I/O first, and the
 * other CPU would spin on the lock meanwhile, with interrupts disabled. Nor may it be preempted: a late reset would hit
 * a card that has already recovered.
 */
static void reset_card(struct port *p)
{
	u32 control;

	if (!xchg(&p->reset_pending, false))
		return;
	real_ops->read(root, p->devfn, PCI_BRIDGE_CONTROL, 2, &control);
	real_ops->write(root, p->devfn, PCI_BRIDGE_CONTROL, 2, control | PCI_BRIDGE_CTL_BUS_RESET);
	real_ops->write(root, p->devfn, PCI_BRIDGE_CONTROL, 2, control);
}

/* Config space accessors */

static struct port *find_port(struct pci_bus *bus, unsigned int devfn)
{
	for (int n = 0; bus == root && n < port_count; n++)
		if (ports[n].devfn == devfn)
			return &ports[n];
	return NULL;
}

static struct port *port_above(struct pci_bus *bus)
{
	while (bus->parent && bus->parent != root)
		bus = bus->parent;
	return bus->self ? find_port(bus->parent, bus->self->devfn) : NULL;
}

static bool is_unreachable(struct pci_bus *bus)
{
	struct port *p = port_above(bus);

	return p && p->link_down;
}

static bool is_swapped(struct pci_bus *bus)
{
	struct port *p = port_above(bus);

	return p && p->is_swapped;
}

static int overlay_read(struct pci_bus *bus, unsigned int devfn, int where, int size, u32 *val)
{
	int result = real_ops->read(bus, devfn, where, size, val);
	struct port *p = find_port(bus, devfn);
	unsigned long flags;

	raw_spin_lock_irqsave(&lock, flags);
	if (is_unreachable(bus))
		*val = ~0u;
	else if (where == PCI_REVISION_ID && is_swapped(bus))
		*val ^= 0x80;
	for (int i = 0; p && i < size; i++) {
		*val &= ~((u32)p->mask[where + i] << 8 * i);
		*val |= (u32)(p->value[where + i] & p->mask[where + i]) << 8 * i;
	}
	raw_spin_unlock_irqrestore(&lock, flags);
	return result;
}

static int overlay_write(struct pci_bus *bus, unsigned int devfn, int where, int size, u32 val)
{
	struct port *p = find_port(bus, devfn);
	unsigned long flags;
	bool discard;

	preempt_disable();
	raw_spin_lock_irqsave(&lock, flags);
	for (int i = 0; p && i < size; i++)
		write_byte(p, where + i, val >> 8 * i);
	discard = p ? where >= DPC && where < DPC + DPC_LENGTH : is_unreachable(bus);
	raw_spin_unlock_irqrestore(&lock, flags);
	if (p)
		reset_card(p);
	preempt_enable();
	/* The slot claims No Command Completed Support, so QEMU must not raise that interrupt. */
	if (p && where == p->express + PCI_EXP_SLTCTL)
		val &= ~PCI_EXP_SLTCTL_CCIE;
	/* QEMU would delete the card of a slot that is switched off. */
	if (p && HAS(p, power_mask) && where == p->express + PCI_EXP_SLTCTL)
		val = (val & ~(PCI_EXP_SLTCTL_PCC | PCI_EXP_SLTCTL_PIC)) | PCI_EXP_SLTCTL_PWR_IND_ON;
	return discard ? PCIBIOS_SUCCESSFUL : real_ops->write(bus, devfn, where, size, val);
}

/* Work items */

static struct pci_dev *get_port_device(struct port *p)
{
	return pci_get_domain_bus_and_slot(0, 0, p->devfn);
}

static void raise_interrupt(struct work_struct *work)
{
	struct pci_dev *dev = get_port_device(container_of(work, struct port, interrupt));

	if (dev && (dev->msi_enabled || dev->msix_enabled)) {
		irq_inject_interrupt(pci_irq_vector(dev, 0));
	} else if (dev && dev->irq && irq_has_action(dev->irq)) {
		/* irq_inject_interrupt() refuses level-triggered interrupts. */
		struct irq_data *data = irq_get_irq_data(dev->irq);

		data->chip->irq_retrigger(data);
	}
	pci_dev_put(dev);
}

static void finish_training(struct work_struct *work)
{
	struct port *p = container_of(work, struct port, training.work);
	unsigned long flags;

	raw_spin_lock_irqsave(&lock, flags);
	if (!link_held_down(p))
		set_link(p, true);
	raw_spin_unlock_irqrestore(&lock, flags);
}

/* Firmware-first recovery. Debian builds without CONFIG_PCIE_EDR, and the functions that EDR calls are not exported. */

static struct {
	void (*dpc_process_error)(struct pci_dev *dev);
	pci_ers_result_t (*dpc_reset_link)(struct pci_dev *dev);
	int (*pci_aer_raw_clear_status)(struct pci_dev *dev);
	void (*pcie_clear_device_status)(struct pci_dev *dev);
	pci_ers_result_t (*pcie_do_recovery)(struct pci_dev *dev, pci_channel_state_t state,
					     pci_ers_result_t (*reset)(struct pci_dev *dev));
} core;

static void *find_function(const char *name)
{
	struct kprobe probe = { .symbol_name = name, .flags = KPROBE_FLAG_DISABLED };

	if (register_kprobe(&probe)) {
		pr_err("link_ports: cannot find %s\n", name);
		return NULL;
	}
	unregister_kprobe(&probe);
	return probe.addr;
}
#define RESOLVE(name) (core.name = find_function(#name))

static void edr_handle_event(void *context)
{
	struct pci_dev *dev = get_port_device(context);

	if (!dev)
		return;
	pci_info(dev, "EDR: EDR event received\n");
	core.dpc_process_error(dev);
	core.pci_aer_raw_clear_status(dev);
	if (core.pcie_do_recovery(dev, pci_channel_io_frozen, core.dpc_reset_link) == PCI_ERS_RESULT_RECOVERED)
		core.pcie_clear_device_status(dev);
	pci_dev_put(dev);
}

static void notify_edr(struct work_struct *work)
{
	acpi_os_execute(OSL_NOTIFY_HANDLER, edr_handle_event, container_of(work, struct port, notification));
}

static struct aer_capability_regs ghes_record = {
	.uncor_status = PCI_ERR_UNC_MALF_TLP,
	.uncor_severity = PCI_ERR_UNC_MALF_TLP,
	.cap_control = 18, /* First Error Pointer: Malformed TLP */
};

static void skip_free(void)
{
}

/* Newer kernels return the record to the GHES memory pool, which does not exist without a HEST table. */
static int before_record_free(struct kprobe *probe, struct pt_regs *regs)
{
	if (regs_get_kernel_argument(regs, 0) != (unsigned long)&ghes_record)
		return 0;
	instruction_pointer_set(regs, (unsigned long)skip_free);
	return 1;
}

/* A probe with a post handler is not optimized; an optimized one could not change the instruction pointer. */
static void after_record_free(struct kprobe *probe, struct pt_regs *regs, unsigned long flags)
{
}

static struct kprobe record_free_probe = {
	.symbol_name = "ghes_estatus_pool_region_free",
	.pre_handler = before_record_free,
	.post_handler = after_record_free,
};

/* Enumeration and removal */

/* Set up a port as firmware would have, before the port driver binds to it. */
static void prepare_port(struct port *p, struct pci_dev *dev)
{
	struct pci_host_bridge *host = to_pci_host_bridge(root->bridge);
	unsigned long flags;

	dev->no_msi = intx;
	host->native_aer = !firmware_first;
	raw_spin_lock_irqsave(&lock, flags);
	set_bits_at(p, DPC + PCI_EXP_DPC_CTL, 2, 0xffff, firmware_first ? PCI_EXP_DPC_CTL_EN_FATAL : 0);
	if (surprise_down) {
		set_bits_at(p, p->express + PCI_EXP_LNKCAP, 4, PCI_EXP_LNKCAP_SDERC, PCI_EXP_LNKCAP_SDERC);
		set_bits_at(p, p->express + PCI_EXP_SLTCAP, 4, PCI_EXP_SLTCAP_HPS, 0);
		set_bits_at(p, p->aer + PCI_ERR_UNCOR_MASK, 1, PCI_ERR_UNC_SURPDN, 0);
	}
	raw_spin_unlock_irqrestore(&lock, flags);
}

static void record_removal(struct port *p, struct pci_dev *dev)
{
	unsigned long flags;

	raw_spin_lock_irqsave(&lock, flags);
	if (p->pulled && p->removal_us < 0)
		p->removal_us = ktime_us_delta(ktime_get(), p->pulled_at);
	if (!p->disconnected && dev->error_state == pci_channel_io_perm_failure)
		p->disconnected = pci_dev_get(dev);
	raw_spin_unlock_irqrestore(&lock, flags);
}

static int on_bus_event(struct notifier_block *block, unsigned long event, void *device)
{
	struct pci_dev *dev = to_pci_dev(device);
	struct port *p;

	if (event == BUS_NOTIFY_ADD_DEVICE && (p = find_port(dev->bus, dev->devfn)))
		prepare_port(p, dev);
	if (event == BUS_NOTIFY_REMOVED_DEVICE && !dev->devfn && (p = port_above(dev->bus)))
		record_removal(p, dev);
	return NOTIFY_OK;
}
static struct notifier_block bus_notifier = { .notifier_call = on_bus_event };

/* The control file */

/* pci_dev_wait() polls a device that is marked as disconnected until it times out. Let its next read succeed. */
static void unblock_recovery(struct port *p)
{
	struct pci_dev *dev = xchg(&p->disconnected, NULL);

	if (dev)
		dev->error_state = pci_channel_io_normal;
	pci_dev_put(dev);
}

/* If pciehp did not consume the result of a DPC recovery, it would apply it to the next link change. */
static void discard_dpc_result(struct port *p)
{
	struct pci_dev *dev = get_port_device(p);

	if (dev)
		clear_bit(PCI_DPC_RECOVERED, &dev->priv_flags);
	pci_dev_put(dev);
}

static int change_port(struct port *p, const char *action, u16 card, unsigned int drop_ms)
{
	bool notify = false;
	unsigned long flags;
	int error = 0;

	preempt_disable();
	raw_spin_lock_irqsave(&lock, flags);
	if (!strcmp(action, "pull")) {
		set_seated(p, false);
	} else if (!strcmp(action, "yank")) {
		set_bits_at(p, p->aer + PCI_ERR_UNCOR_STATUS, 1, PCI_ERR_UNC_SURPDN, PCI_ERR_UNC_SURPDN);
		notify = trigger_dpc(p, DPC_REASON_UNCORRECTABLE, 0) && firmware_first;
		set_seated(p, false);
	} else if (!strcmp(action, "seat")) {
		set_seated(p, true);
	} else if (!strcmp(action, "swap")) {
		p->is_swapped = !p->is_swapped;
		set_seated(p, true);
	} else if (!strcmp(action, "button") && HAS(p, button_mask)) {
		set_bits_at(p, p->express + PCI_EXP_SLTSTA, 2, PCI_EXP_SLTSTA_ABP, PCI_EXP_SLTSTA_ABP);
		if (word_at(p, p->express + PCI_EXP_SLTCTL) & PCI_EXP_SLTCTL_ABPE)
			schedule_work(&p->interrupt);
	} else if (!strcmp(action, "drop")) {
		if (surprise_down) {
			set_bits_at(p, p->aer + PCI_ERR_UNCOR_STATUS, 1, PCI_ERR_UNC_SURPDN, PCI_ERR_UNC_SURPDN);
			if (!(p->value[p->aer + PCI_ERR_UNCOR_MASK] & PCI_ERR_UNC_SURPDN))
				notify = trigger_dpc(p, DPC_REASON_UNCORRECTABLE, 0) && firmware_first;
		}
		set_link(p, false);
		schedule_delayed_work(&p->training, msecs_to_jiffies(drop_ms));
	} else if (!strcmp(action, "dpc")) {
		error = trigger_dpc(p, DPC_REASON_ERR_FATAL, card) ? 0 : -EBUSY;
	} else if (!strcmp(action, "edr")) {
		notify = trigger_dpc(p, DPC_REASON_ERR_FATAL, card);
		error = notify ? 0 : -EBUSY;
	} else if (!strcmp(action, "restore")) {
		write_byte(p, DPC + PCI_EXP_DPC_STATUS, PCI_EXP_DPC_STATUS_TRIGGER | PCI_EXP_DPC_STATUS_INTERRUPT);
		set_seated(p, true);
	} else {
		error = -EINVAL;
	}
	raw_spin_unlock_irqrestore(&lock, flags);
	reset_card(p);
	preempt_enable();
	if (notify && ACPI_FAILURE(acpi_os_execute(OSL_NOTIFY_HANDLER, edr_handle_event, p)))
		return -EIO;
	return error;
}

static int set_control(const char *text, const struct kernel_param *parameter)
{
	u32 device, secondary, drop_ms = DROP_MS;
	char action[8];
	struct port *p;

	if (!root)
		return -ENODEV;
	if (sscanf(text, "%x %7s %u", &device, action, &drop_ms) < 2 || !(p = find_port(root, PCI_DEVFN(device, 0))))
		return -EINVAL;
	real_ops->read(root, p->devfn, PCI_SECONDARY_BUS, 1, &secondary);
	if (!strcmp(action, "ghes")) {
		aer_recover_queue(0, secondary, 0, AER_FATAL, &ghes_record);
		return 0;
	}
	if (!strcmp(action, "unblock")) {
		unblock_recovery(p);
		return 0;
	}
	if (!strcmp(action, "restore"))
		discard_dpc_result(p);
	return change_port(p, action, PCI_DEVID(secondary, 0), drop_ms);
}

static int get_control(char *text, const struct kernel_param *parameter)
{
	int length = 0;

	for (int n = 0; n < port_count; n++)
		length += sprintf(text + length, "%02x %lld\n", devices[n], READ_ONCE(ports[n].removal_us));
	return length;
}
module_param_call(control, set_control, get_control, NULL, 0600);
MODULE_PARM_DESC(control, "write an action for a port, or read the removal times");

/* Initialization */

/* Append DPC to the port's list of extended capabilities. */
static void add_dpc_capability(struct port *p)
{
	int last = PCI_CFG_SPACE_SIZE;
	u32 header;

	while (!real_ops->read(root, p->devfn, last, 4, &header) && PCI_EXT_CAP_NEXT(header))
		last = PCI_EXT_CAP_NEXT(header);
	set_bits_at(p, last, 4, 0xfff00000, DPC << 20);
	for (int offset = 0; offset < DPC_LENGTH; offset += 4)
		set_bits_at(p, DPC + offset, 4, ~0u, 0);
	set_bits_at(p, DPC, 4, ~0u, PCI_EXT_CAP_ID_DPC | 1 << 16);
	set_bits_at(p, DPC + PCI_EXP_DPC_CAP, 2, 0xffff, PCI_EXP_DPC_CAP_SW_TRIGGER | PCI_EXP_DPC_CAP_DL_ACTIVE);
}

static void add_slot_features(struct port *p)
{
	int capabilities = p->express + PCI_EXP_SLTCAP, control = p->express + PCI_EXP_SLTCTL;

	p->slot_control = PCI_EXP_SLTCTL_CCIE | PCI_EXP_SLTCTL_DLLSCE;
	if (HAS(p, pins_mask)) {
		set_bits_at(p, p->express + SLOT_CAPABILITIES_2, 1, IN_BAND_PD_DISABLE_SUPPORTED, ~0u);
		p->slot_control |= PCI_EXP_SLTCTL_IBPD_DISABLE;
	}
	if (HAS(p, power_mask)) {
		set_bits_at(p, capabilities, 1, PCI_EXP_SLTCAP_PCP | PCI_EXP_SLTCAP_AIP | PCI_EXP_SLTCAP_PIP, ~0u);
		p->slot_control |= SLOT_CONTROL_POWER | SLOT_CONTROL_ENABLES;
		set_bits_at(p, control, 2, p->slot_control, PCI_EXP_SLTCTL_PWR_IND_ON | PCI_EXP_SLTCTL_ATTN_IND_OFF);
	}
	if (HAS(p, button_mask))
		set_bits_at(p, capabilities, 1, PCI_EXP_SLTCAP_ABP, ~0u);
}

static int init_port(struct port *p, int device)
{
	struct pci_dev *dev = pci_get_domain_bus_and_slot(0, 0, PCI_DEVFN(device, 0));

	if (!dev)
		return -ENODEV;
	root = dev->bus;
	real_ops = root->ops;
	p->devfn = dev->devfn;
	p->express = dev->pcie_cap;
	p->aer = dev->aer_cap;
	p->removal_us = -1;
	pci_dev_put(dev);
	INIT_WORK(&p->interrupt, raise_interrupt);
	INIT_WORK(&p->notification, notify_edr);
	INIT_DELAYED_WORK(&p->training, finish_training);

	/* The plainest slot: no button, power controller, MRL sensor, indicators or Command Completed. */
	set_bits_at(p, p->express + PCI_EXP_SLTCAP, 4, 0x1f | PCI_EXP_SLTCAP_NCCS, PCI_EXP_SLTCAP_NCCS);
	set_bits_at(p, p->express + PCI_EXP_SLTCTL, 2, PCI_EXP_SLTCTL_DLLSCE, 0);
	set_bits_at(p, p->express + PCI_EXP_SLTSTA, 2, PCI_EXP_SLTSTA_PDS | PCI_EXP_SLTSTA_PDC | PCI_EXP_SLTSTA_DLLSC,
		    PCI_EXP_SLTSTA_PDS);
	set_bits_at(p, p->express + PCI_EXP_SLTSTA, 2, PCI_EXP_SLTSTA_CC, 0);
	set_bits_at(p, p->express + PCI_EXP_LNKSTA, 2, PCI_EXP_LNKSTA_DLLLA, PCI_EXP_LNKSTA_DLLLA);
	set_bits_at(p, p->express + PCI_EXP_LNKCTL, 1, PCI_EXP_LNKCTL_LD, 0);
	add_slot_features(p);
	add_dpc_capability(p);
	return 0;
}

static int __init link_ports_init(void)
{
	int error;

	if (!RESOLVE(dpc_process_error) || !RESOLVE(dpc_reset_link) || !RESOLVE(pci_aer_raw_clear_status) ||
	    !RESOLVE(pcie_clear_device_status) || !RESOLVE(pcie_do_recovery))
		return -ENOENT;
	for (int n = 0; n < port_count; n++) {
		error = init_port(&ports[n], devices[n]);
		if (error)
			return error;
	}
	error = bus_register_notifier(&pci_bus_type, &bus_notifier);
	if (error)
		return error;
	error = register_kprobe(&record_free_probe);
	if (error && error != -ENOENT) { /* older kernels do not free the record */
		bus_unregister_notifier(&pci_bus_type, &bus_notifier);
		return error;
	}
	overlay_ops = *real_ops;
	overlay_ops.read = overlay_read;
	overlay_ops.write = overlay_write;
	pci_bus_set_ops(root, &overlay_ops);
	return 0;
}
module_init(link_ports_init);
MODULE_LICENSE("GPL");
MODULE_DESCRIPTION("Test root ports with links that go down, DPC and firmware-first recovery");

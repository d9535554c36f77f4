/* SPDX-License-Identifier: GPL-2.0 */
/* Shared by the test drivers that reset their card on request. Each of them drives one card at a time. */
#include <linux/delay.h>
#include <linux/module.h>
#include <linux/pci.h>

static struct pci_dev *card;
static DEFINE_MUTEX(card_lock); /* held during a reset, so that the driver's remove() waits for it */

static void set_card(struct pci_dev *dev)
{
	mutex_lock(&card_lock);
	card = dev;
	mutex_unlock(&card_lock);
}

static int run_reset(const char *text, const struct kernel_param *parameter)
{
	int (*reset)(struct pci_dev *dev) = parameter->arg;
	int error;

	mutex_lock(&card_lock);
	error = card ? reset(card) : -ENODEV;
	mutex_unlock(&card_lock);
	return error;
}

/* Define a parameter whose write calls reset(card), and returns when that has finished. */
#define RESET_PARAMETER(name, reset) module_param_call(name, run_reset, NULL, reset, 0200)

/* Pulse Secondary Bus Reset without the PCI core, which would notify pciehp. */
static void pulse_bus_reset(struct pci_dev *port, unsigned int pulse_ms, unsigned int wait_ms)
{
	u16 control;

	pci_read_config_word(port, PCI_BRIDGE_CONTROL, &control);
	pci_write_config_word(port, PCI_BRIDGE_CONTROL, control | PCI_BRIDGE_CTL_BUS_RESET);
	msleep(pulse_ms);
	pci_write_config_word(port, PCI_BRIDGE_CONTROL, control & ~PCI_BRIDGE_CTL_BUS_RESET);
	msleep(wait_ms);
}

/* Restore the saved config space, and keep it for the next reset. */
static int restore_card(struct pci_dev *dev)
{
	if (!pci_device_is_present(dev))
		return -EIO;
	dev->state_saved = true; /* older kernels clear it with each restore */
	pci_restore_state(dev);
	return 0;
}

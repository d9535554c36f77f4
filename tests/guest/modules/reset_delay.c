// SPDX-License-Identifier: GPL-2.0
/*
 * Make the kernel wait for every function after a reset. QEMU's switch ports have no Power Management capability, so the
 * kernel gives them no delay and restores their config space while link_ports still holds the link down. The module
 * affects functions that are enumerated after it is loaded.
 */
#include <linux/module.h>
#include <linux/pci.h>

#define RESET_DELAY_MS 100 /* PCIe r6.0, section 6.6.1 */

static int on_bus_event(struct notifier_block *block, unsigned long event, void *device)
{
	if (event == BUS_NOTIFY_ADD_DEVICE)
		to_pci_dev(device)->d3cold_delay = RESET_DELAY_MS;
	return NOTIFY_OK;
}
static struct notifier_block bus_notifier = { .notifier_call = on_bus_event };

static int __init reset_delay_init(void)
{
	return bus_register_notifier(&pci_bus_type, &bus_notifier);
}
module_init(reset_delay_init);
MODULE_LICENSE("GPL");
MODULE_DESCRIPTION("Make the kernel wait for every function after a reset");

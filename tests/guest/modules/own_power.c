// SPDX-License-Identifier: GPL-2.0
/*
 * Do what a GPU driver does when it powers its own card off and on (runtime PM in amdgpu, nouveau and radeon).
 *
 * Write the card's bus number in hex to the parameter "off" before its link goes down, and to "on" once the link is up
 * again. The port ignores hotplug events until it is enumerated again: the kernel never clears that flag.
 */
#include <linux/module.h>
#include <linux/pci.h>

static struct pci_dev *get_card(const char *text)
{
	u8 bus;

	return kstrtou8(text, 16, &bus) ? NULL : pci_get_domain_bus_and_slot(0, bus, PCI_DEVFN(0, 0));
}

static int before_power_off(const char *text, const struct kernel_param *parameter)
{
	struct pci_dev *dev = get_card(text);

	if (!dev)
		return -ENODEV;
	pci_save_state(dev);
	pci_ignore_hotplug(dev);
	pci_dev_put(dev);
	return 0;
}
module_param_call(off, before_power_off, NULL, NULL, 0200);
MODULE_PARM_DESC(off, "bus number of a card that is about to be powered off");

static int after_power_on(const char *text, const struct kernel_param *parameter)
{
	struct pci_dev *dev = get_card(text);

	if (!dev)
		return -ENODEV;
	pci_restore_state(dev);
	pci_dev_put(dev);
	return 0;
}
module_param_call(on, after_power_on, NULL, NULL, 0200);
MODULE_PARM_DESC(on, "bus number of a card that has been powered on again");

MODULE_LICENSE("GPL");
MODULE_DESCRIPTION("Test driver hooks for a card that is powered off in its slot");

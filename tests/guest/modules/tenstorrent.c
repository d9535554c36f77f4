// SPDX-License-Identifier: GPL-2.0
/*
 * A driver for QEMU's sdhci-pci that treats its slot as tt-kmd does, and has the same driver name. It makes pciehp
 * ignore the slot from its probe on. A write to the parameter "silent_reset" resets the card and restores it.
 */
#include "own_reset.h"

static int reset_silently(struct pci_dev *dev)
{
	pulse_bus_reset(pci_upstream_bridge(dev), 2, 500);
	return restore_card(dev);
}
RESET_PARAMETER(silent_reset, reset_silently);

static int probe(struct pci_dev *dev, const struct pci_device_id *id)
{
	int error = pcim_enable_device(dev);

	if (error)
		return error;
	pci_ignore_hotplug(dev);
	pci_set_master(dev);
	pci_save_state(dev);
	set_card(dev);
	return 0;
}

static void remove(struct pci_dev *dev)
{
	set_card(NULL);
}

static const struct pci_device_id ids[] = { { PCI_DEVICE(PCI_VENDOR_ID_REDHAT, 0x0007) }, {} };

static struct pci_driver tenstorrent = { .name = "tenstorrent", .id_table = ids, .probe = probe, .remove = remove };
module_pci_driver(tenstorrent);
MODULE_LICENSE("GPL");
MODULE_DESCRIPTION("Test driver that makes pciehp ignore its slot");

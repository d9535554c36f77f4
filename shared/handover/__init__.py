"""Hand a slot over to pciehp, so that pciehp removes or enumerates its card.

The fabric, its watchdog and the kernel service all take this route. Only pciehp marks a pulled device as disconnected,
sets the payload size of a new one, and gives a new switch spare bus numbers; `remove` and `rescan` in sysfs do not.

Start with `plan`, which chooses the steps, and `progress`, which repeats that until nothing is left to do. `slot` reads
their inputs from sysfs, and `execute` performs them. `failure` and `disks` let the watchdog remove a failed disk by itself.

The watchdog must start quickly and outlive an upgrade, so this package imports only the standard library.
"""

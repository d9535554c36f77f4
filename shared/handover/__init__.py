"""Hand a slot over to pciehp, so that pciehp removes or enumerates its card.

The fabric, its watchdog and the kernel service all take this route. Only pciehp marks a pulled device as disconnected,
sets the payload size of a new one, and gives a new switch spare bus numbers; `remove` and `rescan` in sysfs do not.

- `reading` derives a card's symptom, `verdict` is the policy that decides whether it stays, and `history` applies that.
- `plan` chooses the steps of a hand-over. `progress` repeats that with the verdict of `judge`, until none is left.
- `slot` and `card` read their inputs from sysfs, and `execute` performs the steps.
- `disks` lets the watchdog remove a failed disk by itself.
- `config_loss` recognises a function that was reset.
- `slot_choice` decides which slots are taken from pciehp at all, and `protect_risks` lists the risks of that.

The watchdog must start quickly and outlive an upgrade, so the modules that it uses need only the standard library.
"""

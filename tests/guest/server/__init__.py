"""A guest that is built like a server, and a comparison of Linux alone with mode protect.

The guest runs udevd, has eight occupied hotplug slots and a switch, and keeps Holdfast's ledger and the NATS store on a
RAID1 of two hot-plug drives. `bed.py` is the interface for tests. `checks` has the sections of the table that
`python -m tests.guest.server` prints.
"""

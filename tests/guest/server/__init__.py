"""A guest that is built like a server, and a comparison of Linux alone with mode protect.

`layout` has its slots, and `hardware` sets them up in any guest. `bed` adds udevd, and keeps Holdfast's ledger and the
NATS store on a RAID1 of two bays. `checks` has the sections of the table that `python -m tests.guest.server` prints.
"""

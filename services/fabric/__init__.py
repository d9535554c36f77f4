"""The fabric: access to one host's config space, and the authority on its leases (docs/leases.md).

One serial process next to the hardware, with a synced disk. It admits leases, mints their tokens, executes fenced
register transactions, resets, rolls forward, raises interrupts on the bus, and closes leases. It never calls a driver,
never lets one lease wait for the hardware of another, and never needs the bus to keep a promise.

Begin with `leases` (the commands), then `rules` (what is allowed, as tables), `ledger` (what is remembered, and how)
and `hardware` (the way to the registers, of which `linux` is the second kind).

`_actor` takes one request after another, `_performer` does what the commands await, `_procedure_tasks` what takes long.
`_dead_man` ends the leases of dead holders, and `_port_owner` gives a real host's ports back to its kernel.
"""

"""The fabric: the service that owns one host's config space and grants its leases (docs/design/leases.md).

It runs as one process next to the hardware, and syncs its state to disk. It admits leases, issues fencing tokens,
executes fenced register transactions, resets, rolls forward, publishes interrupt notifications, and closes leases. It
never calls a driver callback, never makes one lease wait for the hardware of another, and does not need NATS to keep
its guarantees.

Start with `leases` (the commands), then `rules` (admission, masking and other checks), `ledger` (the durable state) and
`hardware` (register access, which `linux` implements for a real host).

`server` routes and answers requests, `executor` executes the effects of commands, and `procedure_runner` runs resets
and roll forwards. `expiry` closes the leases of dead holders. `port_owner` takes a real host's ports from its kernel,
and returns them.
"""

"""Direct every recovery and reset from mask to unmask, and finish those of a dead lease holder.

Each lease port has one actor that handles requests in order. The work done under a lease is a session: a recovery
(including the one that releases a quarantine), a user-requested reset, a hold, or a forced close.

A recovery has four steps:

1. `RecoveryActor.handle_recover` decides whether the request starts a recovery, joins one, or waits.
2. `RecoveryActor._open_lease` has the fabric grant the lease and mask the slots.
3. `start_session` stops the preempted sessions and launches a `RecoverySession` as a task.
4. `LeaseSession.run` sends heartbeats, runs the session's steps, and closes the lease.

The coordinator never sends a request to hotplug (P5), never writes a register without a lease, and never resumes a
driver on a device that has not been verified.

Start with `decisions` (pure policy), then `sessions` (the work done under a lease) and `commands` (operator requests).
`host` dispatches messages to `port_actor`, which opens the leases for recoveries. `diagnosis` takes no part in a
recovery: it evaluates the kernel log for the kernel service.
"""

"""How long one process waits for another, in seconds, each with its reason.

Times that come from PCI Express or the kernel, and the lease heartbeat timeout, are in `shared.pcie.timing`.
"""

from typing import Final

from holdfast.shared.pcie import timing

# --- Reply timeouts. After one, it is unknown whether the request was executed ---
# The fabric replies in milliseconds, unless it is starting.
FABRIC_ATTEMPT_TIMEOUT_S: Final = timing.LEASE_RENEW_ATTEMPT_S
FABRIC_REPLY_TIMEOUT_S: Final = timing.LEASE_HEARTBEAT_TIMEOUT_S  # all attempts of one request together
HOLD_GRANT_TIMEOUT_S: Final = 60.0  # on a busy host; a lease that is granted after the coordinator gave up is orphaned
HOLD_GRANT_ATTEMPT_S: Final = 8.0  # at most; requests for the port queue behind an attempt that was lost
TOPOLOGY_REPLY_TIMEOUT_S: Final = 1.0  # short, because a stopping service may be waiting for it
HARDWARE_TIMEOUT_S: Final = 2.0  # then the simulator is reconnected, or a kernel operation continues in the background
COORDINATOR_REPLY_TIMEOUT_S: Final = 2.0  # it replies after one command to the fabric
JETSTREAM_REPLY_TIMEOUT_S: Final = timing.LEASE_RENEW_ATTEMPT_S  # the median JetStream request takes under 2 ms
DRIVER_CALL_RESEND_S: Final = 2.0  # the call or its reply may have been lost
DRIVER_ABSENT_AFTER_S: Final = 3.0  # longer than a reconnect: if nothing listens by then, there is no driver

# --- Periodic work shares this tick with the heartbeats, because a wake-up costs more than the work ---
IDLE_TICK_S: Final = timing.LEASE_HEARTBEAT_TIMEOUT_S / timing.HEARTBEATS_PER_TIMEOUT

# --- The first connection to NATS: bounded, so that a wrong address fails visibly. The fabric does not wait ---
NATS_FIRST_CONNECT_S: Final = 20.0  # a starting server needs a few seconds; then the supervisor retries

# --- Backoff before a crashed actor or service restarts, or an unreadable port is read again ---
MAX_RESTART_DELAY_S: Final = 5.0

# --- From the first line of evidence to its diagnosis: an error report has many lines, and more reports follow ---
DIAGNOSIS_DELAY_S: Final = 1.0

# --- Shutdown: each inner layer must finish before the one around it ---
SERVICE_SHUTDOWN_S: Final = 6.0  # all work on one host, including running recoveries and resets
SERVICE_CANCEL_S: Final = 2.0  # the same, after it has been cancelled
EVENT_FLUSH_TIMEOUT_S: Final = 2.0  # for events that are not stored yet
CONNECTION_DRAIN_S: Final = 3.0  # to answer received requests and send queued messages
PROCESS_SHUTDOWN_S: Final = SERVICE_SHUTDOWN_S + SERVICE_CANCEL_S + EVENT_FLUSH_TIMEOUT_S + CONNECTION_DRAIN_S

"""The messages of the fabric service: lease commands, queries, and the acknowledgement of errors.

The fabric executes each command atomically, and syncs its ledger before it replies. A command that timed out may have
been executed, so the sender repeats it unchanged: `open` with the same id and `execute` with the same `sequence` get
the same reply, and are not executed again. This package has only the types; the fabric does all checks. Start with
`_leases`, then `_commands`.
"""

from ._commands import (
    AcknowledgeErrors,
    AcknowledgeReply,
    ClientHeartbeat,
    Close,
    Closed,
    CloseReply,
    Execute,
    Executed,
    ExecuteReply,
    HandOver,
    Heartbeat,
    HeartbeatAck,
    HeartbeatReply,
    HotplugHeartbeat,
    HotplugProgress,
    Open,
    Opened,
    OpenReply,
    RevokeClient,
    SetPendingCallbacks,
    TakenOver,
    TakeOver,
    TakeOverReply,
)
from ._host import (
    HostSupport,
    KernelActivity,
    KernelDelay,
    Mode,
    PortService,
    PortSupport,
    ResettingDriver,
    Use,
    UseKind,
    is_printable,
    join_stop_commands,
)
from ._leases import (
    FunctionOutcome,
    FunctionResult,
    LayoutChange,
    Lease,
    PendingCallbacks,
    PendingCleanup,
    Priority,
    Quarantine,
    Reaction,
    ReactionKind,
    RetiredLease,
    Role,
    SavedFunction,
    SavedLink,
    SavedRegister,
    SavedReporting,
    SavedSlot,
    Scope,
    find_highest_quarantine,
    hash_client_key,
)
from ._operations import KERNEL_VERBS, READ_ONLY_VERBS, WRITE_VERBS, Operation, Precondition, Verb
from ._queries import (
    ConfigSpaceDump,
    DumpConfigSpace,
    DumpReply,
    GetTopology,
    HostTopology,
    LeaseList,
    LeasePreview,
    LeasesReply,
    ListLeases,
    PortState,
    PortStateReply,
    PreviewLease,
    PreviewReply,
    ReadPortState,
    ReadRegisters,
    ReadReply,
    RegisterValues,
    TopologyReply,
)
from ._reset_drivers import (
    CUTS_POWER_OVERRIDE,
    DRIVERS_WITH_RESET_CALLBACKS,
    ESCALATES_OVERRIDE,
    STATELESS_DRIVERS,
    UNBINDS_DRIVERS_OVERRIDE,
    driver_handles_reset,
    is_kernel_reset,
    kernel_reset_override,
)

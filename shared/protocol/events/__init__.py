"""Events: records of what happened, published by the responsible service and stored in the stream PCIE_FACTS.

Each kind of event has a member of `EventType`, whose value ends its subject (`pcie.<host>.<port>.<kind>.<name>`), and a
struct for its data. The publisher fills in the struct, and a reader decodes it with `event.read(LeaseOpened)`. Readers
ignore unknown fields, because a later release may add some. Interrupt notifications are not events, and are not stored.
"""

from ._errors import (
    DRIVER_RESET_FINDING,
    PLANNED_RESET_FINDING,
    ContainedPortError,
    ContainmentEntered,
    ContainmentIgnored,
    ContainmentReleased,
    ErrorCorrectable,
    ErrorData,
    ErrorFatal,
    ErrorIgnored,
    ErrorNonfatal,
    FindingMade,
    make_error_event,
    make_unreadable_error_event,
)
from ._event import EVENT_DATA_CLASSES, Event, EventData, EventType, IgnoreReason, Interrupt
from ._leases import (
    LeaseAcknowledged,
    LeaseClosed,
    LeaseExecuted,
    LeaseFirmwareAnswered,
    LeaseMasked,
    LeaseOpened,
    LeaseOrphaned,
    LeasePreempted,
    LeaseRefused,
    LeaseTakenOver,
    LeaseUnmasked,
    MaskedSlot,
    QuarantineEntered,
    QuarantineReleased,
    RegisterAccess,
)
from ._recoveries import (
    ClearedErrors,
    RecoveryBroken,
    RecoveryClosed,
    RecoveryErrors,
    RecoveryEscalated,
    RecoveryJoined,
    RecoveryProgress,
    RecoveryStarted,
    RecoveryStep,
    RecoveryVote,
    RecoveryWaiting,
)
from ._slots import (
    FOUND_AT_STARTUP,
    OFF_BY_BUTTON,
    DeviceAdded,
    DeviceChannel,
    DeviceData,
    DeviceKept,
    DeviceRebound,
    DeviceRemoved,
    LinkDown,
    LinkUp,
    SlotButton,
    SlotChanged,
    SlotDeferred,
    SlotIgnored,
    SlotLatch,
    SlotNotReady,
    SlotPowerFault,
    SlotReconciled,
)

"""The states of a PCI function, the signals that log lines give about it, and the transitions between them."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final


class FunctionState(StrEnum):
    """The state of a function after the last line about it, worst first."""

    HUNG = "hung"  # the kernel is blocked on it, or has crashed
    FAILED = "failed"  # a line shows that it does not work
    REMOVED = "removed"
    UNKNOWN = "unknown"  # something went wrong, and the log does not show the result
    DEGRADED = "degraded"
    RECOVERED = "recovered"
    WORKING = "working"  # no line shows otherwise


class Signal(StrEnum):
    """The meaning of a line for the state of a function."""

    ERROR = "error"  # an uncorrectable error or a containment
    STALL = "stall"  # a timeout or a missing resource, which the function may survive
    UNRECOGNISED = "unrecognised"  # a line that may report a failure (_unrecognised.py)
    DEGRADATION = "degradation"
    FAILURE = "failure"  # it does not respond, or its driver gave up
    PROBE_DECLINED = "probe_declined"  # with an error that by itself says nothing about the hardware
    BLOCKED = "blocked"  # a kernel thread waits for it without a limit
    CRASH = "crash"  # an oops, a panic or a lockup
    REMOVAL = "removal"  # pciehp began to remove it
    UNBOUND = "unbound"  # the removal has passed its driver
    PRESENT = "present"
    LINK_UP = "link_up"
    CARRIER = "carrier"  # a NIC's own link is up
    NO_LINK = "no_link"  # in a slot that may be empty
    ENUMERATED = "enumerated"
    OTHER_DEVICE = "other_device"  # was enumerated at its address
    REBOUND = "rebound"  # a driver has claimed it, so an earlier unbind has finished
    RESTARTING = "restarting"  # its driver's slot_reset callback
    WORKS = "works"  # a line that a driver logs only for a working device
    RECOVERY_SUCCEEDED = "recovery_succeeded"
    RECOVERY_FAILED = "recovery_failed"
    RECOVERY_SKIPPED = "recovery_skipped"  # a callback that its driver may need
    RECOVERY_HARMLESS = "recovery_harmless"  # "failed", but nothing was reset, and its driver was not stopped


DOWN_STATES: Final = frozenset({FunctionState.HUNG, FunctionState.FAILED, FunctionState.REMOVED, FunctionState.UNKNOWN})

_STATE_AFTER_FAILURE_SIGNAL: Final = {
    Signal.ERROR: FunctionState.UNKNOWN,
    Signal.STALL: FunctionState.UNKNOWN,
    Signal.NO_LINK: FunctionState.UNKNOWN,
    Signal.RECOVERY_SKIPPED: FunctionState.UNKNOWN,
    Signal.FAILURE: FunctionState.FAILED,
    Signal.RECOVERY_FAILED: FunctionState.FAILED,
    Signal.REMOVAL: FunctionState.REMOVED,
    Signal.BLOCKED: FunctionState.HUNG,
    Signal.CRASH: FunctionState.HUNG,
}
# Only these show that a function responds. A link trains without the firmware or the driver of its device.
_STATE_AFTER_RETURN_SIGNAL: Final = {Signal.ENUMERATED: FunctionState.RECOVERED, Signal.WORKS: FunctionState.RECOVERED}
_STATE_AFTER_INSERTION_SIGNAL: Final = {Signal.PRESENT: FunctionState.UNKNOWN, Signal.LINK_UP: FunctionState.UNKNOWN}
_STATE_AFTER_SIGNAL_WHEN_UP: Final = {**_STATE_AFTER_FAILURE_SIGNAL, Signal.UNRECOGNISED: FunctionState.UNKNOWN}
_STATE_AFTER_SIGNAL_WHEN_WORKING: Final = {
    **_STATE_AFTER_SIGNAL_WHEN_UP,
    Signal.DEGRADATION: FunctionState.DEGRADED,
    Signal.RECOVERY_SUCCEEDED: FunctionState.RECOVERED,
}

# A signal that a state does not list leaves it unchanged: for example, a port's
# "recovery successful" does not revive a device whose driver has given up.
NEXT_STATE_BY_STATE_AND_SIGNAL: Final[Mapping[FunctionState, Mapping[Signal, FunctionState]]] = {
    FunctionState.WORKING: _STATE_AFTER_SIGNAL_WHEN_WORKING,
    FunctionState.RECOVERED: {**_STATE_AFTER_SIGNAL_WHEN_UP, Signal.DEGRADATION: FunctionState.DEGRADED},
    FunctionState.DEGRADED: _STATE_AFTER_SIGNAL_WHEN_UP,
    FunctionState.UNKNOWN: {
        **_STATE_AFTER_FAILURE_SIGNAL,
        **_STATE_AFTER_RETURN_SIGNAL,
        **_STATE_AFTER_INSERTION_SIGNAL,
        Signal.CARRIER: FunctionState.UNKNOWN,
        Signal.OTHER_DEVICE: FunctionState.UNKNOWN,
        Signal.PROBE_DECLINED: FunctionState.FAILED,
        Signal.RECOVERY_HARMLESS: FunctionState.RECOVERED,
        Signal.RECOVERY_SUCCEEDED: FunctionState.RECOVERED,
    },
    FunctionState.FAILED: {
        **_STATE_AFTER_RETURN_SIGNAL,
        Signal.CARRIER: FunctionState.FAILED,
        Signal.OTHER_DEVICE: FunctionState.FAILED,
        Signal.RESTARTING: FunctionState.UNKNOWN,
        Signal.FAILURE: FunctionState.FAILED,
        Signal.REMOVAL: FunctionState.REMOVED,
        Signal.BLOCKED: FunctionState.HUNG,
        Signal.CRASH: FunctionState.HUNG,
    },
    FunctionState.REMOVED: {
        **_STATE_AFTER_RETURN_SIGNAL,
        **_STATE_AFTER_INSERTION_SIGNAL,
        Signal.FAILURE: FunctionState.REMOVED,
        Signal.OTHER_DEVICE: FunctionState.REMOVED,
        Signal.BLOCKED: FunctionState.HUNG,
        Signal.CRASH: FunctionState.HUNG,
    },
    FunctionState.HUNG: {
        **_STATE_AFTER_RETURN_SIGNAL,
        **_STATE_AFTER_INSERTION_SIGNAL,
        Signal.UNBOUND: FunctionState.REMOVED,
        Signal.REBOUND: FunctionState.RECOVERED,
        Signal.CRASH: FunctionState.HUNG,
    },
}

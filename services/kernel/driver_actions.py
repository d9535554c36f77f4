"""Choose what stands in for a driver callback, which only the kernel can call. No I/O."""

from enum import Enum, auto
from typing import Final

from holdfast.shared.health.device_state import Condition, DeviceFacts, judge_device
from holdfast.shared.protocol.fabric import DRIVERS_WITH_RESET_CALLBACKS, STATELESS_DRIVERS, driver_handles_reset
from holdfast.shared.protocol.requests import ChannelState, DriverCall, DriverStep

NVME_DRIVER: Final = "nvme"
REBIND_STEPS: Final = frozenset({DriverStep.BIND, DriverStep.RESET_DONE})


class DriverAction(Enum):
    """What is done to a function for one driver call."""

    NOTHING = auto()
    DECLINE = auto()  # the caller has to unbind and rebind the driver instead
    UNBIND = auto()
    UNBIND_OFFLINE = auto()  # after a failed recovery, with or without a driver: it must be enumerated again
    REBIND = auto()  # if it was unbound by an earlier call
    RESET = auto()  # by the kernel
    ENUMERATE = auto()  # the functions below this port
    PROBE = auto()
    RESTART_CONTROLLER = auto()
    RESET_FOR_CALLBACKS = auto()  # the only way to have the driver's reset callbacks called; declined if impossible


# They stop, reset or restart a device, so they reach only the incarnation that the call names (P12).
FENCED_ACTIONS: Final = frozenset(
    {
        DriverAction.UNBIND,
        DriverAction.UNBIND_OFFLINE,
        DriverAction.RESET,
        DriverAction.ENUMERATE,
        DriverAction.RESTART_CONTROLLER,
        DriverAction.RESET_FOR_CALLBACKS,
    }
)
_ACTION_BY_KERNEL_STEP: Final = {
    DriverStep.RESET: DriverAction.RESET,
    DriverStep.ENUMERATE: DriverAction.ENUMERATE,
    DriverStep.PROBE: DriverAction.PROBE,
}


def choose_driver_action(call: DriverCall, driver: str | None, *, was_unbound: bool) -> DriverAction:
    """Return the action for a call. `driver` is bound now. `was_unbound`: an earlier call has unbound the function."""
    if call.step is DriverStep.RESET_DONE and driver == NVME_DRIVER and not was_unbound:
        return DriverAction.RESTART_CONTROLLER  # it stayed bound while its link was down
    if call.step in REBIND_STEPS:
        return DriverAction.REBIND
    if call.step is DriverStep.UNBIND and call.channel is ChannelState.FROZEN:
        return DriverAction.UNBIND_OFFLINE
    if call.step in _ACTION_BY_KERNEL_STEP:
        return _ACTION_BY_KERNEL_STEP[call.step]
    if driver is None:
        return DriverAction.NOTHING
    if call.step in {DriverStep.UNBIND, DriverStep.RESET_PREPARE}:
        return DriverAction.UNBIND
    return _choose_after_missed_reset(driver) if call.step is DriverStep.SLOT_RESET else DriverAction.DECLINE


def _choose_after_missed_reset(driver: str) -> DriverAction:
    """Return what makes a bound driver set up its device again."""
    if driver in STATELESS_DRIVERS:
        return DriverAction.NOTHING
    if driver == NVME_DRIVER:
        return DriverAction.RESTART_CONTROLLER
    return DriverAction.RESET_FOR_CALLBACKS if driver in DRIVERS_WITH_RESET_CALLBACKS else DriverAction.DECLINE


def survives_reset(driver: str, facts: DeviceFacts) -> bool:
    """Return whether a driver may stay bound during a reset by the kernel.

    Only a probe restarts one that has given up.
    """
    return driver_handles_reset(driver) and judge_device(facts).condition is not Condition.GAVE_UP

"""Collect the facts of a logged recovery, and derive a signal for each function.

The signals follow from the result of `kernel_log.verdicts`.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from holdfast.shared.kernel_log import KernelDecision, KernelOutcome, logged
from holdfast.shared.kernel_log.verdicts import Aftermath, RecoveryFacts, decide_function_result
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.protocol.requests import DriverStep

from ._history import Recovery
from ._states import Signal
from ._tree import DeviceRef, InferredHierarchy

_SIGNAL_BY_AFTERMATH: Final = {
    Aftermath.RESUMED: Signal.RECOVERY_SUCCEEDED,
    Aftermath.UNCHANGED: Signal.RECOVERY_HARMLESS,
    Aftermath.DOUBTFUL: Signal.RECOVERY_SKIPPED,
    Aftermath.FAILED: Signal.RECOVERY_FAILED,
}


def choose_signals(
    recovery: Recovery, end: KernelDecision, devices: Sequence[DeviceRef], tree: InferredHierarchy
) -> dict[DeviceRef, Signal]:
    """Return the signal for each of a port, the functions below it, and the drivers that have logged no address."""
    has_succeeded = end.what is KernelOutcome.RECOVERED
    if recovery.events == [end] and not has_succeeded:  # the log has lost everything that would decide
        return dict.fromkeys(devices, Signal.RECOVERY_SKIPPED)
    unaware = {step.function: step.driver for step in logged.select_events(recovery.events, logged.NoCallback)}
    drivers = {
        device: tree.driver_of(device, end) if isinstance(device, Address) else tree.name_driver_family(device)
        for device in devices
        if not tree.is_bridge(device)
    }
    facts = _collect_facts(recovery, drivers.values(), has_succeeded=has_succeeded)
    results = {
        device: decide_function_result(facts, driver or None, has_callback=device not in unaware).aftermath
        for device, driver in drivers.items()
    }
    # A port stands for the devices that the log does not name.
    if has_succeeded:  # without a driver there is none that the reset could have harmed
        results |= {function: Aftermath.RESUMED for function, driver in unaware.items() if not driver}
        of_port = Aftermath.RESUMED
    elif results:  # the other ports of their switch may be empty
        results |= dict.fromkeys(filter(tree.is_bridge, tree.descendants(end.function)), Aftermath.UNCHANGED)
        of_port = Aftermath.FAILED if facts.was_reset else Aftermath.UNCHANGED
    else:
        of_port = Aftermath.FAILED
    return {device: _SIGNAL_BY_AFTERMATH[results.get(device, of_port)] for device in devices}


def _collect_facts(recovery: Recovery, drivers: Iterable[str], *, has_succeeded: bool) -> RecoveryFacts:
    # nvme logs both the stop of a controller, which only precedes a reset, and its restart.
    callbacks = logged.select_events(recovery.events, logged.CallbackEvent, driver="nvme")
    last_steps = {callback.instance or callback.function: callback.step for callback in callbacks}
    return RecoveryFacts(
        has_succeeded=has_succeeded,
        was_reset=recovery.is_contained or recovery.was_reset or recovery.severity is Severity.FATAL,
        is_nonfatal=recovery.severity is Severity.NONFATAL or recovery.lacks_error_callbacks,
        lacks_callback=recovery.lacks_error_callbacks,
        stopped_drivers=frozenset({"nvme"} if DriverStep.ERROR_DETECTED in last_steps.values() else ()),
        drivers=frozenset(filter(None, drivers)),
    )

"""Find the function that stopped responding before an error, so that it is named before the bystanders."""

from typing import Final

from holdfast.shared.kernel_log import KernelLog, LogEvent, logged, strip_prefix
from holdfast.shared.pcie import Address

from ._history import Histories, Observation, Outage
from ._states import DOWN_STATES, Signal
from ._tree import InferredHierarchy, may_be_below
from ._triggers import follows_closely
from .kinds import Silence, rate_silence

_MAX_LEAD_S: Final = 90.0  # a driver may retry for a minute before one of its requests causes an error


def find_earlier_silence(
    outage: Outage, histories: Histories, log: KernelLog, tree: InferredHierarchy
) -> Outage | None:
    """Return the first function that went silent just before a recovery in which `outage` is only a bystander.

    The recovery of a port affects every function below it. The log must allow the silent one to be there too.
    """
    recovery = outage.recovery
    if recovery is None or outage.state not in DOWN_STATES:
        return None
    start = recovery.events[0]
    port = getattr(recovery.end, "function", recovery.device)
    if not isinstance(port, Address) or not all(_is_effect(step, start, tree) for step in outage.troubles):
        return None
    silent = (
        other
        for other in histories.latest_outage_by_device.values()
        if other.state in DOWN_STATES and _may_be_endpoint_below(other, port, tree)
        if any(_shows_silence(step, log) and follows_closely(step.event, start, _MAX_LEAD_S) for step in other.troubles)
    )
    return min(silent, key=lambda other: other.steps[0].event.line, default=None)


def _is_effect(step: Observation, start: LogEvent, tree: InferredHierarchy) -> bool:
    """Return whether a step follows from a recovery, and does not show that the error was the function's own."""
    if step.event.line < start.line or step.signal in {Signal.CRASH, Signal.BLOCKED}:
        return False
    is_report = isinstance(step.event, logged.LoggedReport | logged.PartialReport | logged.FirmwareReport)
    return not is_report or tree.is_bridge(tree.device_of(step.event))


def _may_be_endpoint_below(outage: Outage, port: Address, tree: InferredHierarchy) -> bool:
    function = outage.device
    if not isinstance(function, Address) or tree.is_bridge(function):
        return False
    return port in tree.path_to_root(function) if tree.port_above(function) else may_be_below(function, port)


def _shows_silence(step: Observation, log: KernelLog) -> bool:
    if step.signal is Signal.UNRECOGNISED:
        return rate_silence(strip_prefix(log.source_line(step.event.line))) is not Silence.NONE
    return step.signal in {Signal.FAILURE, Signal.STALL} and not step.is_from_port_above

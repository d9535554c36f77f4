"""Decide what mode protect would add on a port, and after a test whether to turn it on. No I/O."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from holdfast.shared.handover.protect_risks import RiskKind
from holdfast.shared.handover.slot_choice import DRIVE_RISK
from holdfast.shared.pcie import Function

from .error_path import ErrorPath, Route, find_error_path
from .plan import Conditions, Step
from .report import Result, StepResult, find_failure
from .state import HostState

_LINK_DOWN_STEPS: Final = frozenset({Step.KERNEL_RESET, Step.HOLD, Step.BUS_RESET, Step.DPC, Step.FATAL_ERROR})
_SIMULATED_BENEFIT: Final = "not simulated; see `holdfast plan`"


class Recommendation(NamedTuple):
    """Whether to turn mode protect on, and the sentences that say so."""

    turn_on: bool
    text: str


def describe_benefit(state: HostState, port: Function, conditions: Conditions) -> str:
    """Return what mode protect would add on a port, as far as the registers and the kernel's configuration show it."""
    if not port.hotplug_capable:
        has_slots = state.topology.hotplug_slots(port.address)
        return "see the hotplug slots below this port" if has_slots else "nothing: not a hotplug slot"
    support = conditions.find_support(port)
    if support.protect:
        gain = f". Gain of protection: {support.gain}" if support.gain else ""
        return f"stays with pciehp: {support.protect}{gain}"
    if not state.topology.children(port.address):
        return "nothing while the slot is empty"
    path = find_error_path(state, port, conditions)
    if path.route is Route.NONE:
        return f"nothing: {_explain_missing_route(path)}"
    if not support.gain:
        return _SIMULATED_BENEFIT
    condition = "; the firmware must report the error" if path.route in {Route.EDR, Route.GHES} else ""
    return f"{support.gain}{condition}"


def _explain_missing_route(path: ErrorPath) -> str:
    if path.lacks_edr:
        return "this kernel lacks CONFIG_PCIE_EDR, so it recovers no containment"
    return f"the kernel has no {'AER' if path.dpc_port is None else 'DPC'} driver here, so it recovers no fatal error"


def recommend(state: HostState, port: Function, conditions: Conditions, steps: Sequence[StepResult]) -> Recommendation:
    """Recommend mode protect only for a slot that gains, and whose device has survived a link-down with it."""
    if why_not := _find_objection(state, port, conditions, steps):
        return Recommendation(False, why_not)
    path = find_error_path(state, port, conditions)
    turn_on = "turn mode protect on."
    if conditions.find_support(port).holds_drives:
        turn_on = (
            f"turn mode protect on, and add {port.address}={RiskKind.DRIVE} to HOLDFAST_OVERRIDE, if you accept that "
            f"{DRIVE_RISK}."
        )
    if any(step.result is Result.PASS and step.step in {Step.DPC, Step.FATAL_ERROR} for step in steps):
        return Recommendation(True, f"{turn_on} It kept this device through the recovery of an error.")
    if path.route is Route.NONE:
        remedy = "boot a kernel with EDR" if path.lacks_edr else "enable error reporting on this port"
        return Recommendation(False, f"{remedy} before you turn mode protect on: {_explain_missing_route(path)}.")
    untested = "No error was caused, so a recovery is untested."
    if path.route in {Route.EDR, Route.GHES}:
        untested = (
            f"No error was caused, so it is untested whether the firmware reports one through {path.route} or restarts "
            "the host; mode protect does not change that."
        )
    return Recommendation(True, f"{turn_on} It took the slot, and kept this device through a link-down. {untested}")


def _find_objection(state: HostState, port: Function, conditions: Conditions, steps: Sequence[StepResult]) -> str:
    passed = {step.step for step in steps if step.result is Result.PASS}
    if (failure := find_failure(steps)) is not None:
        return f"do not turn mode protect on for this port: step {failure.step} failed."
    if not port.hotplug_capable:
        if state.topology.hotplug_slots(port.address):
            return "test a device in a slot below this port before you turn mode protect on."
        return "this device does not need mode protect: its port is not a hotplug slot."
    support = conditions.find_support(port)
    is_lost = next((step.device_lost for step in steps if step.step is Step.LINUX_ALONE), None)
    if is_lost is False:
        return "this device did not need mode protect: Linux alone kept it through the same containment."
    if support.holds_drives and support.is_intended and not (is_lost or support.loses_drive):
        return f"leave this drive to pciehp, as mode protect does by default. Gain of protection: {support.gain}."
    if support.protect:
        return (
            "do not turn mode protect on for this device: it would leave the slot to the kernel, because "
            f"{support.protect}."
        )
    if Step.TAKEOVER not in passed:
        return f"do not turn mode protect on yet: step {Step.TAKEOVER} was skipped, so it is untested."
    if passed.isdisjoint(_LINK_DOWN_STEPS):
        return "do not turn mode protect on yet: no step could take the link down. Test another device."
    return ""

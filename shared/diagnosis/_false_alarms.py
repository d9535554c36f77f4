"""Drop the errors that other lines of their boot refute or explain.

An example is a probe that the command line has forbidden.
"""

import re
from collections.abc import Iterator
from typing import Final

from holdfast.shared.health.device_state import is_passthrough_driver
from holdfast.shared.kernel_log import PCI_CORE_PREFIXES, KernelLog, KernelOutcome, LogEvent, logged, strip_prefix
from holdfast.shared.kernel_log.resets import ResetParser
from holdfast.shared.pcie import Address

from ._probes import PROBE_KIND
from ._tree import InferredHierarchy, driver_family, may_be_below
from ._triggers import follows_closely
from ._unrecognised import is_unrecognised
from .kinds import NO_VFS_KIND, ContextLineKind, reports_error

# A parameter of the kernel or of one module, and the kernel's notes about it.
_MODESET_REGEX: Final = re.compile(
    r"(?<![\w.])nomodeset\b|VGACON disables|\b(?P<module>\w+)\.modeset=(?P<value>[01])\b"
)
# Their probes check drm_firmware_drivers_only(). That of nvidia does not.
_MODESETTING_DRIVERS: Final = frozenset({"amdgpu", "radeon", "i915", "xe", "nouveau", "ast", "mgag200"})
_REFUSAL_REGEX: Final = re.compile(r"error -(?:19|22)\b")  # ENODEV and EINVAL
_MAX_PROBE_S: Final = 15.0
_MAX_VF_UNWIND_S: Final = 5.0  # sriov_enable() sleeps for 1 s before it returns an error
_MAX_SLOT_STEP_S: Final = 10.0  # for pciehp to remove a card, or to give up on one
_FAILED_START_KINDS: Final = frozenset({"slot_without_device", "link_does_not_train"})


def drop_false_alarms(log: KernelLog, tree: InferredHierarchy, *, knows_drivers: bool) -> tuple[LogEvent, ...]:
    """Return the other events of one boot.

    `knows_drivers`: the caller will see whether another driver has taken over.
    """
    lines = tuple(logged.select_events(log.events, logged.ClassifiedLine))
    dropped = {
        *_list_stale_power_faults(lines, log),
        *_list_resets_without_carrier(lines, log),
        *_list_vfs_that_never_appeared(lines),
        *_list_starts_of_pulled_cards(log),
    }
    by_function: dict[Address | None, list[logged.ClassifiedLine]] = {}
    for line in lines:
        by_function.setdefault(line.function, []).append(line)
    forbidden = _list_forbidden_drivers(lines, log)
    for probe in (line for line in lines if PROBE_KIND in line.kinds and line.function is not None):
        own = by_function[probe.function]
        attempt = [line for line in own if line.driver == probe.driver and follows_closely(line, probe, _MAX_PROBE_S)]
        is_declined = probe.driver in forbidden and _is_refusal(attempt, log)
        if is_declined or (not knows_drivers and _has_successor(probe, own, log, tree)):
            dropped.update(line.line for line in attempt)
    return tuple(event for event in log.events if event.line not in dropped)


def _list_forbidden_drivers(lines: tuple[logged.ClassifiedLine, ...], log: KernelLog) -> set[str]:
    """Return the drivers that the command line has asked to decline their GPUs.

    A module's parameter takes precedence.
    """
    texts = (log.source_line(line.line) for line in lines if ContextLineKind.NO_MODESET in line.kinds)
    values = {match["module"]: match["value"] for text in texts for match in _MODESET_REGEX.finditer(text)}
    values = dict.fromkeys(_MODESETTING_DRIVERS if None in values else (), "0") | values
    return {module for module, value in values.items() if value == "0"}


def _is_refusal(attempt: list[logged.ClassifiedLine], log: KernelLog) -> bool:
    """Return whether a probe has failed without any error of the driver's own."""
    errors = [text for line in attempt if reports_error(text := strip_prefix(log.source_line(line.line)), line.level)]
    return all(_REFUSAL_REGEX.search(text) or _MODESET_REGEX.search(text) for text in errors)


def _list_resets_without_carrier(lines: tuple[logged.ClassifiedLine, ...], log: KernelLog) -> Iterator[int]:
    parser = ResetParser()
    return (line.line for line in lines if line.at is not None and parser.is_flush(log.source_line(line.line), line.at))


def _list_vfs_that_never_appeared(lines: tuple[logged.ClassifiedLine, ...]) -> Iterator[int]:
    """Yield the lines in which the PCI core could not read a new VF, and so failed the request for it."""
    unreadable = None
    for line in lines:
        if line.driver == "pci" and "device_unreachable" in line.kinds:
            unreadable = line
        elif NO_VFS_KIND in line.kinds and line.function and unreadable and unreadable.function:
            is_its_vf = unreadable.function > line.function and unreadable.function.domain == line.function.domain
            is_near = unreadable.function.bus - line.function.bus <= 1  # VFs may continue on the next bus
            if is_its_vf and is_near and follows_closely(unreadable, line, _MAX_VF_UNWIND_S):
                yield unreadable.line


def _list_starts_of_pulled_cards(log: KernelLog) -> Iterator[int]:
    """Yield the lines of pciehp's failed attempts to start a card that was on its way out.

    Presence may drop before the link. pciehp then removes the card, finds the link still up, and logs "Link Up" without
    "Card present" (pciehp_handle_presence_or_link_change). A card that is still there gets another attempt.
    """
    absences: dict[Address, LogEvent] = {}
    attempts: dict[Address, list[LogEvent]] = {}
    for event in log.events:
        if (function := getattr(event, "function", None)) is None:
            continue
        what = getattr(event, "what", None)
        if isinstance(event, logged.FunctionFound):
            attempts = {port: attempt for port, attempt in attempts.items() if not may_be_below(function, port)}
        elif what in logged.CARD_LOST_OUTCOMES or what in logged.CARD_PRESENT_OUTCOMES:
            attempts.pop(function, None)
            absence = absences.pop(function, None)
            if what is KernelOutcome.CARD_NOT_PRESENT:
                absences[function] = event
            elif what is KernelOutcome.LINK_UP and absence and follows_closely(absence, event, _MAX_SLOT_STEP_S):
                attempts[function] = [event]
        elif (attempt := attempts.get(function)) and follows_closely(attempt[0], event, _MAX_SLOT_STEP_S):
            if what is KernelOutcome.NO_LINK or not _FAILED_START_KINDS.isdisjoint(getattr(event, "kinds", ())):
                yield from (step.line for step in (*attempt, event))
            elif isinstance(event, logged.Retraining) or is_unrecognised(event):
                attempt.append(event)


def _has_successor(
    probe: logged.ClassifiedLine, lines: list[logged.ClassifiedLine], log: KernelLog, tree: InferredHierarchy
) -> bool:
    """Return whether another driver has probed the function next, and has not ended with an error."""
    assert probe.function is not None
    later = [
        line
        for line in lines
        if line.line > probe.line and tree.has_logged(probe.function, line.driver)
        if line.driver not in PCI_CORE_PREFIXES and not is_passthrough_driver(line.driver)
    ]
    if not later or driver_family(later[0].driver) == driver_family(probe.driver):
        return False
    last = [line for line in later if line is later[0] or follows_closely(later[0], line, _MAX_PROBE_S)][-1]
    return PROBE_KIND not in last.kinds and not reports_error(strip_prefix(log.source_line(last.line)), last.level)


def _list_stale_power_faults(lines: tuple[logged.ClassifiedLine, ...], log: KernelLog) -> Iterator[int]:
    """Yield the power faults of slots without a power controller, whose bit has no meaning (PCIe r6.2 §7.5.3.11)."""
    starts = {line.function: line for line in lines if ContextLineKind.SLOT_FOUND in line.kinds}
    for fault in logged.select_events(log.events, logged.PowerFault):
        if (start := starts.get(fault.function)) is not None and "PwrCtrl-" in log.source_line(start.line):
            yield fault.line

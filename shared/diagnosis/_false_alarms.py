"""Drop the errors that other lines of their boot refute: declined probes, and power faults that cannot be real."""

import re
from collections.abc import Iterator
from typing import Final

from holdfast.shared.kernel_log import PCI_CORE_PREFIXES, KernelLog, LogEvent, logged, strip_prefix
from holdfast.shared.pcie import Address

from ._probes import PASSTHROUGH_DRIVERS, PROBE_KIND
from ._tree import InferredHierarchy, driver_family
from ._triggers import follows_closely
from .kinds import ContextLineKind, reports_error

# A parameter of the kernel or of one module, and the kernel's notes about it.
_NO_MODESET_REGEX: Final = re.compile(r"(?<![\w.])nomodeset\b|VGACON disables|\b(?P<module>\w+)\.modeset=0\b")
# Their probes check drm_firmware_drivers_only(). That of nvidia does not.
_MODESETTING_DRIVERS: Final = frozenset({"amdgpu", "radeon", "i915", "xe", "nouveau", "ast", "mgag200"})
_REFUSAL_REGEX: Final = re.compile(r"error -(?:19|22)\b")  # ENODEV and EINVAL
_MAX_PROBE_S: Final = 15.0
_NOT_STARTING: Final = frozenset({*PCI_CORE_PREFIXES, *PASSTHROUGH_DRIVERS})


def drop_false_alarms(log: KernelLog, tree: InferredHierarchy) -> tuple[LogEvent, ...]:
    """Return the other events of one boot."""
    lines = tuple(logged.select_events(log.events, logged.ClassifiedLine))
    dropped = {*_list_declined_probes(lines, log, tree), *_list_stale_power_faults(lines, log)}
    return tuple(event for event in log.events if event.line not in dropped) if dropped else log.events


def _list_declined_probes(
    lines: tuple[logged.ClassifiedLine, ...], log: KernelLog, tree: InferredHierarchy
) -> Iterator[int]:
    """Yield the lines of each probe that the command line has forbidden, or after which another driver took over."""
    texts = (log.source_line(line.line) for line in lines if ContextLineKind.NO_MODESET in line.kinds)
    modules = {match["module"] for text in texts for match in _NO_MODESET_REGEX.finditer(text)}
    forbidden = modules | (_MODESETTING_DRIVERS if None in modules else set())
    by_function: dict[Address | None, list[logged.ClassifiedLine]] = {}
    for line in lines:
        by_function.setdefault(line.function, []).append(line)
    for probe in (line for line in lines if PROBE_KIND in line.kinds and line.function is not None):
        own = by_function[probe.function]
        is_forbidden = probe.driver in forbidden and _REFUSAL_REGEX.search(log.source_line(probe.line))
        if is_forbidden or _has_successor(probe, own, log, tree):
            yield from (
                line.line for line in own if line.driver == probe.driver and follows_closely(line, probe, _MAX_PROBE_S)
            )


def _has_successor(
    probe: logged.ClassifiedLine, lines: list[logged.ClassifiedLine], log: KernelLog, tree: InferredHierarchy
) -> bool:
    """Return whether another driver has probed the function next, and has not ended with an error."""
    assert probe.function is not None
    later = [
        line
        for line in lines
        if line.line > probe.line and line.driver not in _NOT_STARTING and tree.has_logged(probe.function, line.driver)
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

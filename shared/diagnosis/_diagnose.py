"""Build the diagnosis of a log: analyse each boot by itself, order the incidents, and write the first sentence."""

import contextlib
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator
from typing import Final

import msgspec

from holdfast.shared.kernel_log import Boot, KernelLog, LogEvent, describe_unread_lines, logged, split_timestamp
from holdfast.shared.pcie import Address

from ._devices import list_devices
from ._false_alarms import drop_false_alarms
from ._incidents import BootAnalysis
from ._matches import build_legacy_matches
from ._probes import FailedProbe, list_failed_probes
from ._report import Diagnosis, FunctionStatus, Incident, IncidentOutcome, LogDevice, LogFinding
from ._states import FunctionState, Signal
from ._tree import InferredHierarchy
from ._unrecognised import UNRECOGNISED_KINDS, ReportingScope
from .kinds import FINDING_KINDS, lowercase_first_letter

_NO_PROBLEMS_SUMMARY: Final = "No PCIe problems found"
_FLOOD_REASON: Final = "it repeats a message, and most further repetitions were only counted"
_MAX_EXCERPT_LINES: Final = 300  # a longer log without a banner is taken for a ring buffer that has wrapped
_STATES_WORST_FIRST: Final = tuple(FunctionState)
_OUTCOMES_WORST_FIRST: Final = tuple(IncidentOutcome)
_MAX_SUGGESTED_COMMANDS: Final = 6


def diagnose(log: KernelLog, *, may_be_excerpt: bool = True, needs_silence: bool = False) -> Diagnosis:
    """Diagnose a log that was parsed with `classify_line`.

    `may_be_excerpt`: a person may have chosen its lines. `needs_silence`: an unrecognised line counts only if it
    suggests that a function does not respond.
    """
    if not may_be_excerpt or _has_whole_boot(log) or log.line_count - _count_repetitions(log) > _MAX_EXCERPT_LINES:
        return _diagnose_in_scope(log, ReportingScope.WHOLE_LOG, needs_silence=needs_silence)
    diagnosis = _diagnose_in_scope(log, ReportingScope.EXCERPT, needs_silence=needs_silence)
    if any(incident.is_problem for incident in diagnosis.incidents):
        return diagnosis
    return _diagnose_in_scope(log, ReportingScope.UNEXPLAINED_EXCERPT, needs_silence=needs_silence)


def _count_repetitions(log: KernelLog) -> int:
    """Return how many events repeat an earlier one. An excerpt with a flood is still an excerpt."""
    distinct = {logged.deduplication_key(event) for event in log.events}
    return len(log.events) - len(distinct) + sum(flood.dropped_count for flood in log.floods)


def find_failed_probes(log: KernelLog) -> dict[Address, FailedProbe]:
    """Return the functions whose last probe ended with an error, in the last boot of a log from `classify_line`.

    This alone decides from a log that a probe failed. The caller adds the state: the probe has failed if no driver is
    bound now. That excludes a function which no driver has claimed, one that an operator has unbound after a good
    probe, a deferred probe, a probe of vfio-pci, and an integrated function that lacks only a firmware file.
    """
    probes: dict[Address, FailedProbe] = {}
    last_restart = max((boot.index for boot in log.boots if boot.has_boot_banner), default=0)
    for boot, part in _split_into_boots(log):
        if boot.index >= last_restart:  # a step of the clock may look like another boot
            tree = InferredHierarchy(part)
            probes = {function: probe for function, probe in probes.items() if not tree.driver_of(function)}
            rest = msgspec.structs.replace(part, events=drop_false_alarms(part, tree, knows_drivers=True))
            probes |= {probe.function: probe for probe in list_failed_probes(rest, tree)}
    return probes


def _diagnose_in_scope(log: KernelLog, scope: ReportingScope, *, needs_silence: bool) -> Diagnosis:
    incidents: list[Incident] = []
    functions: list[FunctionStatus] = []
    kept: list[LogEvent] = []  # without harmless resource messages
    stored_lines = {event.line for event in log.events}
    ages = _count_later_boots(log.boots)
    for boot, part in _split_into_boots(log):
        analysis = BootAnalysis(part, boot, scope, is_last_boot=not ages[boot.index], needs_silence=needs_silence)
        origin = _describe_host_and_boot(boot, log.boots)
        incidents += _merge_repeated_incidents(analysis.list_incidents(), origin)
        kept += (event for event in analysis.events if event.line in stored_lines)
        functions += analysis.list_functions()
    if copies := _find_copies(incidents):
        incidents = [incident for number, incident in enumerate(incidents) if number not in copies]
        copied = {(incident.boot, device) for incident in copies.values() for device in incident.devices}
        functions = [status for status in functions if (status.boot, status.name) not in copied]
    functions.sort(key=lambda status: (ages[status.boot], _STATES_WORST_FIRST.index(status.state)))
    incidents.sort(
        key=lambda item: (
            not item.is_problem,
            item.outcome is IncidentOutcome.HARMLESS,
            ages[item.boot],
            _OUTCOMES_WORST_FIRST.index(item.outcome),
            _STATES_WORST_FIRST.index(item.state),
            _rank_past_cost(item),
            all(finding.kind in UNRECOGNISED_KINDS for finding in item.findings),
            not item.devices and _find_crash([item]) is not None,
        )
    )
    findings = tuple(finding for incident in incidents for finding in incident.findings)
    devices = list_devices(
        msgspec.structs.replace(log, events=tuple(sorted(kept, key=lambda event: event.line))),
        InferredHierarchy(log),
    )
    matches = build_legacy_matches(finding for item in incidents if item.is_problem for finding in item.findings)
    return Diagnosis(
        log=log.name,
        line_count=log.line_count,
        summary=_summarise_log(log, incidents),
        incidents=tuple(incidents),
        devices=devices,
        findings=findings,
        suggested_commands=tuple(_suggest_commands(log, incidents, devices))[:_MAX_SUGGESTED_COMMANDS],
        skipped_lines=(
            *log.broken_lines,
            *(logged.BrokenLine(flood.first_line, _FLOOD_REASON) for flood in log.floods),
        ),
        has_matches=bool(matches),
        matches=matches,
        functions=tuple(functions),
        boot_count=len(log.boots),
        is_register_dump=_is_register_dump(log, incidents),
    )


def _count_later_boots(boots: tuple[Boot, ...]) -> dict[int, int]:
    """Return for the index of each boot how many boots of its host follow it."""
    counts: Counter[str] = Counter()
    ages = {}
    for boot in reversed(boots):
        ages[boot.index] = counts[boot.host]
        counts[boot.host] += 1
    return ages


def _rank_past_cost(incident: Incident) -> int:
    """Order the incidents whose device works again: a needless removal, any other removal, and then the rest."""
    is_needless = any(FINDING_KINDS[finding.kind].is_needless_removal for finding in incident.findings)
    if incident.state is not FunctionState.RECOVERED or (incident.has_removal and is_needless):
        return 0
    return 1 if incident.has_removal else 2


def _find_copies(incidents: list[Incident]) -> dict[int, Incident]:
    """Return by position the incidents that a later section of the file repeats, with the same lines and times."""
    last_boot_by_lines: dict[Hashable, int] = {}
    copies = {}
    for number, incident in reversed(list(enumerate(incidents))):
        with contextlib.suppress(ValueError):  # a line that ends within its timestamp
            stamps = {split_timestamp(quote.text) for finding in incident.findings for quote in finding.evidence}
            lines = frozenset((incident.host, stamp.timestamp, stamp.body) for stamp in stamps)
            is_timed = all(stamp.timestamp is not None and not stamp.is_relative for stamp in stamps)
            if is_timed and last_boot_by_lines.setdefault(lines, incident.boot) != incident.boot:
                copies[number] = incident
    return copies


def _split_into_boots(log: KernelLog) -> Iterator[tuple[Boot, KernelLog]]:
    """Yield the boots that have events. The last event of a flood is restored, because it may decide a state."""
    events: dict[int, list[LogEvent]] = {}
    source_lines = dict(log.source_lines)
    for flood in log.floods:
        source_lines.update(flood.last_lines)
    for event in sorted((*log.events, *(flood.last_event for flood in log.floods)), key=lambda event: event.line):
        events.setdefault(event.boot, []).append(event)
    for index, own in events.items():
        boot = log.boots[index]
        floods = tuple(
            msgspec.structs.replace(flood, dropped_count=flood.dropped_count - 1)
            for flood in log.floods
            if flood.last_event.boot == index
        )
        part = msgspec.structs.replace(
            log, events=tuple(own), mentions=tuple(boot.mentions), source_lines=source_lines, floods=floods
        )
        yield boot, part


def _describe_host_and_boot(boot: Boot, boots: tuple[Boot, ...]) -> tuple[str, ...]:
    """Name the host and the boot, if the log has more than one of them."""
    own = [other.index for other in boots if other.host == boot.host]
    host = (f"host {boot.host}",) if boot.host and len(own) < len(boots) else ()
    return (*host, *((f"boot {own.index(boot.index) + 1} of {len(own)}",) if len(own) > 1 else ()))


def _merge_repeated_incidents(incidents: Iterable[Incident], origin: tuple[str, ...]) -> Iterator[Incident]:
    """Merge incidents with the same devices and findings, and add their time. The last one gives the state."""
    groups: dict[tuple[object, ...], list[Incident]] = {}
    for incident in incidents:
        groups.setdefault((incident.devices, *(finding.kind for finding in incident.findings)), []).append(incident)
    for group in groups.values():
        first = group[0]
        last = group[-1]
        findings = []
        for repeats in zip(*(incident.findings for incident in group), strict=True):
            quotes = tuple(quote for finding in repeats for quote in finding.evidence)
            findings.append(msgspec.structs.replace(repeats[-1], evidence=quotes))
        when = last.start_time and f"at {last.start_time}"
        if len(group) > 1:
            when = f"{len(group)} times" + (f", last {when}" if when else "")
        suffix = ", ".join(filter(None, (*origin, when)))
        summary = f"{last.summary} ({suffix})" if suffix else last.summary
        yield msgspec.structs.replace(last, summary=summary, start_time=first.start_time, findings=tuple(findings))


def _suggest_commands(log: KernelLog, incidents: list[Incident], devices: tuple[LogDevice, ...]) -> Iterator[str]:
    """Yield the commands whose output would help the diagnosis, each once."""
    problems = [incident for incident in incidents if incident.is_problem]
    yield from dict.fromkeys(command for incident in problems for command in incident.suggested_commands)
    if not problems and not _has_whole_boot(log):
        functions = {str(function) for function, _ in log.mentions}
        yield from (f"lspci -vvv -s {device.name}" for device in devices if device.name in functions)
        yield "journalctl -k -b"


def _has_whole_boot(log: KernelLog) -> bool:
    return any(boot.has_boot_banner for boot in log.boots)


def _is_register_dump(log: KernelLog, incidents: list[Incident]) -> bool:
    if any(boot.has_kernel_format for boot in log.boots) or any(incident.is_problem for incident in incidents):
        return False
    return any(finding.kind == "register_dump" for incident in incidents for finding in incident.findings)


def _summarise_log(log: KernelLog, incidents: list[Incident]) -> str:
    if problems := [incident for incident in incidents if incident.is_problem]:
        return problems[0].summary + _mention_other_problems(problems)
    if unread := describe_unread_lines(log.broken_lines):
        return f"{unread.capitalize()}, so the state is unknown."
    if _has_whole_boot(log):
        return _NO_PROBLEMS_SUMMARY
    if _is_register_dump(log, incidents):
        return "Not a kernel log: the file contains lspci output, which `holdfast audit --lspci` checks"
    # An excerpt was chosen for its lines, so the summary accounts for them.
    if incidents:
        return f"{_NO_PROBLEMS_SUMMARY}. Other messages: {incidents[0].summary}"
    if not log.mentions_pcie:
        return "The log has no PCI messages that Holdfast can read, so the state of the devices is unknown"
    return _NO_PROBLEMS_SUMMARY


def _mention_other_problems(problems: list[Incident]) -> str:
    """Count the incidents after the first, and name a crash among them."""
    first, *others = problems
    noun = "incidents" if len(others) > 1 else "incident"
    count = f"; and {len(others)} other {noun}" if others else ""
    crash = None if _find_crash([first]) else _find_crash(others)
    return count + (f", in which {lowercase_first_letter(crash.title)}" if crash else "")


def _find_crash(incidents: list[Incident]) -> LogFinding | None:
    findings = (finding for incident in incidents for finding in incident.findings)
    return next((finding for finding in findings if FINDING_KINDS[finding.kind].signal is Signal.CRASH), None)

"""Diagnose one host's kernel messages incrementally, as they arrive."""

import re
from collections import deque
from collections.abc import Iterable
from itertools import takewhile
from typing import Final

from holdfast.shared.diagnosis import (
    FINDING_KINDS,
    FunctionState,
    LogFinding,
    classify_line,
    diagnose,
    find_failed_probes,
)
from holdfast.shared.kernel_log import LineParser, LogEvent, logged, parse_log
from holdfast.shared.pcie import Address, AddressError
from holdfast.shared.protocol import events
from holdfast.shared.protocol.log_diagnosis import DiagnoseLog, LogDiagnosed, LogEpisode

from ._states import Signal
from ._unrecognised import UNRECOGNISED_KINDS
from .kinds import ContextLineKind

MAX_CPU_SHARE: Final = 0.05  # a long episode is slow to evaluate, and each new line triggers an evaluation
# Later lines may still show a cause, and an episode is too short to distinguish a failure from the noise of a probe.
_UNPUBLISHED_KINDS: Final = frozenset({"cause_unknown", *UNRECOGNISED_KINDS})
_IRRELEVANT_CONTEXTS: Final = frozenset(
    {ContextLineKind.ROUTINE, ContextLineKind.FRAME, ContextLineKind.BAR_FOUND, ContextLineKind.VF_BAR_FOUND}
)
_MAX_EPISODE_LINES: Final = 500  # relevant lines; a longer episode keeps the last ones
_EPISODE_GAP_S: Final = 60.0  # after this long without one, a new episode begins
_MAX_REQUEST_SPAN_S: Final = 10.0  # a backlog is evaluated in steps, or its later lines would displace the earlier ones
_UNSPECIFIC_FINDING_KIND: Final = "port_contained"
_HOST_BRIDGE_ADDRESS: Final = Address(0, 0, 0, 0)  # for a finding whose device has only a driver's name


class LiveDiagnosis:
    """Collects the relevant lines of an episode. Kernel bugs are reported only if `kernel_drives_ports`."""

    def __init__(self, *, kernel_drives_ports: bool) -> None:
        self._kernel_drives_ports = kernel_drives_ports
        self._line_parser = LineParser(classify_line)
        self._lines: deque[str] = deque(maxlen=_MAX_EPISODE_LINES)
        self._reported_kinds_and_devices: set[tuple[str, str]] = set()  # kind and device
        self._last_line_time = 0.0

    def add_line(self, line: str, at: float) -> bool:
        """Add a kernel message without its prefix, logged at `at` seconds. Return whether it may be evidence."""
        if not self._is_relevant(line):
            return False
        if at - self._last_line_time > _EPISODE_GAP_S:
            self._lines.clear()
            self._reported_kinds_and_devices.clear()
        self._last_line_time = at
        self._lines.append(f"[{at:12.6f}] {line}")
        return True

    def new_findings(self) -> tuple[tuple[Address, events.FindingMade], ...]:
        """Return the findings not returned before, each with the first function that it concerns."""
        findings = []
        for merged in _diagnose_lines(self._lines):
            if not _list_kind_and_device_keys(merged) <= self._reported_kinds_and_devices and (
                self._kernel_drives_ports or not FINDING_KINDS[merged.kind].is_kernel_fault
            ):
                for finding in self._split_per_device(merged):
                    if not _list_kind_and_device_keys(finding) <= self._reported_kinds_and_devices:
                        self._reported_kinds_and_devices |= _list_kind_and_device_keys(finding)
                        findings.append(finding)
                self._reported_kinds_and_devices |= _list_kind_and_device_keys(merged)
        made = [(_first_address(finding), _to_event_data(finding)) for finding in findings]
        return tuple(entry for entry in made if not any(_explains(other, entry[1]) for _, other in made))

    def diagnose_request(self, request: DiagnoseLog) -> LogDiagnosed:
        """Continue the request's episode with its first lines. The result does not depend on earlier calls.

        Leading irrelevant lines are only skipped. The sender's delay then starts at the first line of evidence.
        """
        lines = request.lines
        episode = request.episode
        if request.only_probes:
            log = parse_log("\n".join(f"[{at:12.6f}] {line}" for at, line in lines), "", classify_line)
            return LogDiagnosed(line_count=len(lines), episode=episode, failed_probes=tuple(find_failed_probes(log)))
        skipped = next((index for index, (_, line) in enumerate(lines) if self._is_relevant(line)), len(lines))
        if skipped or not lines:
            is_over = skipped > 0 and lines[skipped - 1][0] - episode.last_line_time > _EPISODE_GAP_S
            return LogDiagnosed(line_count=skipped, episode=LogEpisode() if is_over else episode)
        self._lines = deque(episode.lines, maxlen=_MAX_EPISODE_LINES)
        self._reported_kinds_and_devices = set(episode.reported)
        self._last_line_time = episode.last_line_time
        step = tuple(takewhile(lambda entry: entry[0] - lines[0][0] <= _MAX_REQUEST_SPAN_S, lines))
        step = step[: _MAX_EPISODE_LINES // 2]  # test_a_flood_right_after_a_fault_does_not_displace_it
        for at, line in step:
            self.add_line(line, at)
        findings = self.new_findings()
        episode = LogEpisode(tuple(self._lines), tuple(sorted(self._reported_kinds_and_devices)), self._last_line_time)
        return LogDiagnosed(line_count=len(step), episode=episode, findings=findings)

    def _is_relevant(self, line: str) -> bool:
        return any(map(_may_be_evidence, self._line_parser.parse(line).events))

    def _split_per_device(self, merged: LogFinding) -> list[LogFinding]:
        """Split a finding whose devices each have evidence of their own.

        `diagnose` merges failures of one kind into one finding. An event is published under one address, though, and
        would blame the first device for all of them.
        """
        if len(merged.devices) <= 1:
            return [merged]

        def of_this_kind(lines: Iterable[str]) -> list[LogFinding]:
            return [finding for finding in _diagnose_lines(lines) if finding.kind == merged.kind]

        parts: list[LogFinding] = []
        rest = list(self._lines)
        for device in merged.devices:
            mentions = _build_device_regex(device).search
            if separate := of_this_kind(filter(mentions, rest)):
                parts += separate
                rest = [line for line in rest if not mentions(line)]
        if parts:
            parts += of_this_kind(rest)
        return parts if len(parts) > 1 else [merged]


def _may_be_evidence(event: LogEvent) -> bool:
    if not isinstance(event, logged.ClassifiedLine) or event.is_pcie_evidence:
        return True
    return not _IRRELEVANT_CONTEXTS.issuperset(event.kinds)


def _explains(finding: events.FindingMade, containment: events.FindingMade) -> bool:
    """Return whether `finding` diagnoses the error behind a finding that only advises to investigate that error."""
    return (
        containment.kind == _UNSPECIFIC_FINDING_KIND != finding.kind
        and any("PCIe Bus Error" in line for line in finding.evidence)
        and any(device in line for device in finding.devices for line in containment.evidence)
    )


def _diagnose_lines(lines: Iterable[str]) -> tuple[LogFinding, ...]:
    incidents = diagnose(parse_log("\n".join(lines), "", classify_line), may_be_excerpt=False).incidents
    return tuple(
        finding
        for incident in incidents
        for finding in incident.findings
        if finding.kind not in _UNPUBLISHED_KINDS
        and (incident.state is FunctionState.HUNG or FINDING_KINDS[finding.kind].signal is not Signal.CRASH)
    )


def _list_kind_and_device_keys(finding: LogFinding) -> set[tuple[str, str]]:
    return {(finding.kind, device) for device in finding.devices or ("",)}


def _build_device_regex(device: str) -> re.Pattern[str]:
    """Return a pattern for a device in a log line. Some drivers omit the function number."""
    slot = device.rpartition(".")[0] or device
    return re.compile(rf"{re.escape(device)}\b|{re.escape(slot)}\b(?!\.\d)")


def _first_address(finding: LogFinding) -> Address:
    for name in finding.devices:
        try:
            return Address.parse(name)
        except AddressError:
            continue
    return _HOST_BRIDGE_ADDRESS


def _to_event_data(finding: LogFinding) -> events.FindingMade:
    return events.FindingMade(
        kind=finding.kind,
        title=finding.title,
        certainty=finding.certainty,
        devices=finding.devices,
        why=finding.cause,
        advice=finding.advice,
        remedies=finding.remedies,
        details=finding.details,
        evidence=tuple(quote.text for quote in finding.evidence),
    )


# --- Events rendered as kernel messages ---

_PORT_MESSAGE_MARKER: Final = "message received"  # logged by the receiving port, not by the failed function
DIAGNOSED_EVENT_TYPES: Final[tuple[type[events.EventData], ...]] = (
    events.ErrorCorrectable, events.ErrorNonfatal, events.ErrorFatal, events.ErrorIgnored, events.ContainmentEntered,
    events.SlotPowerFault,
)  # fmt: skip


def to_kernel_messages(event: events.Event) -> tuple[str, ...]:
    """Return the lines that Linux would log for an event; none unless it is one of DIAGNOSED_EVENT_TYPES."""
    data = next((data for kind in DIAGNOSED_EVENT_TYPES if (data := event.read(kind)) is not None), None)
    port = f"pcieport {event.port}: "
    match data:
        case events.ErrorCorrectable() | events.ErrorNonfatal() | events.ErrorFatal():
            return tuple(
                (port if _PORT_MESSAGE_MARKER in line else f"pci {data.function}: ") + line for line in data.text
            )
        case events.ErrorIgnored() | events.ContainmentEntered():
            return tuple(port + line for line in data.text)
        case events.SlotPowerFault():
            return (f"{port}pciehp: Slot({data.slot}): Power fault",)
    return ()

"""Convert the hardware events of a log into a sequence of timed injections. No I/O."""

from collections.abc import Iterator
from enum import StrEnum
from typing import Final

import msgspec

from holdfast.shared.diagnosis import LogView
from holdfast.shared.kernel_log import KernelDecision, KernelOutcome, find_event, logged, select_events
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.pcie.registers import DpcReason, RpPio
from holdfast.shared.protocol.requests import Inject, Injection
from holdfast.shared.settings.ranges import MAX_DURATION_S

from .hardware_events import DEFAULT_FLAP_S, HardwareEvent, IncompleteError, LinkReset, SlotChange
from .premises import PremiseSource, ReplayPremise
from .topology import InferredTopology

_MAX_GAP_S: Final = 5.0  # a longer gap between two injections ...
_COMPRESSED_GAP_S: Final = 1.0  # ... is compressed to this, once the stack is idle
_UNTIMED_GAP_S: Final = 0.1  # between injections whose lines have no usable timestamps
SURPRISE_DOWN_NAME: Final = "SDES"
_ASSUMED_RP_PIO_ERROR: Final = "memory_timeout"
_ASSUMED_ERROR_BY_SEVERITY: Final = {Severity.FATAL: "MalfTLP", Severity.NONFATAL: "CmpltTO"}


class LinkOutcome(StrEnum):
    """Whether a lost link came back."""

    RETURNS = "returns"
    GONE = "gone"


_LINK_OUTCOME_BY_DECISION: Final = {
    KernelOutcome.NO_LINK: LinkOutcome.GONE,
    KernelOutcome.RESET_FAILED: LinkOutcome.GONE,
    KernelOutcome.RECOVERED: LinkOutcome.RETURNS,
    KernelOutcome.SLOT_RESET: LinkOutcome.RETURNS,
}


class TimedInjection(msgspec.Struct, frozen=True):
    """One injection, `after_s` seconds after the previous one and, with `wait_until_idle`, after its effects."""

    after_s: float
    inject: Inject | LinkReset
    description: str
    line: int
    wait_until_idle: bool = False


def possible_link_outcomes(view: LogView, hardware_events: tuple[HardwareEvent, ...]) -> tuple[LinkOutcome | None, ...]:
    """Return both outcomes if the log does not show whether a lost link returned, and (None,) otherwise."""
    lost = [
        report
        for hardware_event in hardware_events
        if (report := _find_error_report(view, hardware_event)) is not None and SURPRISE_DOWN_NAME in report.names
    ]
    return tuple(LinkOutcome) if any(_find_logged_outcome(view, report) is None for report in lost) else (None,)


def _find_logged_outcome(view: LogView, report: logged.LoggedReport) -> KernelDecision | None:
    """Return the log line that shows whether a lost link returned, or None."""
    return find_event(
        view.events,
        KernelDecision,
        after=report.line,
        what=frozenset(_LINK_OUTCOME_BY_DECISION),
        function=report.function,
    )


def _find_error_report(view: LogView, hardware_event: HardwareEvent) -> logged.LoggedReport | None:
    """Return the event if it is an AER report; for a containment, the report of the port or of the error's sender."""
    if isinstance(hardware_event, logged.LoggedReport):
        return hardware_event
    if not isinstance(hardware_event, logged.ContainmentEvent) or hardware_event.reason in {
        DpcReason.RP_PIO,
        DpcReason.SOFTWARE,
    }:
        return None
    end = find_event(
        view.events,
        KernelDecision,
        after=hardware_event.line,
        what=frozenset(_LINK_OUTCOME_BY_DECISION),
        function=hardware_event.function,
    )
    source = (
        hardware_event.function.with_requester_id(hardware_event.source)
        if hardware_event.source
        else hardware_event.function
    )
    report = find_event(view.events, logged.LoggedReport, after=hardware_event.line, function=source)
    return None if report is None or (end is not None and end.line < report.line) else report


class InjectionPlanner:
    """Builds the injections, and records the basis of each in `premises`."""

    def __init__(self, view: LogView, topology: InferredTopology, outcome: LinkOutcome | None) -> None:
        self._view = view
        self._topology = topology
        self._assumed_outcome = outcome
        self.premises: list[ReplayPremise] = []
        self.surprise_down_ports: set[Address] = set()  # the others must not turn a link loss into an error

    def plan_injections(self, hardware_events: tuple[HardwareEvent, ...]) -> Iterator[TimedInjection]:
        """Yield the injections in order.

        One that makes a link misbehave comes right before the event that exposes it.
        """
        for previous, hardware_event in zip((None, *hardware_events), hardware_events, strict=False):
            after_s, wait_until_idle = (
                (0.0, False) if previous is None else self._delay_between(previous, hardware_event)
            )
            preparations = (
                []
                if previous
                else [
                    self._stuck_training_injection(port, line)
                    for port, line in self._topology.dead_port_line_numbers.items()
                ]
            )
            for inject, text in (*preparations, *self._injections_for(hardware_event)):
                yield TimedInjection(after_s, inject, text, hardware_event.line, wait_until_idle)
                after_s = 0.0
                wait_until_idle = False

    def _add_premise(self, text: str, basis: PremiseSource, line: int) -> None:
        self.premises.append(ReplayPremise(text, basis, line))

    def _delay_between(self, previous: HardwareEvent, hardware_event: HardwareEvent) -> tuple[float, bool]:
        line = hardware_event.line
        gap = logged.seconds_between(previous, hardware_event)
        if gap is None:
            self._add_premise(
                f"a gap of {_UNTIMED_GAP_S:g} s before line {line}: the log has no usable timestamp",
                PremiseSource.ASSUMED,
                line,
            )
            return _UNTIMED_GAP_S, False
        if gap <= _MAX_GAP_S:
            return gap, False
        short = f"the gap of {gap:.1f} s before line {line} is compressed to {_COMPRESSED_GAP_S:g} s"
        self._add_premise(short, PremiseSource.ASSUMED, line)
        return _COMPRESSED_GAP_S, True

    def _injections_for(self, hardware_event: HardwareEvent) -> Iterator[tuple[Inject | LinkReset, str]]:
        report = _find_error_report(self._view, hardware_event)
        function = hardware_event.function
        if isinstance(hardware_event, SlotChange):
            yield self._slot_injection(hardware_event)
        elif isinstance(hardware_event, LinkReset):
            yield from self._reset_injections(hardware_event)
        elif isinstance(hardware_event, IncompleteError):
            yield self._incomplete_error_injection(hardware_event)
        elif isinstance(hardware_event, logged.LinkLost):
            self._add_premise(f"the link below {function} goes down", PremiseSource.LOG, hardware_event.line)
            error = f"{function} reports the loss of its link as a fatal Surprise Down error"
            self._add_premise(error, PremiseSource.ASSUMED, hardware_event.line)
            self.surprise_down_ports.add(function)
            yield from self._unstable_link_injections(hardware_event)
            yield self._flap_injection(function, hardware_event.line)
        elif report is None:
            assert isinstance(hardware_event, logged.ContainmentEvent)
            yield self._containment_injection(hardware_event)
        elif SURPRISE_DOWN_NAME in report.names and (ports := self._topology.ports_above(report.function)):
            yield self._surprise_down_injection(ports[0], report)
        else:
            description = f"{report.severity} error {', '.join(report.names)} at {report.function}"
            self._add_premise(description, PremiseSource.LOG, report.line)
            inject = Inject(
                what=Injection.ERROR,
                target=report.function,
                names=report.names,
                header=report.header,
                severity=str(report.severity),
            )
            yield inject, description

    def _incomplete_error_injection(self, error: IncompleteError) -> tuple[Inject, str]:
        names = error.names or (_ASSUMED_ERROR_BY_SEVERITY[error.severity],)
        subject = " ".join(filter(None, ("error", ", ".join(error.names), f"at {error.function}")))
        if error.severity_basis is PremiseSource.LOG:
            self._add_premise(f"a {error.severity} {subject}", PremiseSource.LOG, error.line)
        else:
            self._add_premise(f"an uncorrectable {subject}", PremiseSource.LOG, error.line)
            self._add_premise(f"the error at {error.function} is {error.severity}", error.severity_basis, error.line)
        if not error.names:
            self._add_premise(f"the log does not name the error; using {names[0]}", PremiseSource.ASSUMED, error.line)
        inject = Inject(what=Injection.ERROR, target=error.function, names=names, severity=str(error.severity))
        return inject, f"{error.severity} {subject}"

    def _reset_injections(self, reset: LinkReset) -> Iterator[tuple[Inject | LinkReset, str]]:
        port = reset.function
        line = reset.line
        self._add_premise(f"a reset takes the link below {port} down", PremiseSource.INFERRED, line)
        self._add_premise("that reset is a bus reset by `holdfast reset`", PremiseSource.ASSUMED, line)
        if reset.stays_down:
            description = f"the link below {port} does not train again"
            self._add_premise(description, PremiseSource.INFERRED, line)
            yield Inject(what=Injection.STUCK_TRAINING, target=port), description
        yield reset, f"a bus reset at {port}"

    def _slot_injection(self, change: SlotChange) -> tuple[Inject, str]:
        description = f"{change.function}: {change.reason}"
        for_s = change.for_s and min(change.for_s, MAX_DURATION_S)  # a log may have any timestamps
        evidence = f"{description}; no error or reset explains the pciehp message"
        self._add_premise(evidence, PremiseSource.INFERRED, change.line)
        if change.injection is Injection.LINK_FLAP and for_s is None:
            for_s = DEFAULT_FLAP_S
            self._add_premise(f"the link is down for {for_s:g} s", PremiseSource.ASSUMED, change.line)
        return Inject(what=change.injection, target=change.function, for_s=for_s), description

    def _containment_injection(self, hardware_event: logged.ContainmentEvent) -> tuple[Inject, str]:
        port = hardware_event.function
        reason = hardware_event.reason or DpcReason.UNCORRECTABLE
        description = f"DPC triggered on {port}: {reason.name.lower()}"
        self._add_premise(description, PremiseSource.LOG, hardware_event.line)
        names: tuple[str, ...] = ()
        if reason is DpcReason.RP_PIO:
            status = find_event(self._view.events, logged.RootPortError, after=hardware_event.line, function=port)
            names = tuple(bit.name.lower() for bit in RpPio if status and status.status & bit and bit.name)
            if not names:
                names = (_ASSUMED_RP_PIO_ERROR,)
                self._add_premise(
                    f"the log does not name the failed request; using {_ASSUMED_RP_PIO_ERROR}",
                    PremiseSource.ASSUMED,
                    hardware_event.line,
                )
        header = find_event(self._view.events, logged.ContainmentHeader, function=port)
        inject = Inject(
            what=Injection.DPC,
            target=port,
            reason=reason.name.lower(),
            source=port.with_requester_id(hardware_event.source) if hardware_event.source else None,
            names=names,
            header=() if header is None else header.header[:4],
        )
        return inject, description

    # --- Links ---

    def _surprise_down_injection(self, port: Address, report: logged.LoggedReport) -> tuple[Inject, str]:
        """Inject the link loss behind a Surprise Down. The simulated port then reports the error by itself."""
        self.surprise_down_ports.add(port)
        logged_outcome = _find_logged_outcome(self._view, report)
        outcome = self._assumed_outcome if logged_outcome is None else _LINK_OUTCOME_BY_DECISION[logged_outcome.what]
        line, basis = (
            (report.line, PremiseSource.ASSUMED)
            if logged_outcome is None
            else (logged_outcome.line, PremiseSource.INFERRED)
        )
        doubt = "; the log does not say" if logged_outcome is None else ""
        self._add_premise(
            f"the link below {port} goes down, and the port reports Surprise Down", PremiseSource.LOG, report.line
        )
        if outcome is LinkOutcome.RETURNS:
            self._add_premise(f"the link below {port} comes back{doubt}", basis, line)
            return self._flap_injection(port, report.line)
        self._add_premise(f"the link below {port} stays down{doubt}", basis, line)
        if not self._topology.has_slot(port):
            return Inject(what=Injection.LINK_DOWN, target=port), f"the link below {port} goes down"
        description = (
            f"the card below {port} is removed: the log does not show the presence state, so PDS = 0 is assumed"
        )
        self._add_premise(description, PremiseSource.ASSUMED, line)
        return Inject(what=Injection.REMOVE, target=port), f"the card below {port} is pulled"

    def _flap_injection(self, port: Address, line: int) -> tuple[Inject, str]:
        description = f"the link is down for {DEFAULT_FLAP_S:g} s, or longer if the port holds it down"
        self._add_premise(description, PremiseSource.ASSUMED, line)
        return Inject(what=Injection.LINK_FLAP, target=port, for_s=DEFAULT_FLAP_S), f"the link below {port} goes down"

    def _unstable_link_injections(self, hardware_event: logged.LinkLost) -> Iterator[tuple[Inject, str]]:
        """If the link dropped again right after training, yield an injection that makes it do so from now on."""
        port = hardware_event.function
        later = find_event(self._view.events, logged.LinkLost, after=hardware_event.line, function=port)
        for up, down in logged.find_unstable_links(
            select_events(self._view.events, logged.HostLink, after=hardware_event.line)
        ):
            if later is None or down.line < later.line:
                drops_s = min(round(logged.seconds_between(up, down) or 0.0, 3), MAX_DURATION_S)
                description = f"the link below {port} drops {drops_s * 1000:.0f} ms after it trains"
                self._add_premise(f"{description}, every time from now on", PremiseSource.ASSUMED, down.line)
                yield (
                    Inject(what=Injection.UNSTABLE_LINK, target=port, for_s=drops_s, count=0),
                    f"from now on, {description}",
                )
            return

    def _stuck_training_injection(self, port: Address, line: int) -> tuple[Inject, str]:
        description = f"the link below {port} does not train again once it is down"
        self._add_premise(
            f"{port} did not respond after the reset, before any hotplug event: {description}",
            PremiseSource.INFERRED,
            line,
        )
        return Inject(what=Injection.STUCK_TRAINING, target=port), description

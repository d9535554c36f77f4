"""Evidence in what the kernel's recovery did and how it ended. Each function is a kind of `findings.toml`."""

import re
from collections.abc import Iterator
from typing import Final

from shared.diagnosis._failures import Evidence, Fit, LogView, evidence
from shared.kernel_log import Decided, Decision, logged, select
from shared.pcie.registers import DpcReason, RpPio

from ._errors import details

_REFUSES: Final = re.compile(r"fail|not ready|unable|can(?:no|')t|giving up|timed? ?out|not respond", re.IGNORECASE)
_RESET_S: Final = 10.0  # what follows a reset so soon is a consequence


def recovered(view: LogView) -> Iterator[Evidence]:
    """Find where every recovery worked."""
    ended = list(select(view.events, Decision, what=logged.ENDS))
    if ended and all(end.what is Decided.RECOVERED for end in ended):
        struck = [failure.struck for failure in view.failures]
        yield evidence(Fit.CERTAIN, *struck, *ended)


def recovery_failed(view: LogView) -> Iterator[Evidence]:
    """Find where a recovery failed, for whatever reason."""
    failed = list(select(view.events, Decision, what=Decided.FAILED))
    if failed:
        yield evidence(Fit.CERTAIN, *(failure.struck for failure in view.failures), *failed)


def not_taken_back(view: LogView) -> Iterator[Evidence]:
    """Find where a driver complained of its device after the kernel had reset that."""
    reset = next(select(view.events, Decision, what=Decided.SLOT_RESET), None)
    later = [] if reset is None else select(view.events, logged.Remark, after=reset.line, function=bool)
    said = [
        told for told in later if told.function not in view.tree.ports and _REFUSES.search(view.log.quote(told.line))
    ]
    yield evidence(Fit.CERTAIN, *said)


def port_contained(view: LogView) -> Iterator[Evidence]:
    """Find where DPC took a link down."""
    contained = list(select(view.events, logged.ContainmentEvent))
    yield evidence(Fit.CERTAIN, *contained, details=tuple(dict.fromkeys(map(_reason, contained))))


def _reason(event: logged.ContainmentEvent) -> str:
    why = "for a reserved reason" if event.reason is None else _REASONS[event.reason]
    sender = event.function.with_requester_id(event.source)
    return f"{event.function}: {why}" + (f", sent by {sender}" if event.source else "")


_REASONS: Final = {
    DpcReason.UNCORRECTABLE: "it saw an uncorrectable error itself",
    DpcReason.ERR_NONFATAL: "it received a non-fatal error message",
    DpcReason.ERR_FATAL: "it received a fatal error message",
    DpcReason.RP_PIO: "a request of the processor to a device below failed",
    DpcReason.SOFTWARE: "software asked for it",
}


def contained_error_unknown(view: LogView) -> Iterator[Evidence]:
    """Find where a message from below triggered DPC, and no report says which error it was."""
    for event in select(view.events, logged.ContainmentEvent, source=bool):
        sender = event.function.with_requester_id(event.source)
        if not any(select(view.events, logged.LoggedReport, function=sender)) and sender != event.function:
            yield evidence(Fit.CERTAIN, event)


def root_port_request_failed(view: LogView) -> Iterator[Evidence]:
    """Find where the processor asked a device for something, and the port took the link down for the answer."""
    contained = list(select(view.events, logged.ContainmentEvent, reason=DpcReason.RP_PIO))
    status = list(select(view.events, logged.RootPortError))
    named = {bit.kernel_name: None for event in status for bit in RpPio if bit & event.status & ~event.mask}
    yield evidence(Fit.CERTAIN, *contained, *status, details=tuple(named))


def slot_reset_missed_functions(view: LogView) -> Iterator[Evidence]:
    """Find a fatal error of a function with a device number above 0, right after its card was reset."""
    for reset in select(view.events, logged.Resetting):
        for report in select(view.events, logged.LoggedReport, after=reset.line):
            same_bus = (report.function.domain, report.function.bus) == (reset.function.domain, reset.function.bus)
            if same_bus and report.function.device and logged.within(reset, report, _RESET_S):
                yield evidence(Fit.LIKELY, reset, report, details=details([report]))

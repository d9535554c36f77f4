"""Run the diagnosis on the events of Holdfast's own services, and publish its findings as events.

Only the aer service imports this module, because it loads the whole diagnosis package.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable
from typing import Final

from holdfast.shared.diagnosis.live import DIAGNOSED_EVENT_TYPES, MAX_CPU_SHARE, LiveDiagnosis, to_kernel_messages
from holdfast.shared.pcie import Address, error_wording
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import ContainmentEntered, ErrorFatal, ErrorNonfatal, Event, RecoveryErrors

from . import timeouts
from ._nondeterminism import cpu_time_s
from ._traces import use_trace
from .service import ServiceContext

_SENDER_STATUS_WAIT_S: Final = 10.0  # for the recovery to read the error that a contained function has sent


class FindingPublisher:
    """Feeds log lines to the live diagnosis and publishes the resulting findings."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._diagnosis = LiveDiagnosis(kernel_drives_ports=False)
        self._timer: asyncio.TimerHandle | None = None
        self._trace_ids: dict[str, str | None] = {}  # of the last error at each port or function
        self._evaluation_delay_s = timeouts.DIAGNOSIS_DELAY_S

    def add_lines(self, lines: Iterable[str]) -> None:
        """Add kernel log lines, without their timestamps, and schedule an evaluation if any is relevant."""
        loop = asyncio.get_running_loop()
        relevant = [self._diagnosis.add_line(line, loop.time()) for line in lines]
        if any(relevant) and self._timer is None:
            self._timer = loop.call_later(self._evaluation_delay_s, self._evaluate)

    def note_trace(self, event: Event) -> None:
        """Note the trace of an event, so that the finding about it gets that too."""
        sender = event.data.get("function") or event.data.get("source")
        for address in (str(event.port), str(sender)):
            self._trace_ids[address] = event.trace_id

    def close(self) -> None:
        """Cancel the pending evaluation."""
        if self._timer is not None:
            self._timer.cancel()

    def _evaluate(self) -> None:
        self._timer = None
        started = cpu_time_s()
        for function, finding in self._diagnosis.new_findings():
            with use_trace(self._trace_ids.get(str(function))):
                self._context.events.publish(finding, function)
        self._evaluation_delay_s = max(timeouts.DIAGNOSIS_DELAY_S, (cpu_time_s() - started) / MAX_CPU_SHARE)


class _EventFeed:
    """Passes events to the diagnosis as kernel messages.

    If an error message triggered DPC, the error is in the sender's registers, which the recovery reads after the
    release. The containment waits for that, so that both are diagnosed together. So does the report of a sender that
    could not be read, which its status then replaces.
    """

    def __init__(self, publisher: FindingPublisher) -> None:
        self._publisher = publisher
        self._timer_by_sender: dict[Address, asyncio.TimerHandle] = {}  # until its status has been read
        self._waiting_event_by_sender: dict[Address, Event] = {}

    def add_event(self, event: Event) -> None:
        """Pass an event on, unless it is from the kernel log, which is diagnosed separately."""
        if event.service == "kernel":
            return
        self._publisher.note_trace(event)
        containment = event.read(ContainmentEntered)
        status = event.read(RecoveryErrors)
        error = event.read(ErrorFatal) or event.read(ErrorNonfatal)
        sender = None
        if containment:
            sender = containment.source
        elif error and not error.names:
            sender = error.function
        if sender is not None and sender != event.port:
            self._stop_waiting(sender)
            self._waiting_event_by_sender[sender] = event
            loop = asyncio.get_running_loop()
            self._timer_by_sender[sender] = loop.call_later(_SENDER_STATUS_WAIT_S, self._pass_waiting_event, sender)
        elif status is not None and event.port in self._timer_by_sender:
            waiting = self._waiting_event_by_sender.get(event.port)
            if waiting and status.reports and not waiting.read(ContainmentEntered):
                del self._waiting_event_by_sender[event.port]
            self._stop_waiting(event.port)
            lines = (line for report in status.reports for line in error_wording.format_error_report(report))
            self._publisher.add_lines(f"pci {event.port}: {line}" for line in lines)
        else:
            self._publisher.add_lines(to_kernel_messages(event))

    def close(self) -> None:
        """Cancel the timers."""
        for timer in self._timer_by_sender.values():
            timer.cancel()

    def _stop_waiting(self, sender: Address) -> None:
        if (timer := self._timer_by_sender.pop(sender, None)) is not None:
            timer.cancel()
        self._pass_waiting_event(sender)

    def _pass_waiting_event(self, sender: Address) -> None:
        if (event := self._waiting_event_by_sender.pop(sender, None)) is not None:
            self._publisher.add_lines(to_kernel_messages(event))


@contextlib.asynccontextmanager
async def diagnose_service_events(context: ServiceContext) -> AsyncIterator[None]:
    """Diagnose the events of Holdfast's own services while the block runs.

    The kernel service publishes the findings in the kernel log.
    """
    publisher = FindingPublisher(context)
    feed = _EventFeed(publisher)
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(publisher.close)
        stack.callback(feed.close)
        for event_type in (*(kind.event_type for kind in DIAGNOSED_EVENT_TYPES), RecoveryErrors.event_type):
            subscription = await context.bus.watch_events(subjects.event(context.host, "*", event_type), feed.add_event)
            stack.push_async_callback(subscription.close)
        yield

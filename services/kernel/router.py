"""Distribute the kernel's events as they are read. Only the rereading of state goes through a mailbox."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection
from datetime import datetime
from typing import Final

import msgspec

from holdfast.shared.health.device_state import starts_on_open
from holdfast.shared.health_rules.advice import advise
from holdfast.shared.health_rules.devices import DRIVER_FAILED_CHECK
from holdfast.shared.health_rules.findings import AuditFinding
from holdfast.shared.health_rules.observation import HostObservation
from holdfast.shared.linux import HostUnreadableError
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import (
    DeviceFault,
    DriverCall,
    DriverReply,
    DriverResult,
    DriverStates,
    DriverStep,
    Vote,
)
from holdfast.shared.runtime.service import ServiceContext

from .blocked_calls import BlockedCallWatch
from .card_watch import CardWatch
from .driver_resets import DriverResetReporter
from .errors import ErrorRateLimiter
from .event_data import make_error_event
from .events import KernelEvent, KernelEventType
from .firmware_watch import watch_firmware
from .host import KernelEventActor
from .interface import HostKernel
from .leases import KernelActivityLeases
from .link_monitor import LinkMonitor
from .reader import KernelReader
from .recovery_parser import KernelRecovery
from .recovery_publisher import RecoveryPublisher
from .recovery_store import RecoveryStore
from .slot_power import SlotSwitch
from .state_files import store_state

_SOURCE_NAME: Final = "the kernel log (/dev/kmsg)"
_ACTOR_LOG_EVENT_TYPES: Final = frozenset({
    KernelEventType.RESET_STARTED, KernelEventType.RESET_DONE, KernelEventType.BUTTON_PRESSED,
    KernelEventType.POWER_FAULT, KernelEventType.LINK_CHANGE_IGNORED, KernelEventType.SLOT_CHANGED,
})  # fmt: skip


class KernelEventRouter:
    """The parts of the service that consume the kernel's events. It is the reader's `KernelEventSink`."""

    def __init__(
        self, context: ServiceContext, kernel: HostKernel, links: LinkMonitor, on_log_line: Callable[[str], object]
    ) -> None:
        self._leases = KernelActivityLeases(context)
        self.traces: Final = self._leases.traces
        self._recoveries = recoveries = RecoveryStore(kernel)
        self.actor: Final = KernelEventActor(context, kernel, self._leases, recoveries)
        self.slot_switch: Final = SlotSwitch(self.actor, self._leases)
        self._reader = KernelReader(kernel, self, recoveries.next_sequence)
        self._publisher = RecoveryPublisher(context, kernel, self._leases, recoveries, self._reader.catch_up)
        recoveries.failures.on_proof = self._mark_for_check
        recoveries.on_change = self._on_recovery_changed
        self._errors = ErrorRateLimiter(lambda error, at: context.events.publish(error, error.function, at=at))
        self._blocked_calls = BlockedCallWatch(kernel)
        self._driver_resets = DriverResetReporter(context, kernel)
        self.cards: Final = CardWatch(context, kernel, recoveries, self._read_recovery_results)
        self._mode = context.settings.mode
        self._kernel = kernel
        self._links = links
        self._on_log_line = on_log_line
        self._reads_vmd = context.settings.mode is Mode.OBSERVE  # as the fabric does

    async def run(self) -> None:
        """Follow the kernel until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                for part in (self._reader, self._publisher, self._blocked_calls, self.actor, self.cards):
                    tasks.create_task(part.run())
                if self._mode is Mode.PROTECT:
                    tasks.create_task(watch_firmware(self._kernel, self._leases))
        finally:
            self._recoveries.close()
            self._errors.flush_and_close()
            await self._leases.close()

    async def refresh_driver_states(self) -> DriverStates:
        """Return the state of the drivers and of the cards at this moment."""
        await self.cards.refresh()
        states = self._add_faults(self.cards.faults)
        states = msgspec.structs.replace(
            states, earlier_faults=_to_faults(self.cards.earlier_faults), uptime_s=self._kernel.uptime_s()
        )
        with contextlib.suppress(HostUnreadableError):
            suspended = filter(self._kernel.is_suspended, self._kernel.list_functions())
            states = msgspec.structs.replace(states, suspended=tuple(suspended))
        return states

    def read_driver_states(self) -> DriverStates:
        """Return the state of the drivers, and that of the cards at their last reading, for the metrics."""
        return self._add_faults((*self.cards.faults, *self.cards.hidden_faults))

    def is_recovering(self, function: Address) -> bool:
        """Return whether the kernel has logged the start of a function's recovery, and no result yet."""
        return function in self._read_recovery_results().recovering

    def _add_faults(self, findings: Collection[AuditFinding]) -> DriverStates:
        states = self._read_recovery_results()
        dead = (Address.parse(item.function) for item in findings if item.check == DRIVER_FAILED_CHECK)
        return msgspec.structs.replace(
            states,
            failed=tuple(sorted({*states.failed, *dead})),
            faults=_to_faults(findings),
            lost_names=self.cards.lost_names,
        )

    def _read_recovery_results(self) -> DriverStates:
        """Return the state of the drivers, including all that the kernel has logged up to now."""
        obstacle = self._reader.catch_up()
        running = (recovery for recovery in self._recoveries.state.recoveries if recovery.is_running)
        states = self._recoveries.failures.read_states()
        return msgspec.structs.replace(
            states,
            recovering=tuple(sorted({function for recovery in running for function in recovery.functions})),
            unknown=tuple(entry for entry in states.unknown if not self._is_ignored(entry.function)),
            source=_SOURCE_NAME,
            source_error=obstacle,
            source_remedy=self._reader.log_remedy,
            blocked=self._blocked_calls.list_blocked(),
        )

    async def record_call(
        self, call: DriverCall, execute: Callable[[DriverCall], Awaitable[DriverReply]]
    ) -> DriverReply:
        """Execute a driver call, and record its result after the older results in the log."""
        failures = self._recoveries.failures
        function = call.function
        if call.step is DriverStep.RESET_PREPARE:  # no port shows the function reset that may follow
            await self.cards.wait_for_accesses()
        self._reader.catch_up()
        successes = failures.success_counts[function]
        binding = self._kernel.binding_id(function)
        self._blocked_calls.on_call_started()
        self.actor.on_driver_call(call)
        reply = await execute(call)
        self._reader.catch_up()
        failures.on_call_done(call, reply, was_recovered=failures.success_counts[function] != successes)
        is_rebound = self._kernel.binding_id(function) not in {0, binding}
        has_started = isinstance(reply, DriverResult) and (is_rebound or reply.vote is Vote.RECOVERED)
        self.cards.on_driver_changed()
        if has_started:
            self._mark_for_check(
                function, "rebound" if starts_on_open(self._kernel.driver_name(function)) else "restarted"
            )
        return reply

    def _mark_for_check(self, function: Address, mark: str) -> None:
        """Store a mark of `losses.PROOFS_BY_MARK`, with the position in the log."""
        store_state(self._kernel, f"{mark}-{function}.json", (self._kernel.boot_id, self._reader.last_record_time_s))

    def on_event(self, event: KernelEvent) -> None:
        """Handle an event from a uevent or a tracepoint."""
        if event.kind is KernelEventType.LINK_CHANGED:
            self._links.notify_link_changed()
        elif self._is_ignored(event.address):
            return
        elif event.kind is KernelEventType.ERROR_TRACED:
            self._errors.add_error(make_error_event(event), event.at)
        else:
            self._recoveries.failures.on_uevent(event)
            self.cards.on_driver_changed()
            self.actor.enqueue(event)

    def on_log_line(self, line: str, event: KernelEvent | None, at: datetime) -> None:
        """Handle a line that the kernel has logged at this time, and its event if it has one."""
        is_new = not self._recoveries.is_looking_back
        if is_new:
            self._on_log_line(line)
            self._driver_resets.on_log_line(line, at)
        if event is not None and not self._is_ignored(event.address):
            self._recoveries.on_logged_event(event)
            if is_new and event.kind in _ACTOR_LOG_EVENT_TYPES:
                self.actor.enqueue(event)

    def on_log_gap(self, suspects: Collection[Address] | None) -> None:
        """Handle lost records, which may also have been about a slot."""
        self._recoveries.on_log_gap(suspects)
        self.actor.enqueue(KernelEvent(kind=KernelEventType.EVENTS_LOST))

    def on_log_read(self, next_sequence: int | None, *, is_complete: bool) -> None:
        """Handle the end of a series of records."""
        self._recoveries.on_log_read(next_sequence, is_complete=is_complete)

    def _on_recovery_changed(self, recovery: KernelRecovery) -> None:
        self._publisher.on_change(recovery)
        self.actor.enqueue(
            KernelEvent(kind=KernelEventType.RECOVERY_NOTIFIED, address=recovery.port, text=recovery.text)
        )

    def _is_ignored(self, address: Address | None) -> bool:
        return address is not None and address.is_behind_vmd and not self._reads_vmd


def _to_faults(findings: Collection[AuditFinding]) -> tuple[DeviceFault, ...]:
    """Add advice for a plain NATS client. The command chooses the remedy with more knowledge."""
    findings = advise(findings, HostObservation())
    return tuple(
        DeviceFault(item.function, item.check, item.health, item.description, item.advice) for item in findings
    )

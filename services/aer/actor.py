"""AER actor for one root port or event collector. It does the I/O, and `policy` decides.

The order matters: an error is always published before its status is cleared. After every clear the subtree is scanned
again, because an error message that arrived between the read and the clear sets no new bit and so raises no interrupt.
"""

import asyncio
from collections.abc import Iterable
from typing import Final

import msgspec

from holdfast.shared.pcie import Address, Function, Topology
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.pcie.registers import RootErrorStatus
from holdfast.shared.protocol.events import ErrorIgnored, Event, SlotDeferred
from holdfast.shared.protocol.fabric import Operation
from holdfast.shared.runtime import use_trace
from holdfast.shared.runtime.ports import (
    FabricClient,
    PortActor,
    PortActorSupervisor,
    RefusedError,
    WakeReason,
    request_recovery,
)

from .correctable import CorrectableErrorTracker
from .policy import decide_root_status_clear, decide_uncorrectable, handle_recovery_reply, make_recovery_request
from .reports import PortEvent, firmware_owned_event, format_kernel_log_lines, is_uncorrectable
from .scan import ErrorScan, RootErrorLatch, decode_root_errors, decode_scan, root_error_reads, scan_reads
from .sources import ErrorGroup
from .state import AerState

MAX_SCANS_PER_RECONCILE: Final = 8  # so that an error flood cannot starve the mailbox


class RootPortActor(PortActor):
    """Actor that handles the errors reported to one root port, one scan at a time."""

    def __init__(self, port: Address, supervisor: PortActorSupervisor, fabric: FabricClient) -> None:
        super().__init__(f"aer {port}", port, supervisor)
        self._fabric = fabric
        self._state = AerState()
        self._correctable_errors = CorrectableErrorTracker()
        self._last_firmware_status = RootErrorStatus(0)
        self._trace_ids: dict[Address, str] = {}  # of the uncorrectable errors whose status is not cleared yet, by port

    def on_event(self, event: Event, wake_reason: WakeReason) -> None:
        """Schedule a reconcile, unless hotplug deferred a slot change for a reason other than a fatal error."""
        deferred = event.read(SlotDeferred)
        if deferred is None or deferred.fatal_error_pending:
            super().on_event(event, wake_reason)

    async def reconcile(self, wake_reasons: frozenset[WakeReason]) -> None:
        """Scan the subtree and handle its errors until none remain, at most `MAX_SCANS_PER_RECONCILE` times."""
        topology = self.supervisor.topology
        root = topology.find(self.port)
        if root is None:
            return
        if topology.firmware_first:
            await self._report_firmware_owned(root, wake_reasons)
            return
        self._publish_suppressed(topology)
        if WakeReason.START in wake_reasons:
            self._state = msgspec.structs.replace(self._state, responding=None)
        if wake_reasons == {WakeReason.INTERRUPT}:
            latch = await self._read_root_status(root)
            if latch is None or not latch.status:
                return
        for _ in range(MAX_SCANS_PER_RECONCILE):
            if not await self._scan_and_handle_errors_once(topology, root):
                return
        self.schedule_reconcile(0.0)

    async def _scan_and_handle_errors_once(self, topology: Topology, root: Function) -> bool:
        """Scan once and handle the errors. Return True if status was cleared, so another scan is needed."""
        values, lease_list = await self._fabric.read_port_state(self.port, scan_reads(topology, root))
        scan = decode_scan(topology, root, values, lease_list)
        if scan is None:
            return False  # a failed read is not evidence of an error (P9)
        previous_state = self._state
        resolved = await self._handle_uncorrectable(scan)
        check_all = previous_state.responding is None or Severity.CORRECTABLE in previous_state.acknowledged
        correctable_clears = self._handle_correctable(scan) if check_all or scan.latch.correctable_bits else ()
        decision = decide_root_status_clear(self._state, scan, correctable_clears, resolved=resolved)
        self._publish_events(decision.events)
        if decision.status_clear_writes:
            await self._fabric.clear_error_status(decision.status_clear_writes, trace_id=self._last_trace_id)
        if resolved and not decision.state.stale_bits:
            self._trace_ids.clear()
        self._state = decision.state
        if not resolved:
            self.schedule_retry()
        return resolved and bool(decision.status_clear_writes)

    async def _handle_uncorrectable(self, scan: ErrorScan) -> bool:
        """Request a recovery for each error group that needs one. Return False if one must be retried."""
        now = asyncio.get_running_loop().time()
        decision = decide_uncorrectable(self._state, scan, now, self.context.settings.removal_grace_s)
        self._publish_events(decision.events)
        self._state = decision.state
        await self._clear_stale_status(decision.status_clear_writes)
        resolved = not decision.needs_retry
        for group in decision.groups_to_recover:
            resolved &= await self._request_recovery(scan, group)
        return resolved

    def _handle_correctable(self, scan: ErrorScan) -> tuple[Operation, ...]:
        """Count and publish correctable errors, and return the writes that clear them."""
        events, writes = self._correctable_errors.count_scan_errors(scan, asyncio.get_running_loop().time())
        self._publish_events(events)
        self._publish_suppressed(scan.topology)
        return writes

    async def _request_recovery(self, scan: ErrorScan, group: ErrorGroup) -> bool:
        """Request a recovery. Return False if the request must be repeated."""
        request = make_recovery_request(group, scan)
        text = format_kernel_log_lines(group, scan)
        reply = await request_recovery(self.context, request, self._trace_ids.get(group.port), text)
        if reply is None:
            return False
        decision = handle_recovery_reply(self._state, scan, group, reply)
        self._publish_events(decision.events)
        self._state = decision.state
        return True

    async def _clear_stale_status(self, writes: tuple[Operation, ...]) -> None:
        """Clear stale error status.

        The fabric refuses if an error message has arrived in the meantime; the next scan then evaluates the status
        together with that message.
        """
        if not writes:
            return
        try:
            await self._fabric.clear_error_status(writes, stale=True, trace_id=self._last_trace_id)
        except RefusedError as refused:
            self.context.log.info("stale status not cleared", port=str(self.port), why=str(refused))

    def _publish_suppressed(self, topology: Topology) -> None:
        """Publish the rate-limited correctable errors that are now due, and schedule the remaining ones."""
        now = asyncio.get_running_loop().time()
        self._publish_events(self._correctable_errors.flush_suppressed(topology, now))
        due = self._correctable_errors.next_due_time()
        if due is not None:
            self.schedule_reconcile(max(0.0, due - now))

    async def _report_firmware_owned(self, root: Function, wake_reasons: frozenset[WakeReason]) -> None:
        """Publish that an AER interrupt was left to the firmware, once per value of Root Error Status.

        On a firmware-first host the port is read only after an interrupt.
        """
        if WakeReason.INTERRUPT not in wake_reasons:
            return
        latch = await self._read_root_status(root)
        if latch is None or latch.status == self._last_firmware_status:
            return
        self._last_firmware_status = latch.status
        if latch.status:
            self._publish_events((firmware_owned_event(self.port, latch),))

    async def _read_root_status(self, root: Function) -> RootErrorLatch | None:
        return decode_root_errors(await self._fabric.read(root_error_reads(root)))

    def _publish_events(self, reports: Iterable[PortEvent]) -> None:
        traces = self.context.traces
        for report in reports:
            data = report.event
            trace_id = None
            if is_uncorrectable(data):
                trace_id = self._trace_ids[report.port] = traces.of_port(report.port).of_error
            if isinstance(data, ErrorIgnored) and trace_id and traces.of_lease(report.lease) not in {None, trace_id}:
                data = msgspec.structs.replace(data, handled=(trace_id,))
            with use_trace(trace_id):
                self.context.events.publish(data, report.port, lease=report.lease, cause=report.cause)

    @property
    def _last_trace_id(self) -> str | None:
        return next(reversed(self._trace_ids.values()), None)

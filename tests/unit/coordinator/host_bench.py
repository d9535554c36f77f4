"""A test bench with a complete session registry around one lease, for starts, breaks and takeovers."""

import asyncio
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import msgspec

from holdfast.services.coordinator.commands import break_lease
from holdfast.services.coordinator.sessions.hold import HoldSession
from holdfast.services.coordinator.sessions.journal import new_journal_record
from holdfast.services.coordinator.sessions.registry import SessionTable
from holdfast.services.coordinator.sessions.reset import ResetSession
from holdfast.services.coordinator.sessions.start import take_over_lease as resume_lease
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Message, Refused, encode
from holdfast.shared.protocol.fabric import LeaseList, PendingCallbacks, Priority, RetiredLease
from holdfast.shared.protocol.records import RecoveryRecord, SessionDetails, Step
from holdfast.shared.protocol.requests import Accepted, BreakLease, Cause, ResetMethod, Vote
from holdfast.shared.runtime import KvRecordEntry
from holdfast.shared.runtime.ports import LeaseHandle
from tests.unit.fabric.fake_hardware import CARD, NESTED
from tests.unit.recovery.scripted_hardware import BRIDGE_CONTROL, SBR

from .session_bench import SessionBench


class HostBench(SessionBench):
    """A session bench with a session registry. Its fake fabric lists the one lease and allows a takeover."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.ownership = SimpleNamespace(is_held=True, nonce="t")
        self.lease_is_listed = True
        self.takeover_count = 0
        self.retired: tuple[RetiredLease, ...] = ()
        self.edr: tuple[Address, ...] = ()
        self.journal_entries: tuple[KvRecordEntry, ...] = ()  # the journals of all ports
        self.sessions = SessionTable(self, self, self.bench.topology)  # type: ignore[arg-type]

    async def list_leases(self, port: Address | None = None) -> LeaseList:
        lease_list = await super().list_leases(port)
        return LeaseList(
            leases=lease_list.leases if self.lease_is_listed else (),
            retired=self.retired,
            open_edr_ports=self.edr,
            pending_callbacks=self.lease.pending_callbacks or PendingCallbacks(),
        )

    async def take_over(self, lease_id: str) -> LeaseHandle:
        assert lease_id == self.lease.id
        self.takeover_count += 1
        self.transcript.append("adopt")
        self.lease = msgspec.structs.replace(self.lease, token=self.lease.token + 1)
        return LeaseHandle(self.lease)

    async def get(self, _key: str) -> KvRecordEntry | None:
        if not self.records:
            return None
        return KvRecordEntry("recovery", encode(self.records[-1]), 1)

    async def keys(self, _prefix: str) -> tuple[KvRecordEntry, ...]:
        return self.journal_entries

    def decode_and_replay(self, entries: Iterable[KvRecordEntry], kind: type[Message]) -> tuple[Message, ...]:
        return tuple(record for entry in entries if (record := entry.decode_as(kind)) is not None)

    async def request_break(self) -> Accepted | Refused:
        reply = await break_lease(self.sessions, self.lease.port, BreakLease(lease=self.lease.id, requested_by="ann"))
        assert isinstance(reply, Accepted | Refused)
        return reply

    async def wait_for_sessions(self) -> None:
        """Wait until all running sessions have ended."""
        for _, task in tuple(self.sessions._session_and_task_by_lease.values()):
            await asyncio.wait({task})

    def events_of(self, event_type: str) -> list[dict[str, Any]]:
        return [data for name, data in self.published if name == event_type]


async def take_over_and_finish(rig: HostBench) -> None:
    """Take over the lease as the lease scan does after a heartbeat timeout, and wait for the session."""
    await resume_lease(rig.sessions, rig.lease)
    await rig.wait_for_sessions()


def set_pending_callbacks(rig: HostBench, **drivers: tuple[Address, ...]) -> None:
    """Give the lease pending driver callbacks, as after a holder died or was preempted."""
    rig.lease = msgspec.structs.replace(rig.lease, pending_callbacks=PendingCallbacks(**drivers))


def hold_session(rig: HostBench) -> HoldSession:
    return HoldSession(rig.sessions, LeaseHandle(rig.lease), new_journal_record(rig.lease))


def reset_session(rig: HostBench, *, inside: str | None = None, method: ResetMethod = ResetMethod.BUS) -> ResetSession:
    """Create a reset of CARD (a bus reset affects NESTED too), under the lease or `inside` a hold."""
    details = SessionDetails(function=CARD, method=method, enclosing_lease=inside)
    record, hold = (
        new_journal_record(rig.lease, priority=Priority.USER, cause=Cause.USER_RESET, details=details),
        rig.sessions.find_session(inside),
    )
    if inside is not None:
        record = msgspec.structs.replace(record, lease="u-inside")
    return ResetSession(rig.sessions, LeaseHandle(rig.lease) if hold is None else hold.handle, record)


def wrote_bus_reset(rig: HostBench) -> bool:
    return any(line.endswith(f"{BRIDGE_CONTROL:#x} {SBR:#x}") for line in rig.transcript)


def real_host_bench() -> HostBench:
    rig = HostBench()
    rig.bench.topology = msgspec.structs.replace(rig.bench.topology, owned_ports=())
    rig.sessions.topology = rig.bench.topology
    return rig


def unfinished_record(rig: HostBench) -> RecoveryRecord:
    """Return the journal of a recovery that unbound a driver before the fabric closed its lease."""
    votes: dict[str, dict[Address, Vote]] = {
        "error_detected": {CARD: Vote.NO_HANDLER, NESTED: Vote.NEED_RESET},
        "unbind": {CARD: Vote.NONE},
    }
    record = msgspec.structs.replace(new_journal_record(rig.lease), lease="r-0", step=Step.RELEASE, votes_by_step=votes)
    rig.records = [record]
    rig.journal_entries = (KvRecordEntry("recovery", encode(record), 1),)
    return record

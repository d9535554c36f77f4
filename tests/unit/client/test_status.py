"""Test `status` on a host that changes while it is being read."""

from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import _observation, _status
from holdfast.shared.health_rules.evaluate import Evaluation
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.requests import SlotReport, SlotReports, SlotState


@pytest.mark.parametrize(("code", "attempts"), [(ExitCode.ABSENT, 2), (ExitCode.UNREACHABLE, 1)])
async def test_card_removed_during_status_causes_a_retry(
    monkeypatch: pytest.MonkeyPatch, code: ExitCode, attempts: int
) -> None:
    calls: list[Any] = []

    reading = SimpleNamespace(evaluation=Evaluation())

    async def read_once(session: Any, *_: Any) -> Any:
        calls.append(session)
        if len(calls) == 1:
            raise Failure(code, "read: no function at 0000:01:00.0")
        return reading

    monkeypatch.setattr(_observation, "_read_once", read_once)
    session: Any = object()
    if attempts == 1:
        with pytest.raises(Failure):
            await _observation._read_with_retry(session, _observation.RegisterScope.ALL, None)
    else:
        assert await _observation._read_with_retry(session, _observation.RegisterScope.ALL, None) is reading
    assert len(calls) == attempts


SLOTS = [Address.parse(f"0000:00:0{number}.0") for number in range(1, 4)]


class SlotReportSession:
    """A session whose hotplug service reports `at_once` slots in one reply, and any single slot on request."""

    def __init__(self, at_once: int | None) -> None:
        self.at_once = at_once
        self.requested: list[Address | str] = []

    async def call(self, _name: str, *_: Any, port: Address | str) -> SlotReports | SlotReport:
        self.requested.append(port)
        reports = [SlotReport(port=address, slot_number=1, state=SlotState.ON) for address in SLOTS]
        if isinstance(port, Address):
            return reports[SLOTS.index(port)]
        if self.at_once is None:  # like an earlier release
            raise Failure(ExitCode.ABSENT, "all is no hotplug slot")
        return SlotReports(slots=tuple(reports[: self.at_once]))


@pytest.mark.parametrize(("at_once", "questions"), [(3, 1), (1, 3), (None, 4)])
async def test_only_slots_missing_from_the_bulk_reply_are_requested_singly(at_once: int | None, questions: int) -> None:
    session: Any = SlotReportSession(at_once)
    ports: Any = [Port(address) for address in SLOTS]
    assert [*await _status._query_slots(session, ports)] == SLOTS
    assert len(session.requested) == questions


class Port(NamedTuple):
    address: Address

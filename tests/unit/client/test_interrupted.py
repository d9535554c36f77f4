"""An interrupted hold releases the lease that it was granted, even if the reply had not arrived yet."""

import asyncio
from typing import Any, cast

import pytest

from holdfast.shared.client import HoldClient, RecoveryEventBuffer, Session
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import LeaseRef, Message, Reason, make_refusal
from holdfast.shared.protocol.fabric import LeaseList, LeaseResult, RetiredLease
from holdfast.shared.protocol.requests import Accepted, Hold, ReleaseHold
from holdfast.shared.runtime import Bus, BusUnreachable
from holdfast.shared.settings.target import BusTarget

pytestmark = pytest.mark.virtual_time
PORT = Address.parse("0000:00:01.0")
GRANTED = LeaseRef(id="x-1", port=str(PORT), priority="hold", cause="hold", holder="ann")


class SlowHost:
    """A host that grants a lease at once and replies a second later."""

    def __init__(self, *, refuses: bool = False) -> None:
        self._refuses = refuses
        self.open = set[LeaseRef]()
        self.requested = asyncio.Event()

    async def request(self, _subject: str, message: Message, *_: Any, **_kwargs: Any) -> Message:
        if isinstance(message, Hold) and self._refuses:
            await asyncio.sleep(1)
            return make_refusal(Reason.LEASE_CONFLICT, "it is held by another")
        if isinstance(message, Hold):
            self.open.add(GRANTED)
            self.requested.set()
            await asyncio.sleep(1)
            return Accepted(lease=GRANTED.id)
        if isinstance(message, ReleaseHold):
            self.open.remove(GRANTED)
            return Accepted(lease=GRANTED.id)
        return LeaseList(leases=(), retired=(RetiredLease(lease=GRANTED, result=LeaseResult(verdicts={})),))

    async def get(self, _key: str) -> None:
        return None


def make_hold_client(host: SlowHost) -> HoldClient:
    session = Session(cast("Bus", host), BusTarget("nats://nowhere", "lab", timeout_s=2.0))
    return HoldClient(session, RecoveryEventBuffer(session))


@pytest.mark.parametrize("pauses_s", [(0.0,), (0.5,), (0.2, 0.2, 0.2)])
async def test_lease_granted_during_an_interruption_is_released(pauses_s: tuple[float, ...]) -> None:
    host = SlowHost()
    acquire_task = asyncio.create_task(make_hold_client(host).acquire([PORT]))
    await host.requested.wait()
    for pause_s in pauses_s:
        await asyncio.sleep(pause_s)
        acquire_task.cancel()
    await asyncio.wait((acquire_task,))
    assert acquire_task.cancelled()
    assert not host.open


@pytest.mark.parametrize("refuses", [False, True])
async def test_timeout_around_a_hold_raises_only_timeout_error(refuses: bool) -> None:
    host = SlowHost(refuses=refuses)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.5):
            await make_hold_client(host).acquire([PORT])
    await asyncio.sleep(1)  # no leftover task may cancel this
    assert not host.open


@pytest.mark.parametrize(("error", "is_expected"), [(BusUnreachable("NATS is gone"), True), (TypeError(), False)])
async def test_an_interrupted_request_that_fails_is_reported(monkeypatch, error, is_expected):
    async def request(*_args, **_kwargs):
        await asyncio.sleep(1)
        raise error

    host, warnings, crashes = SlowHost(), [], []
    monkeypatch.setattr(host, "request", request)
    monkeypatch.setattr(asyncio.get_running_loop(), "call_exception_handler", crashes.append)
    session = Session(host, BusTarget("nats://nowhere", "lab", timeout_s=2.0), on_warning=warnings.append)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.5):
            await HoldClient(session, RecoveryEventBuffer(session)).acquire([PORT])
    assert (len(warnings), len(crashes)) == (is_expected, not is_expected)

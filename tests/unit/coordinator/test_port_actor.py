import asyncio
from types import SimpleNamespace

import pytest

from holdfast.services.coordinator.decisions.joining import QueuedRecovery
from holdfast.services.coordinator.port_actor import QUEUED_RECOVERY_RETRY_S, RecoveryActor
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.requests import Cause

pytestmark = pytest.mark.virtual_time


async def test_repeated_retry_requests_share_one_timer() -> None:
    port = Address.parse("00:01.0")
    sessions = SimpleNamespace(context=SimpleNamespace(traces=None), fabric=None, find_recovery=lambda _: None)
    actor = RecoveryActor(port, sessions)  # type: ignore[arg-type]
    actor._pending = QueuedRecovery("r-1", Cause.DPC)
    for _ in range(5):
        actor._schedule_retry()
    await asyncio.sleep(1.5 * QUEUED_RECOVERY_RETRY_S)
    assert actor.statistics().mailbox_depth == 1


async def test_p9_request_flood_does_not_postpone_queued_recovery() -> None:
    sessions = SimpleNamespace(context=SimpleNamespace(traces=None), fabric=None, find_recovery=lambda _: None)
    actor = RecoveryActor(Address.parse("00:01.0"), sessions)  # type: ignore[arg-type]
    actor._pending = QueuedRecovery("r-1", Cause.DPC)
    for _ in range(5):
        actor._schedule_retry()
        await asyncio.sleep(QUEUED_RECOVERY_RETRY_S / 2)
    assert actor.statistics().mailbox_depth == 2

import asyncio
from typing import Any, cast

import pytest

from holdfast.shared.client import RecoveryEventBuffer
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import RecoveryClosed
from holdfast.shared.runtime.service import EventPublisher

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize(("ended", "wakes"), [("ours", True), ("another", False)])
async def test_waiter_is_woken_once_and_only_by_its_own_lease(ended: str, wakes: bool) -> None:
    watcher, loop = RecoveryEventBuffer(cast("Any", None)), asyncio.get_running_loop()
    publisher = EventPublisher(cast("Any", asyncio.current_task()), "coordinator", "lab")
    watcher._on_event(publisher.prepare_event(RecoveryClosed(verdicts={}), Address.parse("00:01.0"), lease=ended))
    start = loop.time()
    await watcher.wait_for_close("ours")
    assert (loop.time() == start) is wakes
    await watcher.wait_for_close("ours")
    assert loop.time() > start

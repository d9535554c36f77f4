"""Open the state directory of an earlier release with the real processes of this one."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Final

import pytest
import pytest_asyncio

from holdfast.shared.examples import DATA_DIRECTORY as TOPOLOGIES
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import EVENT_DATA_CLASSES, Event, EventType
from holdfast.shared.protocol.requests import ChannelState
from tests.integration.bench import Bench, make_bench
from tests.integration.cli import Cli

from . import STATES, unpack

pytestmark = pytest.mark.asyncio(loop_scope="module")

OFF: Final = Address.parse("0000:02:00.0")  # the slot that was powered off, and its card
CARD: Final = "0000:03:00.0"
QUARANTINED: Final = Address.parse("0000:00:03.0")
OPEN_LEASES: Final = {"0000:00:02.0": "dpc", "0000:02:01.0": "hold", "0000:02:02.0": "user_reset"}


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=STATES)
async def opened(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Bench]:
    directory = tmp_path_factory.mktemp("opened")
    unpack(request.param, directory / "state")
    async with make_bench((TOPOLOGIES / "lab.toml").read_text(), directory) as bench:
        yield bench


@pytest.mark.parametrize("port", OPEN_LEASES)
async def test_p2_open_leases_are_finished(opened: Bench, port: str) -> None:
    lease_opened = next(
        event for event in opened.events(EventType.LEASE_OPENED, port) if event.cause == OPEN_LEASES[port]
    )
    record = await opened.wait_closed(port, lease_opened.lease)
    assert set(record.verdicts.values()) == {"kept"}
    closed = await opened.wait_event(EventType.LEASE_CLOSED, port, lease=lease_opened.lease)
    assert {outcome for (outcome,) in closed.data["outcomes"].values()} == {"recovered"}


async def test_powered_off_slot_stays_off(opened: Bench) -> None:
    async def is_off() -> bool | None:
        return OFF in (await opened.leases()).switched_off or None

    await opened.eventually(is_off, "the fabric keeps that the slot is off")
    card = (await opened.registry())[CARD]
    assert (card.present, card.channel, card.generation) == (False, ChannelState.PERM_FAILURE, 1)
    assert not card.switched_off


async def test_quarantine_is_kept_and_can_be_released(opened: Bench) -> None:
    assert [item.port for item in (await opened.leases()).quarantines] == [QUARANTINED]
    code, _, err = await Cli(opened).run("quarantine", "release", str(QUARANTINED), "--yes")
    assert code == 0, err
    assert not (await opened.leases()).quarantines


async def test_history_is_readable(opened: Bench) -> None:
    """The release's events have the current types and fields."""
    assert not [event for event in opened.events() if event.read(EVENT_DATA_CLASSES[event.what]) is None]
    entered = opened.events(EventType.QUARANTINE_ENTERED)[0]
    for command in ("logs", "timeline"):
        code, out, err = await Cli(opened).run(command, str(entered.lease))
        assert (code, "quarantine" in out) == (0, True), err
    code, out, err = await Cli(opened).run("history", "--json")
    assert (code, str(entered.lease) in out) == (0, True), err


async def test_old_stream_accepts_event_types_that_were_added_later(opened: Bench) -> None:
    kind = EventType.FINDING_MADE
    event = Event(what=kind, host=opened.host, port=OFF, service="test", seq=1, at=datetime.now(UTC))
    bus = await opened.connect("aer")
    bus.publish_event(event)
    assert await opened.wait_event(kind, OFF) == event
    await bus.close()

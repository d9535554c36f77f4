"""`history`, `logs`, `timeline` and `status` say what has happened."""

import asyncio
import signal

import pytest

from holdfast.services.laboratory.simulation.invariants.views import check_history_rows, check_lease_views
from holdfast.shared.history import lease_log, operations
from holdfast.shared.pcie.registers import SLOT_CONTROL, SlotControl
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode
from tests.simulated import simulated
from tests.simulation.escalation.rig import CARD, NEIGHBOUR, start_rig

pytestmark = simulated()


async def run(rig, *arguments):
    _, output, errors = await rig.stack.run_cli(*arguments)
    return " ".join((output + errors).split())


async def list_violations(rig, request_count=0):
    session = rig.connect()
    history = sorted([event async for event in session.read_events()], key=lambda event: event.at)
    return [*check_history_rows(history, request_count), *await check_lease_views(session, history)]


@pytest.mark.parametrize("seat", ["in_band", "switch"])
async def test_successor_shows_the_mask_of_the_reset_that_it_shows(seat, monkeypatch):
    async with start_rig(seat, Mode.OWN) as rig:
        rig.inject("driver", driver={"delay_s": 8})
        rig.inject("dpc", rig.root_port, reason="uncorrectable")
        await asyncio.sleep(11)
        rig.host.processes["coordinator"].send_signal(signal.SIGKILL)
        await asyncio.sleep(30)
        rig.inject("driver", driver={"delay_s": 0})
        rig.host.launch_service("coordinator")
        await asyncio.sleep(20)
        log = await run(rig, "logs")
        assert "to continue lease" in log
        assert log.index("hotplug interrupts masked") < log.index("DPC trigger cleared") or seat == "switch"
        assert not await list_violations(rig)
        if seat == "in_band":
            monkeypatch.setattr(lease_log, "INHERITED_EVENT_TYPES", {EventType.CONTAINMENT_RELEASED})
            assert any("without the mask" in violation.text for violation in await list_violations(rig))


async def test_row_names_the_drive_that_was_pulled_and_not_its_switch(monkeypatch):
    async with start_rig("switch", Mode.OWN) as rig:
        rig.inject("driver", driver={"delay_s": 2})
        rig.inject("error", "0000:01:00.0", names=["MalfTLP"])
        await asyncio.sleep(0.5)
        rig.inject("remove", "0000:02:01.0")
        await asyncio.sleep(30)
        assert f"{rig.root_port} {NEIGHBOUR} DPC recovery" in await run(rig, "history", "--failed")
        assert not await list_violations(rig)
        monkeypatch.setattr(operations, "find_worst_verdict", lambda _: None)
        assert await list_violations(rig)


async def test_slots_of_a_switch_are_shown_as_masked_before_they_are_unmasked():
    async with start_rig("switch", Mode.OWN) as rig:
        rig.inject("dpc", rig.root_port, reason="uncorrectable")
        await asyncio.sleep(10)
        log = await run(rig, "logs")
        assert log.index(f"hotplug interrupts masked on {rig.seat.port}") < log.index("hotplug interrupts unmasked")


async def test_power_off_that_is_repeated_names_no_client():
    async with start_rig("power", Mode.OWN) as rig:
        await run(rig, "power", "off", CARD, "--yes")
        await asyncio.sleep(5)
        slot = rig.port.function
        slot.write_as_software(SLOT_CONTROL, slot.get_register(SLOT_CONTROL) & ~SlotControl.POWER_OFF)
        await asyncio.sleep(90)
        assert "carried out again" in await run(rig, "history")
        assert not await list_violations(rig, request_count=1)


async def test_reset_of_a_slot_that_is_off_keeps_no_device():
    async with start_rig("in_band", Mode.OWN) as rig:
        await run(rig, "power", "off", CARD, "--yes")
        assert "still removed" in await run(rig, "reset", "slot:3", "--yes")
        history = await run(rig, "history")
        assert "card responded in a slot that is off" in history
        assert "device kept" not in history


async def test_status_and_log_agree_on_a_card_that_is_pulled_during_its_recovery():
    async with start_rig("in_band", Mode.OWN) as rig:
        rig.inject("driver", driver={"delay_s": 2})
        rig.inject("dpc", rig.seat.port, reason="uncorrectable")
        await asyncio.sleep(1)
        rig.inject("remove", rig.seat.port)
        await asyncio.sleep(30)
        for command in ("logs", "status"):
            assert "no card is detected" in await run(rig, command)


@pytest.mark.parametrize("command", ["logs", "timeline"])
async def test_lease_whose_first_events_have_expired_says_so(command):
    async with start_rig("in_band", Mode.OWN) as rig:
        rig.inject("dpc", rig.seat.port, reason="uncorrectable")
        await asyncio.sleep(10)
        assert "no longer in the audit log" not in await run(rig, command)
        history = [event async for event in rig.connect().read_events()]
        release = next(event for event in history if event.what is EventType.CONTAINMENT_RELEASED)
        del rig.stack.server.events[: history.index(release)]
        output = await run(rig, command, release.lease)
        assert "no longer in the audit log" in output
        assert "interrupts masked" not in output

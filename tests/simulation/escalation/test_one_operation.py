"""An escalation excludes other escalations, and its conclusion is recorded."""

import asyncio
import json

import pytest

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.history.lease_summaries import RecentActivity
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import Accepted, ClaimCard, Reset, ResetStep
from tests.simulated import simulated
from tests.simulation.escalation.rig import CARD, MODES, SETTLE_S, start_rig

pytestmark = simulated()


async def claim(rig):
    await rig.connect().call("claim_card", ClaimCard(card=Address.parse(rig.seat.port), escalation="other"), Accepted)


async def list_escalation_rows(rig):
    activity = RecentActivity()
    async for event in rig.connect().read_events():
        activity.add_event(event)
    rows = activity.build_event_rows().values()
    return [row.severity for row in rows if row.lease and activity.summaries[row.lease].cause == "user_reset"]


@pytest.mark.parametrize("mode", MODES)
async def test_second_escalation_is_refused_or_waits_and_then_resets_nothing(mode):
    async with start_rig("power", mode) as rig:
        await rig.hang("driver", "slot_power")
        first = asyncio.create_task(rig.connect().reset(CARD, escalate=True))
        await asyncio.sleep(1)
        patient = asyncio.create_task(rig.connect().reset(CARD, escalate=True, wait_s=300))
        with pytest.raises(Failure, match="busy with an escalation by") as refusal:
            await rig.connect().reset(CARD, escalate=True)
        assert (refusal.value.code, (await first).exit_code) == (ExitCode.HELD, 0)
        assert ((await patient).steps, (await patient).verdicts) == ((), {CARD: "rebound"})
        assert len(rows := await list_escalation_rows(rig)) == 1
        assert rows != ["error"]


async def test_claim_of_a_dead_client_blocks_no_escalation():
    async with start_rig("power", Mode.GUARD) as rig:
        await rig.hang("driver", "bus_reset")
        await claim(rig)
        assert (await rig.connect().reset(CARD, escalate=True)).exit_code == 0


async def test_step_of_a_client_without_the_claim_is_refused():
    async with start_rig("power", Mode.GUARD) as rig:
        await claim(rig)
        step = Reset(function=Address.parse(CARD), step=ResetStep.BUS_RESET, escalation="of release 0.6.0")
        with pytest.raises(Failure, match="busy with an escalation by"):
            await rig.connect().call("reset", step, Accepted)


@pytest.mark.parametrize("mode", MODES)
async def test_failed_escalation_is_not_credited_with_a_swap_and_says_nothing_about_the_next_card(mode):
    async with start_rig("pins", mode) as rig:

        async def read_action():
            return json.loads((await rig.stack.run_cli("status", "--json"))[1])["problems"][0]["remedy"]["action"]

        await rig.hang("link_down", "never")
        code, report, _ = await rig.stack.run_cli("reset", CARD, "--escalate", "--yes")
        assert (code, "reseat the card in slot 3" in report, await read_action()) == (ExitCode.FAILED, True, "reseat")
        for action in ("remove", "insert"):
            rig.inject(action, target=rig.seat.port)
            await asyncio.sleep(SETTLE_S)
        assert "escalation failed" in (await rig.stack.run_cli("history", "--failed"))[1]
        assert await list_escalation_rows(rig) == ["error"]
        await rig.hang("driver", "bus_reset")
        assert await read_action() == "escalate"


@pytest.mark.parametrize("mode", MODES)
async def test_slot_that_is_meant_to_be_unused_raises_no_alarm_after_power_off(mode):
    async with start_rig("pins", mode) as rig:
        rig.inject("remove", target=rig.seat.port)
        await asyncio.sleep(SETTLE_S)
        assert f"`holdfast power off {rig.seat.port}`" in (await rig.stack.run_cli("status", "--json"))[1]
        assert (await rig.stack.run_cli("power", "off", rig.seat.port, "--yes"))[0] == 0
        assert not await rig.list_problems()


@pytest.mark.parametrize("mode", MODES)
async def test_device_below_a_hung_switch_leads_to_the_switch_whose_bus_can_be_reset(mode):
    async with start_rig("switch", mode) as rig:
        rig.inject("hang", target="0000:01:00.0", reason="all_ones")
        await asyncio.sleep(SETTLE_S)
        for device in (CARD, "01:00.0"):
            code, _, err = await rig.stack.run_cli("reset", device, "--escalate", "--yes")
            assert (code > 0, "`holdfast reset 0000:01:00.0 --escalate --subtree`" in err) == (True, True), err
        assert (await rig.stack.run_cli("reset", "01:00.0", "--method", "bus", "--subtree", "--yes"))[0] == 0
        await asyncio.sleep(SETTLE_S)
        assert rig.card_works


async def test_link_that_stays_slow_is_the_next_step():
    async with start_rig("pins", Mode.OWN) as rig:
        rig.inject("degraded_link", target=rig.seat.port, speed=1, width=1)
        await rig.hang("driver", "bus_reset")
        outcome = await rig.connect().reset(CARD, escalate=True)
        assert (outcome.exit_code, outcome.remedy.action, "2.5 GT/s" in outcome.advice) == (0, "reseat", True)


async def test_escalation_of_a_switch_ends_when_only_one_drive_is_left_dead():
    async with start_rig("switch", Mode.GUARD) as rig:
        await rig.hang("driver", "never")
        rig.inject("hang", target="0000:01:00.0", reason="all_ones")
        outcome = await rig.connect().reset("01:00.0", escalate=True, subtree=True)
        assert (len(outcome.steps), outcome.verdicts, outcome.remedy.action) == (1, {CARD: "failed"}, "escalate")

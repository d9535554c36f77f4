"""A pulled card keeps its released exit codes, and the record of an earlier release keeps its severity."""

import asyncio
import json

import msgspec
import pytest

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import read_device_problems
from holdfast.shared.health import Health
from holdfast.shared.health_rules.devices import NO_DEVICE_CHECK, evaluate_losses
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.fabric import Mode
from tests.simulated import simulated
from tests.simulation.escalation.rig import CARD, MODES, SETTLE_S, Seat, on_root_port, start_rig

pytestmark = simulated()


async def pull(rig):
    rig.inject("remove")
    await asyncio.sleep(SETTLE_S)


async def lose_link(rig):
    rig.inject("link_down", rig.seat.port)
    await asyncio.sleep(SETTLE_S)


async def lose_after_error(rig):
    rig.inject("dpc", rig.seat.port, reason="uncorrectable")
    rig.inject("link_down", rig.seat.port)
    await asyncio.sleep(8 * SETTLE_S)


async def lose_during_hold(rig):
    async with rig.connect().hold(CARD, drivers="keep"):
        rig.inject("link_down", rig.seat.port)
    await asyncio.sleep(SETTLE_S)


@pytest.mark.parametrize("mode", MODES)
async def test_reset_raises_if_the_slot_is_empty(mode):
    async with start_rig("pins", mode) as rig:
        await pull(rig)
        for name in (CARD, "slot:3", "00-11-22-33-44-55-03-00"):
            with pytest.raises(Failure, match="slot is empty") as raised:
                await rig.connect().reset(name)
            assert raised.value.code is ExitCode.ABSENT
        assert (await rig.connect().reset(CARD, escalate=True)).exit_code is ExitCode.ABSENT
        code, out, _ = await rig.stack.run_cli("reset", CARD, "--yes", "--json")
        assert (code, json.loads(out)["next_action"]) == (ExitCode.ABSENT, "check_card")


async def test_reset_that_has_run_returns_its_outcome():
    async with start_rig("in_band", Mode.OWN) as rig:
        await pull(rig)
        outcome = await rig.connect().reset(CARD)
        assert (outcome.exit_code, len(outcome.steps)) == (ExitCode.ABSENT, 1)


@pytest.mark.parametrize("seat", ["in_band", "pins", "power"])
async def test_dry_run_for_a_pulled_card_exits_like_the_reset(seat):
    async with start_rig(seat, Mode.OWN) as rig:
        await pull(rig)
        for options in ((), ("--escalate",), ("--method", "bus"), ("--method", "flr")):
            for run in (("--dry-run",), ("--dry-run", "--json"), ("--yes",)):
                # Without presence pins, the slot may hold a dead card that an escalation would revive.
                has_plan = (seat, options, run[0]) == ("in_band", ("--escalate",), "--dry-run")
                code = ExitCode.OK if has_plan else ExitCode.ABSENT
                assert (await rig.stack.run_cli("reset", CARD, *options, *run))[0] == code, (options, run)


@pytest.mark.parametrize("mode", [Mode.OWN, pytest.param(Mode.PROTECT, marks=pytest.mark.system)])
@pytest.mark.parametrize(
    ("seat", "lose", "health"),
    [
        ("pins", pull, Health.DEGRADED),
        ("in_band", pull, Health.DEGRADED),
        ("pins", lose_link, Health.FAILED),
        ("in_band", lose_after_error, Health.FAILED),
        ("in_band", lose_during_hold, Health.FAILED),
    ],
)
async def test_record_without_was_pulled_has_the_severity_of_a_new_one(mode, seat, lose, health):
    slot = {"number": 3, "out_of_band_presence": seat == "pins", "suppresses_surprise_down": True}
    async with start_rig(Seat(on_root_port(slot=slot)), mode) as rig:

        async def read_health():
            return [item.health for item in await read_device_problems(rig.connect()) if item.check == NO_DEVICE_CHECK]

        await lose(rig)
        assert await read_health() == [health]
        bench, key = rig.bench, subjects.device_key(rig.bench.host, Address.parse(CARD))
        record = (await bench.registry())[CARD]
        assert record.was_pulled is (health is Health.DEGRADED)
        old = msgspec.structs.replace(record, was_pulled=msgspec.UNSET)
        await bench.bus.put(key, old, revision=(await bench.bus.get(key)).revision)

        await bench.restart("hotplug")
        await asyncio.sleep(SETTLE_S)
        of_gauges = evaluate_losses((await bench.registry()).values(), record.outage_boot_id)
        assert [item.health for item in of_gauges] == await read_health() == [health]

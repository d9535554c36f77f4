"""Mode protect on ports that differ (contributing/ports.md): a recovered card stays, and a pulled one leaves."""

import asyncio
import signal

import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.runtime import timeouts
from tests.simulated import simulated
from tests.simulation.escalation.rig import CARD, Seat, start_rig
from tests.topologies import card, function, port

pytestmark = simulated()
SLOTS = {
    "released": {},
    "link": {"in_band_presence": "link"},
    "ltssm": {"in_band_presence": "ltssm"},
    "drops late": {"in_band_presence": "link", "in_band_drop_s": 0.7},
    "returns late": {"in_band_presence": "link", "in_band_return_s": 1.2},
    "never": {"in_band_presence": "never"},
    "pins": {"out_of_band_presence": True},
    "undeclared pins": {"presence_pins": True},
    "dead pins": {"out_of_band_presence": True, "presence_pins": False},
}
each_slot = pytest.mark.parametrize("slot", SLOTS)
# The watchdog removes a drive, and only hotplug any other card.
each_card = pytest.mark.parametrize("driver", ["nvme", "igb"])


def start(slot, *, driver="nvme", stop_s=0.0, training_s=0.3, link=(), **environment):
    link = {"training_s": training_s, "detect_s": 0.1, **dict(link)}
    own = port(3, dpc=True, slot={"number": 3, **SLOTS[slot]}, link=link)
    behaviour = f'{{name = "{driver}", delay_s = {{error_detected = {stop_s}}}}}'
    text = own + card(3, driver).replace(f'{{name = "{driver}"}}', behaviour)
    assert behaviour in text
    return start_rig(Seat(text + port(4, dpc=True, slot={"number": 4}) + card(4)), Mode.PROTECT, **environment)


def get_device(rig):
    return rig.kernel.devices.by_address[Address.parse(CARD)]


async def recover(rig):
    """Contain the port, and return as soon as its recovery has ended."""
    finished = rig.kernel.recovery.finished
    before = len(finished)
    rig.inject("dpc", rig.seat.port)
    while len(finished) == before:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    assert finished[-1].succeeded


async def measure_removal(rig, device, limit_s):
    """Return the seconds until the removal of a device begins; None if it does not."""
    started = rig.loop.time()
    while not device.removing:
        if rig.loop.time() - started > limit_s:
            return None
        await asyncio.sleep(0.05)
    return rig.loop.time() - started


@each_slot
async def test_p3_a_card_survives_a_slow_recovery_and_then_a_quick_one(slot):
    async with start(slot, stop_s=2.0) as rig:
        device = get_device(rig)
        for _ in range(2):
            await recover(rig)
            await asyncio.sleep(2)
        assert not device.removing


@pytest.mark.parametrize(
    ("slot", "stop_s", "training_s"),
    [("link", 0.0, 1.9), ("dead pins", 0.0, 1.9), ("link", 0.15, 0.15), ("link", 0.28, 0.22), ("never", 0.45, 0.25)],
)
@each_card
async def test_p3_a_card_survives_recoveries_without_a_pause(slot, driver, stop_s, training_s):
    async with start(slot, driver=driver, stop_s=stop_s, training_s=training_s) as rig:
        rig.kernel.devices.link_timeout_s = 2.0
        device = get_device(rig)
        for _ in range(12):
            await recover(rig)
        assert not device.removing


@pytest.mark.parametrize("slot", ["never", "dead pins"])
@pytest.mark.parametrize("link", [{}, {"bounce_s": 0.09}], ids=["steady", "bounces"])
async def test_a_bus_reset_reaches_and_keeps_a_card_that_presence_never_shows(slot, link):
    async with start(slot, training_s=0.02, link=link) as rig:
        device = get_device(rig)
        resets = device.function.config_space.reset_count
        await rig.stack.run_cli("reset", CARD, "--method", "bus", "--yes")
        await asyncio.sleep(2)
        assert (device.function.config_space.reset_count > resets, device.removing) == (True, False)


async def test_p3_the_reset_of_a_switch_waits_for_a_card_that_its_pins_never_show():
    below = {"bus": [3, 3], "slot": {"number": 3, **SLOTS["dead pins"]}, "link": {"training_s": 0.6}}
    topology = (
        port(1, last=4, dpc=True, slot={"number": 1})
        + function("0000:01:00.0", "upstream_port", bus=[2, 4])
        + function("0000:02:00.0", "downstream_port", **below)
        + card(3)
        + function("0000:02:01.0", "downstream_port", bus=[4, 4], slot={"number": 4})
        + card(4)
    )
    async with start_rig(Seat(topology, "0000:02:00.0"), Mode.PROTECT) as rig:
        device = get_device(rig)
        resets = device.function.config_space.reset_count
        await rig.stack.run_cli("reset", "0000:01:00.0", "--escalate", "--subtree", "--yes")
        await asyncio.sleep(5)
        assert (device.function.config_space.reset_count > resets, device.removing) == (True, False)


@each_slot
async def test_p8_a_card_that_is_pulled_during_a_containment_leaves_when_its_recovery_fails(slot):
    async with start(slot, stop_s=2.0) as rig:
        rig.inject("dpc", rig.seat.port)
        await asyncio.sleep(0.5)
        rig.inject("remove", rig.seat.port)
        seconds = await measure_removal(rig, get_device(rig), 10)
        assert seconds < (0.5 if slot == "pins" else 3.5)


@pytest.mark.parametrize(
    ("slot", "driver", "stop_s", "period_s", "limit_s"),
    [
        ("released", "nvme", 0.0, 0.7, 10),
        ("released", "igb", 2.0, 0.7, 30),
        ("ltssm", "nvme", 2.0, 0.7, 30),
        ("dead pins", "igb", 0.0, 0.7, 10),
        pytest.param("ltssm", "nvme", 0.5, 0.005, 130, marks=pytest.mark.system, id="contained again at once"),
    ],
)
async def test_p8_a_pulled_card_leaves_although_its_port_reports_errors_without_end(
    slot, driver, stop_s, period_s, limit_s
):
    async def contain_forever():
        while True:
            if not rig.port.function.get_register(r.DPC_STATUS) & r.DpcStatus.TRIGGER:
                rig.inject("dpc", rig.seat.port)
            await asyncio.sleep(period_s)

    async with start(slot, driver=driver, stop_s=stop_s) as rig:
        device = get_device(rig)
        errors = asyncio.create_task(contain_forever())
        await asyncio.sleep(0.01)
        rig.inject("remove", rig.seat.port)
        seconds = await measure_removal(rig, device, limit_s)
        errors.cancel()
        assert seconds is not None


@pytest.mark.parametrize("how", ["stop", "crash"])
async def test_p3_the_removal_grace_also_holds_when_the_services_end(how):
    async with start("pins", HOLDFAST_REMOVAL_GRACE_S="20") as rig:
        device = get_device(rig)
        await rig.kernel.devices.reset_secondary_bus(Address.parse(rig.seat.port))
        await asyncio.sleep(0.5)
        if how == "stop":
            stop = asyncio.create_task(rig.host.processes["fabric"].stop(timeouts.PROCESS_SHUTDOWN_S))
        else:
            rig.bench.kill("fabric", signal.SIGKILL)
        assert await measure_removal(rig, device, 60) > 19
        if how == "stop":
            await stop


@pytest.mark.parametrize("mode", [Mode.OWN, Mode.GUARD, Mode.PROTECT])
@pytest.mark.parametrize("driver", ["igb", "nvme"])
async def test_p3_a_reset_ignores_an_old_change_of_pins_that_never_show_the_card(mode, driver):
    own = port(3, dpc=True, slot={"number": 3, **SLOTS["dead pins"]}, link={"training_s": 0.3})
    async with start_rig(Seat(own + card(3, driver) + port(4, slot={"number": 4}) + card(4)), mode) as rig:
        if mode is not Mode.GUARD:
            rig.stack.kill("hotplug", signal.SIGSTOP)
        slot_port = rig.port.function
        slot_port.set_register(r.SLOT_STATUS, slot_port.get_register(r.SLOT_STATUS) | r.SlotStatus.PRESENCE_CHANGED)
        code, output, errors = await rig.stack.run_cli("reset", CARD, "--method", "bus", "--yes")
        assert (code, rig.card_works) == (0, True), output + errors

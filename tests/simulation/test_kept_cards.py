"""What an operator sees of a card that mode protect keeps."""

import asyncio
import signal

import pytest

from holdfast.services.laboratory.simulation.kernel.devices import wait_until
from holdfast.services.machine.functions.hang import Cure, Hang, HangSymptom
from holdfast.shared.history.operations import RowBuilder
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.fabric import Mode
from tests.simulated import simulated
from tests.simulation.escalation.rig import CARD, Seat, on_root_port, start_rig
from tests.topologies import function

pytestmark = simulated()
DRIVE = {"class": 0x010802}


def update_firmware(rig):
    card = rig.find(CARD)
    card.set_register(r.REVISION_AND_CLASS, card.get_register(r.REVISION_AND_CLASS) + 1)


def find_device(rig):
    return rig.kernel.devices.by_address.get(Address.parse(CARD))


@pytest.mark.parametrize("then", ["nothing", "recovery", "reset", "restart"])
async def test_p10_history_shows_new_firmware_once(then):
    async with start_rig("power", Mode.PROTECT) as rig:
        await asyncio.sleep(10)
        device = find_device(rig)
        update_firmware(rig)
        if then == "recovery":
            rig.inject("dpc", rig.seat.port, reason="uncorrectable")
        elif then == "reset":
            assert (await rig.connect().reset(CARD)).exit_code == 0
        await asyncio.sleep(0 if then == "restart" else 130)
        for service in ("hotplug", "fabric"):  # the kernel service has the record meanwhile
            await rig.host.processes[service].stop(20)
            await asyncio.sleep(15)
            rig.host.launch_service(service)
            await asyncio.sleep(10)
        builder = RowBuilder()
        events = sorted(rig.bench.events(), key=lambda event: event.at)
        rows = [*(row for event in events for row in builder.add_event(event)), *builder.finish()]
        assert [row.what for row in rows if "firmware" in row.what] == ["new firmware (revision 0x00 to 0x01)"]
        assert (find_device(rig), await rig.list_problems()) == (device, [])


async def test_p4_another_revision_after_a_suspend_is_a_swap():
    async with start_rig("power", Mode.PROTECT) as rig:
        await asyncio.sleep(10)
        device = find_device(rig)
        rig.kernel.resume_from_suspend()
        update_firmware(rig)
        await asyncio.sleep(50)
        assert find_device(rig) not in {device, None}


@pytest.mark.parametrize(("grace_s", "is_kept"), [(0.1, False), (2, True)])
async def test_the_removal_grace_covers_a_script_that_resets_a_drive(grace_s, is_kept):
    seat = Seat(on_root_port(card_fields=DRIVE, slot={"number": 3, "power_controller": True}))
    async with start_rig(seat, Mode.PROTECT, HOLDFAST_REMOVAL_GRACE_S=str(grace_s)) as rig:
        watchdog = rig.kernel._watchdog
        watchdog.orders = watchdog.orders._replace(grace_s=grace_s)
        await asyncio.sleep(10)
        device = find_device(rig)
        await rig.kernel.devices.reset_secondary_bus(Address.parse(rig.seat.port))
        await asyncio.sleep(1)
        rig.kernel.devices.restore_config_space(device.address)
        await asyncio.sleep(20)
        assert (find_device(rig) is device) is is_kept


@pytest.mark.parametrize(("serial", "is_kept"), [(7, True), (8, False)])
async def test_a_serial_number_that_has_moved_is_still_compared(serial, is_kept):
    seat = Seat(on_root_port(card_fields=DRIVE | {"serial": 7}, slot={"number": 3}))
    async with start_rig(seat, Mode.PROTECT) as rig:
        await asyncio.sleep(10)
        device, card, moved = find_device(rig), rig.find(CARD), 0x800
        header = card.config_space.read(card.caps.serial_number, 4)
        card.config_space.set_as_hardware(card.caps.serial_number, 12, moved << 20 | 0x1000B)
        card.config_space.set_as_hardware(moved, 12, serial << 32 | header)
        rig.inject("dpc", rig.seat.port, reason="uncorrectable")
        await asyncio.sleep(30)
        assert (find_device(rig) is device) is is_kept
        events = [event.what for event in rig.bench.events(port=card.parent.address)]
        assert ("device.removed" in events) is not is_kept
        assert events.count("slot.state") < 8


@pytest.mark.parametrize(
    ("class_code", "silences_s", "obstacle"),
    [
        (0x020000, (7,), None),
        (0x020000, (4.5, 4.5), None),
        (0x0C0330, (90,), None),
        (0x120000, (20,), None),
        (0x020000, (20,), "no kprobes"),
        (0x020000, (20,), "kernel"),
        (0x020000, (50,), "hotplug"),
        (0x020000, (50,), "fabric"),
    ],
)
async def test_p3_a_silent_card_is_left_to_its_driver_after_a_recovery(class_code, silences_s, obstacle):
    seat = Seat(on_root_port(card_fields={"class": class_code, "driver": "bnxt_en"}, slot={"number": 3}))
    async with start_rig(seat, Mode.PROTECT) as rig:
        await asyncio.sleep(10)
        device = find_device(rig)
        assert not rig.kernel.slots[Address.parse(rig.seat.port)].is_bound
        if obstacle == "no kprobes":
            rig.kernel.has_kprobes = False
            rig.kernel.get_failed_recovery_age = lambda *_: 0.0  # the threads do not show a result
        elif obstacle:
            rig.stack.kill(obstacle, signal.SIGSTOP)
        rig.inject("dpc", rig.seat.port, reason="uncorrectable")
        await wait_until(lambda: bool(rig.kernel.recovery.finished))
        for silence_s in silences_s:
            rig.port.hang = Hang(HangSymptom.ALL_ONES, Cure.NEVER)
            await asyncio.sleep(silence_s)
            rig.port.hang = None
            await asyncio.sleep(0.3)
        if obstacle not in {None, "no kprobes"}:
            rig.stack.kill(obstacle, signal.SIGCONT)
        await asyncio.sleep(40)
        assert (find_device(rig), await rig.list_problems()) == (device, [])


async def test_p3_the_watchdog_waits_for_a_second_stage_for_as_long_as_hotplug_does():
    without_handlers = {"class": 0x010700, "bars": [0x4000], "driver": {"name": "old", "callbacks": False}}
    seat = Seat(on_root_port(function("0000:03:00.1", "endpoint", **without_handlers), slot={"number": 3}))
    async with start_rig(seat, Mode.PROTECT, HOLDFAST_ALLOWED_S="20") as rig:
        await asyncio.sleep(10)
        device = find_device(rig)
        rig.stack.kill("kernel", signal.SIGSTOP)
        rig.inject("dpc", rig.seat.port, reason="uncorrectable")
        await asyncio.sleep(12)
        assert not device.removing
        rig.stack.kill("kernel", signal.SIGCONT)
        await asyncio.sleep(20)
        assert "second_stage" in {event.cause for event in rig.bench.events()}
        assert rig.card_works

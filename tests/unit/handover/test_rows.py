"""Every row of the three tables has an effect: with another result, one of the observers behaves differently."""

import asyncio
import re
from math import inf
from types import SimpleNamespace

import msgspec
import pytest

from holdfast.services.fabric.linux.protect import watch
from holdfast.services.fabric.linux.protect.orders import Orders
from holdfast.shared.handover.drive_place import DrivePlace
from holdfast.shared.handover.reading import BLANK_FUNCTION_TABLE, Recovery, Symptom
from holdfast.shared.handover.verdict import CARD_TABLE, WAIT_TABLE, CardVerdict, Ruling, Wait
from holdfast.shared.pcie import Address, Topology
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.fabric import KernelActivity
from tests.unit.hotplug import hotplug_bench as hotplug
from tests.unit.hotplug.hotplug_bench import CARD, CARD_IDENTITY, EXPRESS, LINK_CHANGED, PORT, PRESENT

from . import readings
from .scripted_slot import Slot

pytestmark = pytest.mark.virtual_time
NIC, GPU = (msgspec.structs.replace(CARD_IDENTITY, class_code=code) for code in (0x020000, 0x120000))
SLOT_ABOVE = msgspec.structs.replace(hotplug.ROOT, address=Address.parse("0000:00:00.0"), secondary_bus=0)


def set_card(bench, *, vendor):
    bench.status |= LINK_CHANGED
    bench.registers |= {(CARD, r.VENDOR_ID.offset): vendor}
    if vendor == 0xFFFF:
        del bench.registers[CARD, r.VENDOR_ID.offset]


def drop_link(bench):
    bench.pull()
    bench.status |= PRESENT


def set_fields(**fields):
    return lambda bench: vars(bench).update(fields)


def reset(bench):
    bench.registers[CARD, r.COMMAND.offset] = 0
    bench.status |= LINK_CHANGED


def show_pins(bench):
    bench.registers[PORT, EXPRESS + r.SLOT_CONTROL.offset] |= r.SlotControl.IN_BAND_PRESENCE_DISABLE


def disable_interrupt(bench):
    bench.registers[PORT, EXPRESS + r.SLOT_CONTROL.offset] &= ~r.SlotControl.HOTPLUG_INTERRUPT_ENABLE


def clear_events(bench):
    bench.status &= PRESENT


def return_not_ready(bench):
    bench.insert()
    set_card(bench, vendor=r.RRS_VENDOR_ID)


def latch_above(bench):
    bench.registers[SLOT_ABOVE.address, EXPRESS + r.SLOT_STATUS.offset] = PRESENT | LINK_CHANGED


STEPS = {
    "pins": show_pins,
    "pull": lambda bench: bench.pull(),
    "contain": lambda bench: bench.set_dpc(triggered=True),
    "release": lambda bench: bench.set_dpc(triggered=False),
    "drop": drop_link,
    "event": lambda bench: set_card(bench, vendor=CARD_IDENTITY.vendor),
    "clear": clear_events,
    "swap": lambda bench: set_card(bench, vendor=0x1234),
    "silent": lambda bench: set_card(bench, vendor=0xFFFF),
    "retry": lambda bench: set_card(bench, vendor=r.RRS_VENDOR_ID),
    "return": return_not_ready,
    "reset": reset,
    "above": latch_above,
    "disable": disable_interrupt,
    "recover": set_fields(activity=KernelActivity.RECOVERING),
    "elsewhere": set_fields(activity=KernelActivity.POSSIBLY_RECOVERING),
    "idle": set_fields(activity=KernelActivity.IDLE),
    "failed": set_fields(failed_recovery_age_s=0.0),
    "failed_earlier": set_fields(failed_recovery_age_s=60.0),
    "explained": set_fields(kernel_reset_at=1.0),
    "vfio": set_fields(drivers={CARD: "vfio-pci"}),
    "nvidia": set_fields(drivers={CARD: "nvidia"}),
}
# A card, and what happens to it. At each comma, hotplug reads the slot once.
HOTPLUG_CASES = [
    (CARD_IDENTITY, "pins, recover, pull"),
    (CARD_IDENTITY, "pull"),
    (CARD_IDENTITY, "recover pull"),
    (CARD_IDENTITY, "recover drop"),
    (CARD_IDENTITY, "elsewhere drop"),
    (CARD_IDENTITY, "elsewhere event"),
    (CARD_IDENTITY, "recover pull" + ", contain, release" * 12),
    (CARD_IDENTITY, "drop contain"),
    (CARD_IDENTITY, "drop"),
    (CARD_IDENTITY, "drop, , return"),
    (CARD_IDENTITY, "swap"),
    (CARD_IDENTITY, "swap above"),
    (CARD_IDENTITY, "reset"),
    (CARD_IDENTITY, "reset failed"),
    (CARD_IDENTITY, "disable reset"),
    (CARD_IDENTITY, "disable silent clear"),
    (CARD_IDENTITY, "retry"),
    (CARD_IDENTITY, "silent"),
    (CARD_IDENTITY, "silent clear"),
    (CARD_IDENTITY, "recover event, idle silent"),
    (NIC, "retry"),
    (NIC, "silent"),
    (NIC, "explained silent"),
    (NIC, "vfio reset"),
    (NIC, "vfio explained reset"),
    (GPU, "pull"),
    (GPU, "recover pull contain, release, idle"),
    (GPU, "drop"),
    (GPU, "reset"),
    (NIC, "nvidia reset"),
    (NIC, "nvidia reset failed_earlier"),
]


async def play_hotplug(identity, script):
    """Return the time until the hand-over."""
    slot, loop = hotplug.ProtectedSlotLab(), asyncio.get_running_loop()
    await slot.start_with_card(identity)
    if "above" in script:
        functions = slot.bench.topology.functions
        functions = (SLOT_ABOVE, msgspec.structs.replace(functions[0], parent=SLOT_ABOVE.address), *functions[1:])
        slot.set_topology(Topology(functions, owned_ports=(PORT,), kernel_recovers=True))
    await slot.reconcile()
    started_at, rounds = loop.time(), iter(script.split(","))
    slot.bench.on_read = lambda: [STEPS[step](slot.bench) for step in next(rounds, "").split()]
    while loop.time() < started_at + (70 if re.search("retry|disable", script) else 8):
        await slot.reconcile()
        if slot.bench.hand_overs:
            return round(loop.time() - started_at, 1)
        await asyncio.sleep(0.2)
    return inf


CONTAINED_DRIVE = readings.CONTAINED._replace(drives=DrivePlace.ON_CARD, is_present=False)
# What the watchdog reads, the card's driver, whether the fabric is late, and the slots that await a second stage.
WATCHDOG_CASES = [
    (readings.ABSENT, "nvme", False),
    (readings.UNCONFIGURED, "nvme", False),
    (readings.UNCONFIGURED, "ahci", False),
    (readings.UNCONFIGURED, "mpt3sas", False, ("port",)),
    (readings.LINK_DOWN, "nvme", False),
    (readings.LINK_DOWN, "nvme", True),
    (readings.ABSENT, "igb", False),
    (readings.CONTAINED, "igb", False),
    (CONTAINED_DRIVE, "nvme", False),
    ([CONTAINED_DRIVE] * 5 + [CONTAINED_DRIVE._replace(is_present=True)], "nvme", False),
]


async def play_watchdog(reading, driver, is_late, awaiting=()):
    """Return the number of polls until the watchdog removes the card."""
    now = 1000.0
    series = reading if isinstance(reading, list) else [reading]
    slot = SimpleNamespace(is_link_up=bool, is_empty=lambda: True, list_card=lambda: [SimpleNamespace(driver=driver)])
    slots = watch.SlotWatch(lambda _: slot, lambda _: driver != "igb", lambda _: False, lambda: now)
    orders = Orders(slots=("port",), renewed_at=0.0 if is_late else inf, awaiting_second_stage=awaiting)
    slots.follow_orders(orders, is_stalled=False)
    with pytest.MonkeyPatch.context() as patches:
        for polls in range(50):
            current = series[min(polls, len(series) - 1)]._replace(recovery=Recovery.NONE)
            patches.setattr(watch, "read_card", lambda *_, current=current, **__: current)
            now += watch.POLL_INTERVAL_S
            if slots.examine("port", slot, orders) is not None:
                return polls
    return inf


async def play_hand_over(changes):
    """Return the first steps of a hand-over that is to keep its card."""
    slot = Slot("keep")
    return next(steps for _ in range(100) if (steps := slot.read(0.2, has_pciehp=False, **changes)) != "wait")


CASES = [
    *((play_hotplug, case) for case in HOTPLUG_CASES),
    *((play_watchdog, case) for case in WATCHDOG_CASES),
    *((play_hand_over, (changes,)) for changes in ({"is_held_down": True}, {"response": Symptom.UNCONFIGURED})),
]


def find_opposite(result):
    match result:
        case Ruling(verdict):
            return Ruling(CardVerdict.KEEP) if verdict.removes_card else Ruling(CardVerdict.LEFT, 3.0)
        case Wait(seconds):
            return Wait() if seconds == inf else Wait(inf)
    return not result


@pytest.mark.parametrize("table", [CARD_TABLE, WAIT_TABLE, BLANK_FUNCTION_TABLE], ids=["card", "wait", "blank"])
async def test_each_row_has_an_effect(table, monkeypatch):
    evaluate, used, changed = table.evaluate, set(), None

    def evaluate_with_a_change(conditions):
        row = evaluate(conditions)
        used.add(row.name)
        return row._replace(result=find_opposite(row.result)) if row.name == changed else row

    monkeypatch.setattr(table, "evaluate", evaluate_with_a_change)
    without_effect = {row.name for row in table.rows}
    for play, arguments in CASES:
        changed = None
        used.clear()
        behaviour = await play(*arguments)
        for changed in sorted(used & without_effect):
            if await play(*arguments) != behaviour:
                without_effect.remove(changed)
    assert without_effect == set()

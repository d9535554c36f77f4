"""A slot in mode protect: hotplug decides when pciehp gets it, and keeps the registry in step with the kernel."""

import asyncio

import msgspec
import pytest

from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol import LeaseRef, Reason
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import KernelActivity, Priority, RetiredLease, Role, Scope
from holdfast.shared.protocol.requests import Cause, SlotState
from holdfast.shared.runtime.bus import NoReply
from tests.unit.hotplug.hotplug_bench import (
    CARD,
    CARD_IDENTITY,
    ENDPOINT,
    EXPRESS,
    FAST_SETTINGS,
    LINK_CHANGED,
    PORT,
    PRESENT,
    ROOT,
    ProtectedSlotLab,
)

pytestmark = pytest.mark.virtual_time
BUSY = [KernelActivity.RECOVERING, KernelActivity.POSSIBLY_RECOVERING, msgspec.UNSET]
OTHER_IDENTITY = msgspec.structs.replace(CARD_IDENTITY, device=0x1234)
BUTTON, POWER_FAULT = int(r.SlotStatus.ATTENTION_BUTTON_PRESSED), int(r.SlotStatus.POWER_FAULT_DETECTED)
MANAGED_PORT = msgspec.structs.replace(
    ROOT,
    slot_capabilities=ROOT.slot_capabilities
    | r.SlotCapabilities.ATTENTION_BUTTON
    | r.SlotCapabilities.POWER_CONTROLLER
    | r.SlotCapabilities.POWER_INDICATOR,
)


async def start_slot(port=ROOT, *, locked_down=False):
    slot = ProtectedSlotLab(port, locked_down=locked_down)
    await slot.start_with_card()
    return slot


@pytest.fixture
async def slot():
    return await start_slot()


async def is_kept_for(slot, seconds):
    await slot.run_for(seconds)
    return not (slot.bench.hand_overs or slot.published(EventType.DEVICE_REMOVED))


def contain(slot, activity, *, presence_follows_link):
    slot.bench.pull()
    slot.bench.status |= 0 if presence_follows_link else PRESENT
    slot.bench.set_dpc(triggered=True)
    slot.bench.activity = activity


def reset_card(slot, identity=CARD_IDENTITY):
    slot.bench.insert(identity, command=0)
    slot.bench.status |= LINK_CHANGED


def close_lease(slot, cause):
    lease = LeaseRef(id="x-1", port=str(PORT), priority=Priority.HOLD, cause=cause, holder="tool")
    slot.bench.retired = [RetiredLease(lease=lease)]


def states(slot):
    return [event["to"] for event in slot.published(EventType.SLOT_CHANGED)]


def event_types(slot):
    return [event_type for event_type, _ in slot.events if event_type is not EventType.SLOT_CHANGED]


# --- Recoveries ---


@pytest.mark.parametrize("activity", BUSY)
@pytest.mark.parametrize("in_band", [False, True])
async def test_p3_a_card_is_kept_through_a_long_recovery(slot, activity, in_band):
    contain(slot, activity, presence_follows_link=in_band)
    assert await is_kept_for(slot, 60)

    slot.bench.set_dpc(triggered=False)
    assert await is_kept_for(slot, 0.4), "the link is training"
    slot.bench.insert(command=0)
    assert await is_kept_for(slot, 30), "the driver has not restored config space yet"

    slot.bench.registers[CARD, r.BAR[0].offset] = 0x9000_0000
    slot.bench.activity = KernelActivity.IDLE
    assert await is_kept_for(slot, 2)
    assert not slot.bench.status & LINK_CHANGED
    assert event_types(slot) == [
        EventType.LINK_DOWN,
        EventType.SLOT_DEFERRED,
        EventType.LINK_UP,
        EventType.SLOT_IGNORED,
        EventType.DEVICE_KEPT,
    ]


@pytest.mark.parametrize("activity", BUSY)
async def test_p8_a_card_pulled_during_containment_is_removed_at_once(slot, activity):
    slot.bench.disable_in_band_presence()
    await slot.reconcile()
    contain(slot, activity, presence_follows_link=False)
    assert await is_kept_for(slot, 1)
    slot.bench.pull()
    await slot.reconcile()
    assert slot.bench.hand_overs == [HandOverAction.REPLACE]
    assert not slot.device().present
    assert slot.device().outage_boot_id is not msgspec.UNSET


async def test_p3_presence_that_drops_late_in_a_containment_proves_no_pull(slot):
    contain(slot, KernelActivity.RECOVERING, presence_follows_link=False)
    assert await is_kept_for(slot, 1)
    slot.bench.pull()
    assert await is_kept_for(slot, 10)


async def test_p8_an_empty_slot_does_not_wait_for_the_lease_of_a_failed_recovery(slot):
    slot.bench.start_recovery("k")
    slot.bench.leases = [msgspec.structs.replace(slot.bench.leases[0], role=Role.KERNEL, scope=Scope.NO_MASK)]
    slot.bench.pull()
    assert await is_kept_for(slot, 1), "the fabric may have missed the start of the recovery"
    slot.bench.failed_recovery_age_s = 0.0
    assert not await is_kept_for(slot, 2)


async def test_p8_in_band_card_is_removed_once_its_link_stays_down(slot):
    contain(slot, KernelActivity.RECOVERING, presence_follows_link=True)
    slot.bench.set_dpc(triggered=False)
    assert await is_kept_for(slot, 3), "the kernel retrains a slow link"
    await slot.run_for(1.5)
    assert slot.bench.hand_overs == [HandOverAction.REPLACE]


async def test_containment_without_kernel_recovery_ends_in_removal(slot):
    contain(slot, KernelActivity.IDLE, presence_follows_link=True)
    assert await is_kept_for(slot, 3)
    await slot.run_for(2)
    assert slot.bench.hand_overs == [HandOverAction.REPLACE]


@pytest.mark.parametrize("is_slow", [False, True], ids=["quick link", "slow link"])
async def test_a_blank_vfio_card_stays_only_after_a_reset_by_the_kernel(slot, is_slow):
    slot.bench.drivers = {CARD: "vfio-pci"}
    for number in range(3):
        slot.bench.kernel_reset_at = float(number)
        slot.bench.pull()
        assert not is_slow or await is_kept_for(slot, 0.4)
        reset_card(slot)
        assert await is_kept_for(slot, 10)
    reset_card(slot)
    assert not await is_kept_for(slot, 1)


async def test_a_reset_that_has_left_the_link_alone_explains_no_later_link_drop(slot):
    slot.bench.drivers[CARD] = "vfio-pci"
    slot.bench.kernel_reset_at = 1.0
    assert await is_kept_for(slot, 1)
    reset_card(slot)
    assert not await is_kept_for(slot, 1)


async def test_the_record_follows_the_driver(slot):
    generation = slot.device().generation
    for driver, rebinds in (("vfio-pci", 1), ("", 1), ("nvidia", 2)):
        slot.bench.drivers = {CARD: driver}
        assert await is_kept_for(slot, 0)
        assert (slot.device().driver or "", slot.device().generation) == (driver, generation + rebinds)


@pytest.mark.parametrize("latched", [0, LINK_CHANGED], ids=["live", "by a reset"])
async def test_p3_new_firmware_is_stored_and_published_once(slot, latched):
    slot.bench.registers[CARD, r.REVISION_AND_CLASS.offset] += 1
    slot.bench.status |= latched
    assert await is_kept_for(slot, 3)
    assert slot.device().identity.revision == CARD_IDENTITY.revision + 1
    assert sum("new firmware" in event["why"] for event in slot.published(EventType.DEVICE_KEPT)) == 1


async def test_p4_another_device_id_is_a_swap_at_the_next_event(slot):
    slot.bench.registers[CARD, r.DEVICE_ID.offset] += 1
    assert await is_kept_for(slot, 3)
    slot.bench.status |= LINK_CHANGED
    assert not await is_kept_for(slot, 1)


async def test_card_of_a_failed_recovery_waits_for_the_second_stage_but_not_forever(slot):
    reset_card(slot)
    slot.bench.failed_recovery_age_s = FAST_SETTINGS.allowed_s - 0.1
    assert await is_kept_for(slot, 3)
    slot.bench.failed_recovery_age_s = FAST_SETTINGS.allowed_s
    await slot.reconcile()
    assert slot.bench.hand_overs == [HandOverAction.REPLACE]


@pytest.mark.parametrize("case", ["swapped", "pulled", "second stage has failed"])
async def test_no_wait_for_a_second_stage_that_cannot_help(slot, case):
    slot.bench.failed_recovery_age_s = 0.0
    reset_card(slot, OTHER_IDENTITY if case == "swapped" else CARD_IDENTITY)
    if case == "pulled":
        slot.bench.pull()
    elif case == "second stage has failed":
        close_lease(slot, Cause.SECOND_STAGE)
    await slot.run_for(1)
    assert slot.bench.hand_overs == [HandOverAction.REPLACE]


# --- Removals ---


@pytest.mark.parametrize("presence_is_late", [False, True])
async def test_p8_pull_is_handed_over_without_a_lease_while_the_registry_hangs(slot, presence_is_late):
    slot.bus.disk = asyncio.Event()
    slot.bench.pull()
    slot.bench.status |= PRESENT if presence_is_late else 0
    reconcile = asyncio.create_task(slot.reconcile())
    await asyncio.sleep(1)
    assert (slot.bench.hand_overs, slot.bench.opened) == ([HandOverAction.REPLACE], [])

    slot.finish_pciehp(None)
    slot.bench.status = 0
    slot.bus.disk.set()
    await reconcile
    await slot.reconcile()
    assert event_types(slot) == [EventType.LINK_DOWN, EventType.DEVICE_REMOVED]
    assert states(slot) == [SlotState.POWER_OFF, SlotState.OFF]
    assert slot.device().outage_boot_id is not msgspec.UNSET
    assert slot.bench.opened == []


async def test_card_that_the_watchdog_has_handed_over_is_recorded_as_lost(slot):
    slot.bench.pull()
    slot.bench.takeover_id = ""
    slot.finish_pciehp(None)
    await slot.reconcile()
    assert (slot.state(), slot.device().present, slot.bench.request_counts["hand_over"]) == (SlotState.OFF, False, 0)
    assert slot.device().outage_boot_id is not msgspec.UNSET


async def test_refused_hand_over_changes_nothing(slot):
    def seat_card_again():
        slot.finish_pciehp(CARD_IDENTITY)
        slot.take_from_pciehp()

    slot.bench.pull()
    slot.bench.on_hand_over = seat_card_again
    assert await is_kept_for(slot, 2)
    assert slot.bench.request_counts["hand_over"] == 1
    assert (slot.state(), states(slot)) == (SlotState.ON, [])


@pytest.mark.parametrize("identity", [CARD_IDENTITY, OTHER_IDENTITY], ids=["reset", "swapped"])
async def test_p4_reset_or_swapped_card_is_enumerated_again_once(slot, identity):
    reset_card(slot, identity)
    await slot.run_for(1)
    assert slot.bench.status & LINK_CHANGED, "a successor must still find the change"
    assert slot.device().present, "the kernel still has the device"

    slot.finish_pciehp(identity)
    await slot.run_for(1)
    slot.take_from_pciehp()
    await slot.run_for(2)
    assert slot.bench.hand_overs == [HandOverAction.REPLACE]
    assert event_types(slot) == [EventType.DEVICE_REMOVED, EventType.LINK_UP, EventType.DEVICE_ADDED]
    assert states(slot) == [SlotState.POWER_OFF, SlotState.OFF, SlotState.POWER_ON, SlotState.ON]
    assert (slot.device().identity, slot.device().generation) == (identity, 2)


@pytest.mark.parametrize("is_compared", [False, True])
async def test_card_is_replaced_without_a_power_cycle_only_right_after_a_hold(slot, is_compared):
    close_lease(slot, Cause.HOLD)
    if is_compared:
        await slot.reconcile()
    reset_card(slot, OTHER_IDENTITY)
    await slot.run_for(1)
    assert slot.bench.hand_overs == [HandOverAction.REPLACE if is_compared else HandOverAction.REPLACE_POWERED]


async def test_a_device_removed_through_sysfs_is_not_brought_back(slot):
    slot.set_kernel_devices()
    await slot.run_for(2)
    assert (slot.device().present, slot.bench.hand_overs, slot.bench.opened) == (False, [], [])
    assert slot.device().outage_boot_id is msgspec.UNSET

    slot.set_kernel_devices(ENDPOINT)
    await slot.reconcile()
    assert slot.device().present


async def test_slot_without_devices_returns_to_pciehp_when_its_card_is_pulled(slot):
    slot.set_kernel_devices()
    await slot.reconcile()
    slot.bench.pull()
    await slot.run_for(2)
    assert slot.bench.hand_overs == [HandOverAction.KEEP]


# --- New cards ---


async def test_card_is_registered_only_after_the_takeover():
    slot = ProtectedSlotLab()
    await slot.reconcile()
    slot.bench.insert()
    await slot.run_for(1)
    slot.finish_pciehp(CARD_IDENTITY)
    await slot.run_for(30)
    assert (slot.state(), event_types(slot)) == (SlotState.POWER_ON, [])

    slot.take_from_pciehp()
    await slot.reconcile()
    assert event_types(slot) == [EventType.LINK_UP, EventType.DEVICE_ADDED]
    assert (slot.state(), slot.device().driver) == (SlotState.ON, "nvme")
    assert (slot.bench.hand_overs, slot.bench.opened) == ([], [])


async def test_card_that_pciehp_does_not_add_is_reported_once_and_may_still_come_up():
    slot = ProtectedSlotLab()
    slot.bench.insert(link=False)
    await slot.run_for(60)
    assert (slot.state(), event_types(slot)) == (SlotState.OFF, [EventType.SLOT_NOT_READY])

    slot.finish_pciehp(CARD_IDENTITY)
    await slot.reconcile()
    slot.take_from_pciehp()
    await slot.reconcile()
    assert event_types(slot)[1:] == [EventType.LINK_UP, EventType.DEVICE_ADDED]


async def test_card_that_is_pulled_before_its_takeover_is_not_reported():
    slot = ProtectedSlotLab()
    slot.finish_pciehp(CARD_IDENTITY)
    await slot.reconcile()
    slot.bench.pull()
    slot.finish_pciehp(None)
    await slot.run_for(20)
    assert (states(slot), event_types(slot)) == ([SlotState.POWER_ON, SlotState.OFF], [])


# --- Power, the button and power faults ---


async def test_slot_is_powered_off_and_on_through_pciehp(slot):
    request = slot.fake("power_off")
    await slot.reconcile()
    assert [reply.state for reply in request.replies] == [SlotState.POWER_OFF]
    slot.finish_pciehp(None)
    await slot.run_for(20)
    assert (slot.state(), slot.bench.switched_off, slot.device().present) == (SlotState.OFF, True, False)
    assert slot.device().outage_boot_id is msgspec.UNSET

    request = slot.fake("power_on")
    await slot.reconcile()
    assert [reply.state for reply in request.replies] == [SlotState.POWER_ON]
    slot.finish_pciehp(CARD_IDENTITY)
    slot.take_from_pciehp()
    await slot.reconcile()
    assert (slot.state(), slot.bench.switched_off, slot.device().present) == (SlotState.ON, False, True)
    assert slot.bench.hand_overs == [HandOverAction.POWER_OFF, HandOverAction.POWER_ON]
    assert event_types(slot) == [EventType.DEVICE_REMOVED, EventType.LINK_UP, EventType.DEVICE_ADDED]
    assert slot.bench.written == []


@pytest.mark.parametrize(
    ("port", "hand_overs"), [(MANAGED_PORT, [HandOverAction.POWER_OFF]), (ROOT, [])], ids=["power controller", "none"]
)
async def test_card_that_was_removed_through_sysfs_loses_its_power_and_stays_away(port, hand_overs):
    slot = await start_slot(port)
    close_lease(slot, Cause.HOLD)  # after a lease, a vacant slot would return to pciehp
    await slot.run_for(2)
    slot.set_kernel_devices()
    await slot.run_for(2)
    slot.fake("power_off")
    await slot.reconcile()
    if hand_overs:
        slot.finish_pciehp(None)
    await slot.run_for(5)
    assert (slot.state(), slot.bench.hand_overs) == (SlotState.OFF, hand_overs)


async def test_power_request_is_refused_while_pciehp_is_at_work(slot):
    slot.fake("power_off")
    await slot.reconcile()
    request = slot.fake("power_on")
    await slot.reconcile()
    assert [reply.reason for reply in request.replies] == [Reason.LEASE_CONFLICT]
    assert slot.bench.hand_overs == [HandOverAction.POWER_OFF]


@pytest.mark.parametrize(("presses", "hand_overs"), [(1, [HandOverAction.POWER_OFF]), (2, [])])
async def test_button_powers_the_slot_off_unless_it_is_pressed_again(presses, hand_overs):
    slot = await start_slot(MANAGED_PORT)
    for _ in range(presses):
        slot.bench.status |= BUTTON
        await slot.reconcile()
    assert slot.bench.hand_overs == []
    await slot.run_for(1)
    assert slot.bench.hand_overs == hand_overs
    assert len(slot.published(EventType.SLOT_BUTTON)) == presses


async def test_button_is_left_to_pciehp_while_it_has_the_slot():
    slot = ProtectedSlotLab(MANAGED_PORT)
    slot.bench.status |= BUTTON
    await slot.run_for(1)
    assert (slot.bench.status, slot.events, slot.bench.hand_overs) == (BUTTON, [], [])


async def test_button_timeout_writes_nothing_once_pciehp_has_the_slot():
    """The fabric would refuse the write, and hotplug would open one lease after another."""
    slot = await start_slot(MANAGED_PORT)
    slot.set_kernel_devices()
    slot.bench.status |= BUTTON
    await slot.reconcile()
    slot.bench.pull()
    await slot.reconcile()
    assert (slot.state(), slot.bench.hand_overs) == (SlotState.BLINKING_ON, [HandOverAction.KEEP])

    slot.finish_pciehp(None)
    slot.bench.written.clear()
    await slot.run_for(1)
    assert (slot.state(), slot.bench.written) == (SlotState.OFF, [])


async def test_stuck_power_fault_is_reported_once_and_removes_nothing():
    slot = await start_slot(MANAGED_PORT)

    def assert_fault():
        slot.bench.status |= POWER_FAULT

    slot.bench.on_read = assert_fault
    assert await is_kept_for(slot, 20)
    assert len(slot.published(EventType.SLOT_POWER_FAULT)) == 1
    assert slot.actor.status_report().state is SlotState.ON
    assert not slot.bench.registers[PORT, EXPRESS + r.SLOT_CONTROL.offset] & r.SlotControl.POWER_OFF


# --- Lockdown ---


@pytest.mark.parametrize("latched", [LINK_CHANGED, POWER_FAULT, int(r.SlotStatus.MRL_CHANGED)])
async def test_under_lockdown_pciehp_clears_the_events_of_a_kept_card(latched):
    slot = await start_slot(locked_down=True)
    slot.bench.registers[CARD, r.BAR[0].offset] = 0x9000_0000
    slot.bench.status |= latched
    await slot.reconcile()
    slot.finish_pciehp(CARD_IDENTITY)
    await slot.reconcile()
    slot.take_from_pciehp()
    await slot.run_for(3)
    assert (slot.bench.hand_overs, slot.bench.written, slot.bench.opened) == ([HandOverAction.KEEP], [], [])
    assert (slot.device().present, slot.device().generation, states(slot)) == (True, 1, [])
    assert len(slot.published(EventType.DEVICE_KEPT)) == (latched == LINK_CHANGED)


async def test_under_lockdown_an_event_that_cannot_be_cleared_causes_no_flood_of_hand_overs():
    slot = await start_slot(locked_down=True)
    for _ in range(20):
        slot.finish_pciehp(CARD_IDENTITY)
        slot.take_from_pciehp()
        slot.bench.status |= LINK_CHANGED
        await slot.reconcile()
    assert slot.bench.hand_overs == [HandOverAction.KEEP]


# --- Progress ---


async def test_actor_is_late_while_its_rounds_fail_and_not_while_it_waits_for_the_kernel(slot):
    def lose_reply():
        raise NoReply("fabric")

    contain(slot, KernelActivity.RECOVERING, presence_follows_link=False)
    await slot.run_for(2 * FAST_SETTINGS.allowed_s)
    assert not slot.actor.is_late

    slot.bench.on_read = lose_reply
    for _ in range(3):
        with pytest.raises(NoReply):
            await slot.reconcile()
        await asyncio.sleep(FAST_SETTINGS.allowed_s / 2)
    assert slot.actor.is_late

    slot.bench.on_read = lambda: None
    await slot.reconcile()
    assert not slot.actor.is_late


async def test_failing_hand_over_is_repeated_slowly(slot):
    """The fabric's reply means only that the hand-over has started. If the bind fails, the slot is protected again."""

    def fail_bind():
        if slot.bench.delays:
            slot.bench.delays = ()
            slot.take_from_pciehp()

    slot.bench.on_read = fail_bind
    slot.bench.pull()
    await slot.run_for(10)
    assert 2 <= len(slot.bench.hand_overs) <= 12


# --- A driver that resets its own card ---

ACCELERATOR = msgspec.structs.replace(CARD_IDENTITY, class_code=0x120000)


@pytest.fixture
async def accelerator():
    slot = ProtectedSlotLab(ROOT)
    await slot.start_with_card(ACCELERATOR)
    return slot


def restore_card(slot, bar, command):
    slot.bench.registers.update({(CARD, r.BAR[0].offset): bar, (CARD, r.COMMAND.offset): command})


@pytest.mark.parametrize(
    ("driver", "bar", "is_kept"),
    [("xocl", 0x9000_0000, False), ("xocl", 0xC001, True), ("pci-stub", 0x9000_0000, True), (None, 0x9000_0000, True)],
)
async def test_p4_a_card_that_is_restored_without_decoding_is_replaced_if_it_needs_that(driver, bar, is_kept):
    slot = ProtectedSlotLab(ROOT)
    slot.bus.driver = driver
    await slot.start_with_card(ACCELERATOR)
    reset_card(slot, ACCELERATOR)
    restore_card(slot, bar, 0)
    assert await is_kept_for(slot, 20) is is_kept


@pytest.mark.parametrize(
    ("commands", "bar", "is_kept"),
    [([0, 0], 0x9000_0000, True), ([0, 0], 0, False), ([0, 0, 6], 0x9000_0000, False), ([0x400], 0x9000_0000, False)],
)
async def test_p3_a_card_needs_no_decoding_after_a_reset_if_it_had_none_before(accelerator, commands, bar, is_kept):
    for command in commands:
        restore_card(accelerator, 0x9000_0000, command)
        assert await is_kept_for(accelerator, 1 if command == r.Command.INTX_DISABLE else 20)
    reset_card(accelerator, ACCELERATOR)
    restore_card(accelerator, bar, 0)
    assert await is_kept_for(accelerator, 20) is is_kept


@pytest.mark.parametrize("in_band", [False, True])
async def test_p3_a_card_that_its_driver_resets_and_restores_is_kept(accelerator, in_band):
    accelerator.bench.pull()
    accelerator.bench.status |= 0 if in_band else PRESENT
    call_later = asyncio.get_running_loop().call_later
    call_later(0.3, reset_card, accelerator, ACCELERATOR)  # the link has trained
    call_later(5, restore_card, accelerator, 0x9000_0000, int(r.Command.MEMORY_SPACE))
    assert await is_kept_for(accelerator, 20)
    assert accelerator.published(EventType.DEVICE_KEPT)


@pytest.mark.parametrize(("event", "within_s"), [("reset", 8), ("swapped", 1), ("pulled", 5)])
async def test_p4_an_accelerator_that_is_not_restored_is_handed_over(accelerator, event, within_s):
    if event == "pulled":
        accelerator.bench.pull()
    else:
        reset_card(accelerator, msgspec.structs.replace(ACCELERATOR, device=1) if event == "swapped" else ACCELERATOR)
    clock, handed_over_at = asyncio.get_running_loop().time, []
    accelerator.bench.on_hand_over, started = lambda: handed_over_at.append(clock()), clock()
    await accelerator.run_for(within_s)
    assert accelerator.bench.hand_overs == [HandOverAction.REPLACE]
    assert handed_over_at[0] - started < within_s  # in virtual time

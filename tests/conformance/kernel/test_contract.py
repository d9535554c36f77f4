"""What the services rely on in a kernel. The same checks run on the model, and on Linux in QEMU."""

import asyncio

from holdfast.services.kernel.events import KernelEventType as Kind
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import KernelActivity, PortService, UseKind
from holdfast.shared.protocol.requests import ChannelState, DriverStep, Vote

from .testbeds import NIC, NVME, SLOTS, SLOW, until

NOTIFICATIONS = reg.SlotControl.HOTPLUG_INTERRUPT_ENABLE | reg.SlotControl.LINK_STATE_CHANGED_ENABLE
REACTION_S = 2.0  # a kernel that was going to react would have begun to


def contract(check):
    """Turn a check of a `KernelUnderTest` into a test."""

    def test(run_on_kernel):
        run_on_kernel(check)

    return test


async def is_link_up(bed, slot):
    return await bed.read(slot.port, reg.LINK_STATUS) & reg.LinkStatus.LINK_ACTIVE


async def drop_link(bed, slot):
    """Take the link down as a tool would, and wait until the card responds again."""
    bed.act("drop", slot)

    async def responds():
        return await bed.read(slot.card, reg.VENDOR_ID) not in {reg.NO_VENDOR, reg.RRS_VENDOR_ID}

    await until(responds)


async def read_bar(bed, slot):
    return await bed.read(slot.card, reg.BAR[0]) & ~0xF


# --- pciehp ---


@contract
async def test_ports_have_their_services_and_cards_their_drivers(bed):
    for slot in SLOTS:
        assert PortService.HOTPLUG | PortService.AER | PortService.DPC in await bed.kernel.bound_services(slot.port)
        assert {slot.port, slot.card} <= {*await bed.hardware.enumerate(slot.port)}
        assert bed.host.driver_name(slot.card) == slot.driver
        assert bed.host.find_recovery_port(slot.card) == bed.host.find_recovery_port(slot.port) == slot.port
        assert bed.host.list_endpoints(slot.port) == (slot.card,)
        uses = await bed.kernel.find_device_uses((slot.port, slot.card))
        assert [use.name for use in uses if use.kind is UseKind.DRIVER_BOUND] == [slot.driver]


@contract
async def test_unbinding_pciehp_disables_notifications_and_keeps_the_card(bed):
    before = bed.registration(SLOW)
    await bed.unbind_pciehp(SLOW)
    assert await bed.kernel.unbound_services(SLOW.port) == PortService.HOTPLUG
    assert not await bed.read(SLOW.port, reg.SLOT_CONTROL) & NOTIFICATIONS
    await bed.wait_for_event(SLOW.port, Kind.PORT_DRIVER_CHANGED)

    await bed.kernel.bind_services(SLOW.port, PortService.HOTPLUG)
    await bed.wait_for_changes()
    await asyncio.sleep(REACTION_S)
    assert await bed.read(SLOW.port, reg.SLOT_CONTROL) & NOTIFICATIONS == NOTIFICATIONS
    assert bed.registration(SLOW) == before


@contract
async def test_pciehp_removes_a_pulled_card_and_enumerates_the_next(bed):
    bed.act("pull", SLOW)
    await bed.wait_for_event(SLOW.card, Kind.DEVICE_REMOVED)
    assert bed.event_kinds(SLOW.card) == [Kind.DRIVER_UNBOUND, Kind.DEVICE_REMOVED]
    await bed.wait_for_event(SLOW.port, Kind.SLOT_CHANGED)
    assert not bed.host.has_function(SLOW.card)

    bed.act("seat", SLOW)
    await bed.wait_for_card(SLOW)
    await bed.wait_for_event(SLOW.card, Kind.DEVICES_CHANGED)
    await bed.wait_for_event(SLOW.card, Kind.FUNCTION_FOUND)
    assert await read_bar(bed, SLOW)


@contract
async def test_pciehp_takes_a_link_drop_for_a_removal(bed):
    before = bed.registration(SLOW)
    bed.act("drop", SLOW)
    await bed.wait_for_card(SLOW, other_than=before)


@contract
async def test_without_pciehp_a_pull_is_only_latched_and_a_bind_removes_the_card(bed):
    before = bed.registration(SLOW)
    await bed.unbind_pciehp(SLOW)
    bed.act("pull", SLOW)
    await asyncio.sleep(REACTION_S)
    assert bed.registration(SLOW) == before
    assert await bed.read(SLOW.card, reg.VENDOR_ID) == reg.NO_VENDOR
    assert await bed.read(SLOW.port, reg.SLOT_STATUS) & reg.SlotStatus.PRESENCE_CHANGED

    await bed.kernel.hand_over(SLOW.port, HandOverAction.KEEP, ())
    await until(lambda: bed.registration(SLOW) is None)


@contract
async def test_without_pciehp_a_new_card_waits_for_the_bind(bed):
    bed.act("pull", SLOW)
    await until(lambda: bed.registration(SLOW) is None)
    await bed.unbind_pciehp(SLOW)
    bed.act("seat", SLOW)
    await until(lambda: is_link_up(bed, SLOW))
    await asyncio.sleep(REACTION_S)
    assert bed.registration(SLOW) is None

    await bed.kernel.hand_over(SLOW.port, HandOverAction.KEEP, ())
    await bed.wait_for_card(SLOW)


@contract
async def test_a_link_drop_clears_the_card_and_a_hand_over_enumerates_it_again(bed):
    before = bed.registration(SLOW)
    await bed.unbind_pciehp(SLOW)
    await drop_link(bed, SLOW)
    assert (bed.registration(SLOW), await read_bar(bed, SLOW)) == (before, 0)

    await bed.kernel.hand_over(SLOW.port, HandOverAction.KEEP, ())
    await bed.wait_for_card(SLOW, other_than=before)
    assert await read_bar(bed, SLOW)


@contract
async def test_a_hand_over_replaces_a_card_on_request(bed):
    before = bed.registration(SLOW)
    await bed.unbind_pciehp(SLOW)
    await bed.kernel.hand_over(SLOW.port, HandOverAction.REPLACE, ())
    await bed.wait_for_card(SLOW, other_than=before)
    assert await bed.has_pciehp(SLOW)


# --- Driver calls ---


@contract
async def test_an_unbound_driver_is_rebound_by_the_next_process(bed):
    before = bed.registration(SLOW)
    assert (await bed.call(SLOW, DriverStep.RESET_PREPARE)).vote is Vote.UNBOUND
    assert (await bed.call(SLOW, DriverStep.UNBIND)).vote is Vote.NONE
    assert bed.host.driver_name(SLOW.card) is None
    await bed.wait_for_event(SLOW.card, Kind.DRIVER_UNBOUND)

    bed.host = bed.new_host()
    assert bed.host.drivers.unbound_functions == (SLOW.card,)
    for _ in range(2):
        assert (await bed.call(SLOW, DriverStep.BIND)).driver == SLOW.driver
    assert (bed.registration(SLOW), bed.host.drivers.unbound_functions) == (before, ())


@contract
async def test_only_nvme_is_restarted_in_place(bed):
    assert (await bed.call(NVME, DriverStep.SLOT_RESET)).vote is Vote.RECOVERED
    assert (await bed.call(NIC, DriverStep.SLOT_RESET)).vote is Vote.NO_HANDLER
    assert (await bed.call(NIC, DriverStep.ERROR_DETECTED)).vote is Vote.NO_HANDLER
    assert [bed.host.driver_name(slot.card) for slot in (NVME, NIC)] == [NVME.driver, NIC.driver]


@contract
async def test_a_reset_by_the_kernel_restores_the_card_and_is_hidden_from_pciehp(bed):
    for slot, vote in ((NVME, Vote.RECOVERED), (SLOW, Vote.UNBOUND)):
        before = bed.registration(slot), await read_bar(bed, slot)
        result = await bed.call(slot, DriverStep.RESET)
        await asyncio.sleep(REACTION_S)
        assert (result.vote, result.driver) == (vote, slot.driver)
        assert (bed.registration(slot), await read_bar(bed, slot)) == before
        assert (Kind.DRIVER_UNBOUND in bed.event_kinds(slot.card)) is (vote is Vote.UNBOUND)


# --- Recoveries ---


@contract
async def test_pciehp_ignores_a_fast_containment(bed):
    before = bed.registration(NIC)
    bed.act("dpc", NIC)
    await bed.wait_for_event(NIC.port, Kind.RECOVERED)
    await bed.wait_for_event(NIC.port, Kind.LINK_CHANGE_IGNORED)
    assert bed.registration(NIC) == before


@contract
async def test_pciehp_removes_a_card_whose_recovery_is_slow(bed):
    bed.act("dpc", SLOW)
    await bed.wait_for_event(SLOW.card, Kind.DEVICE_REMOVED)


@contract
async def test_without_pciehp_a_slow_recovery_is_visible_and_keeps_the_card(bed):
    before = bed.registration(SLOW), await read_bar(bed, SLOW)
    await bed.unbind_pciehp(SLOW)
    bed.events.clear()
    bed.act("dpc", SLOW)

    async def is_recovering():
        return await bed.activity(SLOW) is KernelActivity.RECOVERING

    await until(is_recovering)
    assert await bed.host.is_recovering()
    assert await bed.activity(NIC) is KernelActivity.IDLE
    await bed.wait_for_event(SLOW.port, Kind.RECOVERED)
    await bed.wait_for_event(SLOW.card, Kind.RECOVERY_NOTIFIED)
    kinds = [kind for kind in bed.event_kinds(SLOW.port) if kind is not Kind.PORT_DRIVER_CHANGED]
    assert kinds == [Kind.CONTAINED, Kind.RECOVERED]
    assert (bed.registration(SLOW), await read_bar(bed, SLOW)) == before
    assert await bed.read(SLOW.port, reg.SLOT_STATUS) & reg.SlotStatus.LINK_STATE_CHANGED


@contract
async def test_a_recovery_without_a_driver_fails_and_the_card_is_enumerated_again(bed):
    before = bed.registration(SLOW)
    await bed.unbind_pciehp(SLOW)
    await bed.call(SLOW, DriverStep.UNBIND)
    bed.act("dpc", SLOW)
    await bed.wait_for_event(SLOW.port, Kind.RECOVERY_FAILED)
    await until(lambda: bed.kernel.get_failed_recovery_age(SLOW.port, bed.topology) is not None)
    assert (bed.registration(SLOW), await read_bar(bed, SLOW)) == (before, 0)

    await bed.call(SLOW, DriverStep.BIND)
    await bed.call(SLOW, DriverStep.UNBIND, channel=ChannelState.FROZEN)
    await bed.call(SLOW, DriverStep.BIND)
    await bed.wait_for_card(SLOW, other_than=before)
    assert await read_bar(bed, SLOW)

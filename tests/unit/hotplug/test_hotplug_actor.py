"""The slot actor: its register writes and the events that it publishes."""

import asyncio
from typing import Any

import msgspec
import pytest

from holdfast.services.hotplug.slot_actor import SlotActor
from holdfast.shared.pcie import RegisterValue, Topology
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Operation, Role, Verb
from holdfast.shared.protocol.requests import SlotReport, SlotState
from holdfast.shared.runtime import Requester
from holdfast.shared.runtime.ports import WakeReason
from tests.unit.hotplug.hotplug_bench import (
    AER,
    CARD,
    CARD_IDENTITY,
    COMMAND_ENABLED,
    ENDPOINT,
    EXPRESS,
    LINK_CHANGED,
    PORT,
    PRESENCE_CHANGED,
    PRESENT,
    ROOT,
    SlotLab,
)

pytestmark = pytest.mark.virtual_time


async def test_running_card_is_registered_at_startup_without_writes(lab: SlotLab) -> None:
    lab.bench.insert(command=COMMAND_ENABLED)
    lab.set_topology(Topology((ROOT, ENDPOINT)))
    await lab.reconcile(WakeReason.START)
    assert lab.state() is SlotState.ON
    assert lab.device().generation == 1
    assert [(operation.function, operation.mask) for operation in lab.bench.written] == [
        (PORT, int(r.SlotControl.POWER_FAULT_ENABLE))
    ]
    assert lab.published(EventType.SLOT_RECONCILED)


async def test_p3_restart_keeps_the_generation(lab: SlotLab) -> None:
    await lab.start_with_card()
    actor = lab.actor
    await lab.host.registry.load()
    lab.actor = SlotActor(PORT, lab.host)
    await lab.reconcile(WakeReason.START)
    lab.actor.cancel_scheduled_reconcile()
    lab.actor = actor
    assert lab.device().generation == 1
    assert not lab.published(EventType.DEVICE_ADDED)


async def test_p4_a_removal_is_acted_on_exactly_once(lab: SlotLab) -> None:
    await lab.start_with_card()
    lab.bench.pull()
    for _ in range(3):
        await lab.reconcile()
    assert lab.state() is SlotState.OFF
    assert len(lab.published(EventType.DEVICE_REMOVED)) == len(lab.published(EventType.LINK_DOWN)) == 1
    assert not lab.device().present
    assert lab.bench.status == 0
    assert lab.bench.opened == lab.bench.closed
    channels = [data["to"] for data in lab.published(EventType.DEVICE_CHANNEL)]
    assert channels == ["frozen"]


async def test_insertion_brings_the_card_up_and_configures_it(lab: SlotLab) -> None:
    await lab.reconcile(WakeReason.START)
    lab.bench.insert()
    lab.bench.status |= PRESENCE_CHANGED | LINK_CHANGED
    await lab.reconcile()
    assert lab.state() is SlotState.ON
    assert lab.device().driver == "nvme"
    assert lab.bench.registers[CARD, r.BAR[0].offset] == 0x9000_0000
    assert lab.bench.registers[CARD, r.COMMAND.offset] == COMMAND_ENABLED
    assert lab.bench.status == PRESENT
    assert [data["to"] for data in lab.published(EventType.SLOT_CHANGED)] == ["power_on", "on"]
    (bound,) = lab.bus.calls
    assert bound.lease is not None
    assert bound.lease.startswith("slot-")
    assert bound.token > 0


@pytest.mark.parametrize("evidence", ["dpc", "fatal", "lease"])
async def test_p3_link_down_during_recovery_is_deferred_and_stays_latched(lab: SlotLab, evidence: str) -> None:
    await lab.start_with_card()
    lab.bench.status |= LINK_CHANGED
    lab.bench.set_link(up=False)
    if evidence == "dpc":
        lab.bench.set_dpc(triggered=True)
    elif evidence == "fatal":
        lab.bench.registers[PORT, AER + r.UNCORRECTABLE_STATUS.offset] = int(r.Uncorrectable.MALFORMED_TLP)
        lab.bench.registers[PORT, AER + r.UNCORRECTABLE_SEVERITY.offset] = r.UNCORRECTABLE_FATAL_DEFAULT
    else:
        lab.bench.start_recovery("r1")
    for _ in range(3):
        await lab.reconcile()
    assert lab.state() is SlotState.ON
    assert lab.bench.status & LINK_CHANGED
    assert not lab.bench.written
    assert len(lab.published(EventType.SLOT_DEFERRED)) == 1


async def test_p3_same_device_after_link_flap_is_kept(lab: SlotLab) -> None:
    """The change bit must be cleared, or the next change raises no interrupt."""
    await lab.start_with_card()
    lab.bench.status |= LINK_CHANGED
    await lab.reconcile()
    assert lab.bench.status == PRESENT
    assert lab.device().generation == 1
    assert len(lab.published(EventType.DEVICE_KEPT)) == len(lab.published(EventType.SLOT_IGNORED)) == 1


async def test_p3_device_kept_is_published_once_per_lease(lab: SlotLab) -> None:
    await lab.start_with_card()
    lab.bench.start_recovery("r1")
    await lab.reconcile()
    assert lab.device().channel == "frozen"
    lab.bench.end_recovery()
    for _ in range(2):
        await lab.reconcile(WakeReason.LEASE_ENDED)
    assert [data["lease"] for data in lab.published(EventType.DEVICE_KEPT)] == ["r1"]
    assert lab.device().channel == "normal"


async def test_p3_channels_stay_frozen_while_contained_without_lease(lab: SlotLab) -> None:
    await lab.start_with_card()
    lab.bench.start_recovery("r1")
    await lab.reconcile()
    lab.bench.end_recovery()
    lab.bench.set_dpc(triggered=True)  # DPC triggers again
    await lab.reconcile(WakeReason.LEASE_ENDED)
    assert lab.device().channel == "frozen"


async def test_p10_change_is_not_ignored_if_link_drops_before_the_clear(lab: SlotLab) -> None:
    await lab.start_with_card()
    lab.bench.opened.clear()
    lab.bench.status |= LINK_CHANGED

    def pull() -> None:
        if lab.bench.opened:  # the read under the lease; the clear comes next
            lab.bench.on_read = lambda: None
            asyncio.get_running_loop().call_soon(lab.bench.pull)

    lab.bench.on_read = pull
    await lab.reconcile()
    assert not lab.published(EventType.SLOT_IGNORED)
    assert len(lab.published(EventType.DEVICE_REMOVED)) == 1


async def test_orphaned_slot_operation_is_closed(lab: SlotLab) -> None:
    lab.bench.start_recovery("slot-orphan")
    lab.bench.leases = [msgspec.structs.replace(lab.bench.leases[0], role=Role.HOTPLUG)]
    await lab.reconcile(WakeReason.START)
    assert lab.bench.closed[0] == "slot-orphan"


async def test_p5_recovery_may_preempt_an_orphaned_slot_operation(lab: SlotLab) -> None:
    lab.bench.start_recovery("slot-orphan")
    lab.bench.leases = [msgspec.structs.replace(lab.bench.leases[0], role=Role.HOTPLUG)]
    lab.bench.fenced = True
    await lab.reconcile(WakeReason.START)
    assert not lab.bench.closed


async def test_p7_no_driver_is_unbound_after_unnoticed_lease_loss(
    lab: SlotLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    await lab.start_with_card()
    lab.bus.calls.clear()

    async def lost_after(*operations: Any, **more: Any) -> Any:
        values = await lab.bench.execute(*operations, **more)
        lab.bench.fenced = True
        return values

    monkeypatch.setattr(lab.host.fabric, "execute", lost_after)
    lab.fake("power_off")
    await lab.reconcile()
    assert lab.bench.opened
    assert not lab.bus.calls


async def test_p4_swap_during_a_lease_is_detected_without_latched_events(lab: SlotLab) -> None:
    await lab.start_with_card()
    lab.bench.start_recovery("r1")
    await lab.reconcile()
    lab.bench.insert(msgspec.structs.replace(CARD_IDENTITY, device=0x0A55))
    lab.bench.end_recovery()
    other = msgspec.structs.replace(ENDPOINT, identity=msgspec.structs.replace(CARD_IDENTITY, device=0x0A55))
    enumerate_again = lab.bench._perform

    def perform(operation: Operation) -> RegisterValue:
        value = enumerate_again(operation)
        if operation.verb is Verb.ENUMERATE and value:
            lab.bench.topology = Topology((ROOT, other))
        return value

    lab.bench._perform = perform  # type: ignore[method-assign]
    await lab.reconcile(WakeReason.LEASE_ENDED)
    assert len(lab.published(EventType.DEVICE_REMOVED)) == len(lab.published(EventType.DEVICE_ADDED)) == 1
    assert not lab.published(EventType.DEVICE_KEPT)
    assert lab.device().generation == 2
    assert lab.device().identity.device == 0x0A55


async def test_p5_recovery_interrupts_card_bring_up_at_once(lab: SlotLab) -> None:
    await lab.reconcile(WakeReason.START)
    lab.bench.insert(link=False)
    lab.bench.status |= PRESENCE_CHANGED
    reconciling = asyncio.create_task(lab.reconcile())
    await asyncio.sleep(0.05)
    assert lab.state() is SlotState.POWER_ON
    lab.bench.start_recovery("r1")
    lab.deliver_event(EventType.LEASE_OPENED, "r1")
    await reconciling
    assert lab.state() is SlotState.OFF
    assert not lab.published(EventType.SLOT_NOT_READY), "the wait for the link was not waited for"
    assert not lab.bench.closed[1:], "an absorbed lease is not ours to close"
    lab.bench.end_recovery()
    lab.bench.set_link(up=True)
    await lab.reconcile(WakeReason.LEASE_ENDED)
    assert lab.state() is SlotState.ON
    assert len(lab.published(EventType.DEVICE_ADDED)) == 1


async def test_p10_power_off_events_name_the_requester(lab: SlotLab) -> None:
    await lab.start_with_card()
    lab.fake("power_off").requester = Requester("alice")
    await lab.reconcile()
    assert {data["why"].endswith(", by alice") for data in lab.published(EventType.DEVICE_REMOVED)} == {True}
    (change,) = (data for data in lab.published(EventType.SLOT_CHANGED) if data["to"] == "power_off")
    assert (change["on_request"], change["requested_by"]) == (True, "alice")


async def test_p5_preempted_power_off_stops_at_once_and_is_retried(lab: SlotLab) -> None:
    await lab.start_with_card()
    lab.bus.slow = asyncio.Event()
    request = lab.fake("power_off")
    reconciling = asyncio.create_task(lab.reconcile())
    await asyncio.sleep(0.02)
    (reply,) = request.replies
    assert isinstance(reply, SlotReport)
    assert reply.state is SlotState.POWER_OFF
    lab.bench.start_recovery("r1")
    now = asyncio.get_running_loop().time()
    lab.deliver_event(EventType.LEASE_OPENED, "r1")
    await reconciling
    assert asyncio.get_running_loop().time() == now, "neither the driver nor the next heartbeat was waited for"
    assert lab.state() is SlotState.ON
    lab.bus.slow = None
    lab.bench.end_recovery()
    await lab.reconcile(WakeReason.LEASE_ENDED)
    assert lab.state() is SlotState.OFF
    await lab.reconcile(WakeReason.POLL)
    assert lab.state() is SlotState.OFF, "switched off on purpose: it stays off"
    assert len(request.replies) == 1


async def test_p5_power_off_preempted_after_removal_still_completes(lab: SlotLab) -> None:
    """The link may be up by then, so the slot would be enabled again if the request were forgotten."""
    await lab.start_with_card()

    def preempt(operation: Operation) -> None:
        if operation.verb is Verb.READ_MODIFY_WRITE and operation.function == CARD:  # the last write before removal
            lab.bench.start_recovery("r1")

    lab.bench.on_execute = preempt
    lab.fake("power_off")
    await lab.reconcile()
    lab.bench.on_execute = lambda _: None
    assert lab.device().present is False
    assert lab.actor.status_report().state is SlotState.POWER_OFF
    lab.bench.end_recovery()
    await lab.reconcile(WakeReason.LEASE_ENDED)
    assert lab.state() is SlotState.OFF
    assert lab.actor.status_report().state is SlotState.OFF
    await lab.reconcile()
    assert lab.state() is SlotState.OFF
    assert not lab.published(EventType.DEVICE_ADDED)


async def test_power_request_during_recovery_is_refused_with_the_lease(lab: SlotLab) -> None:
    await lab.start_with_card()
    lab.bench.start_recovery("r1")
    request = lab.fake("power_off")
    await lab.reconcile()
    (reply,) = request.replies
    assert isinstance(reply, Refused)
    assert reply.reason is Reason.LEASE_CONFLICT
    assert reply.lease is not None
    assert reply.lease.id == "r1"


@pytest.mark.parametrize("closed", [True, False], ids=["a mask whose lease has closed", "an orphan"])
async def test_p10_enables_are_restored_only_if_still_clear_under_the_lease(lab: SlotLab, closed: bool) -> None:
    """A lease may restore the bits that it masked between the read of the registers and that of the leases."""
    await lab.start_with_card()
    key = PORT, EXPRESS + r.SLOT_CONTROL.offset
    before = lab.bench.registers[key]
    lab.bench.registers[key] = before & ~int(r.MASKED_SLOT_ENABLES)

    def unmasked() -> None:
        if closed:
            lab.bench.registers[key] = before

    lab.bench.on_open = unmasked
    await lab.reconcile()
    assert lab.bench.registers[key] & int(r.MASKED_SLOT_ENABLES) == before & int(r.MASKED_SLOT_ENABLES)
    assert bool(lab.published(EventType.SLOT_RECONCILED)) is not closed


@pytest.mark.parametrize(("occupied", "shown"), [(True, r.Indicator.ON), (False, r.Indicator.OFF)])
async def test_leftover_blinking_indicator_is_set_to_the_slot_state(
    lab: SlotLab, occupied: bool, shown: r.Indicator
) -> None:
    assert ROOT.slot_capabilities is not None
    port = msgspec.structs.replace(ROOT, slot_capabilities=ROOT.slot_capabilities | r.SlotCapabilities.POWER_INDICATOR)
    if occupied:
        await lab.start_with_card()
    lab.set_topology(Topology((port, ENDPOINT) if occupied else (port,)))
    key = PORT, EXPRESS + r.SLOT_CONTROL.offset
    lab.bench.registers[key] |= r.Indicator.BLINK << r.POWER_INDICATOR_SHIFT
    await lab.reconcile()
    assert (lab.bench.registers[key] & r.POWER_INDICATOR) >> r.POWER_INDICATOR_SHIFT == shown


async def test_power_on_of_an_empty_slot_is_refused(lab: SlotLab) -> None:
    request = lab.fake("power_on")
    await lab.reconcile(WakeReason.START)
    (reply,) = request.replies
    assert isinstance(reply, Refused)
    assert reply.reason is Reason.ABSENT


async def test_p9_all_ones_port_causes_no_action(lab: SlotLab) -> None:
    await lab.start_with_card()
    lab.bench.pull()
    lab.bench.port_unresponsive = True
    await lab.reconcile()
    assert lab.state() is SlotState.ON
    assert not lab.events
    assert not lab.bench.written


async def test_rebind_increments_generation_once_per_lease(lab: SlotLab) -> None:
    await lab.start_with_card()
    lab.bench.start_recovery("r1")
    lab.bench.end_recovery(rebound=True)
    for _ in range(2):
        await lab.reconcile(WakeReason.LEASE_ENDED)
    await lab.host.registry.load()
    await lab.reconcile(WakeReason.START)
    assert lab.device().generation == 2
    assert len(lab.published(EventType.DEVICE_REBOUND)) == 1


async def test_channels_stay_frozen_while_callbacks_are_pending(lab: SlotLab) -> None:
    await lab.start_with_card()
    lab.bench.start_recovery("r1")
    lab.bench.end_recovery(callbacks_pending=True)
    await lab.reconcile(WakeReason.LEASE_ENDED)
    assert lab.device().channel == "frozen"
    lab.bench.end_recovery()
    await lab.reconcile(WakeReason.LEASE_ENDED)
    assert lab.device().channel == "normal"


async def test_persistent_power_fault_is_reported_once_and_masked(lab: SlotLab) -> None:
    """CVE-2021-47617: a fault that asserts again on every clear must not loop, nor keep MSI from firing."""
    await lab.start_with_card()
    fault = int(r.SlotStatus.POWER_FAULT_DETECTED)
    lab.bench.status |= fault

    def assert_again() -> None:
        lab.bench.status |= fault

    lab.bench.on_read = assert_again
    for _ in range(3):
        await lab.reconcile(WakeReason.POLL)
    assert [data["lasts"] for data in lab.published(EventType.SLOT_POWER_FAULT)] == [True]
    control = lab.bench.registers[PORT, EXPRESS + r.SLOT_CONTROL.offset]
    assert not control & r.SlotControl.POWER_FAULT_ENABLE
    assert lab.state() is SlotState.ON


async def test_card_without_link_is_not_retried_at_once(lab: SlotLab) -> None:
    lab.bench.insert(link=False)
    await lab.reconcile(WakeReason.START)
    for _ in range(2):
        await lab.reconcile(WakeReason.POLL)
    assert lab.state() is SlotState.OFF
    assert [data["why"] for data in lab.published(EventType.SLOT_NOT_READY)] == ["the link did not come up"]

"""Closing a lease, queries, and the acknowledgement of errors."""

import pytest

from holdfast.services.fabric.leases.queries import related_ports_filter
from holdfast.services.fabric.rules.heartbeats import HeartbeatTracker, heartbeat_age
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.config_access import modify_op_at, read_op_at, write_op_at
from holdfast.shared.protocol.fabric import (  # fmt: skip
    AcknowledgeErrors,
    Close,
    Closed,
    Executed,
    FunctionResult,
    Heartbeat,
    LeaseList,
    ListLeases,
    Priority,
    ReadPortState,
    ReadRegisters,
    RegisterValues,
    Role,
    Scope,
)
from tests import port_bench

from .fabric_requests import BRIDGE_CONTROL, SBR, acquire_lease, execute_ops, refusal_reason
from .fake_hardware import (
    ACTIVE,
    CARD,
    CHANGED,
    DOWN,
    ENABLES,
    ERROR_MASK,
    ERROR_STATUS,
    LINK_STATUS,
    NESTED,
    OTHER,
    OTHER_CARD,
    PRESENT,
    ROOT,
    SLOT_CONTROL,
    SLOT_STATUS,
    SURPRISE_DOWN,
    UP,
    FabricRig,
    FakeHardware,
    make_config_space,
)


async def test_p2_close_restores_exactly_the_saved_bits(rig: FabricRig) -> None:
    rig.hardware.set(DOWN, SLOT_CONTROL, 0x1020)  # PDCE was off
    rig.hardware.set(DOWN, ERROR_MASK, SURPRISE_DOWN, 4)
    before = {
        port: (rig.hardware.get(port, SLOT_CONTROL), rig.hardware.get(port, ERROR_MASK, 4)) for port in (ROOT, DOWN)
    }
    lease = await acquire_lease(rig, ROOT)
    await execute_ops(rig, lease, 1, modify_op_at(ROOT, SLOT_CONTROL, 2, mask=0x1, value=0x1))
    rig.hardware.take_down(ROOT, UP, DOWN, CARD, NESTED)
    rig.hardware.bring_up(ROOT, UP, DOWN, CARD, NESTED)
    rig.hardware.latch(ROOT, CHANGED)
    closed = await rig.send(Close(token=lease.token))
    assert {item.result for item in closed.outcomes} == {FunctionResult.RECOVERED}
    assert rig.hardware.get(ROOT, SLOT_STATUS) & CHANGED == 0
    after = {
        port: (rig.hardware.get(port, SLOT_CONTROL), rig.hardware.get(port, ERROR_MASK, 4)) for port in (ROOT, DOWN)
    }
    assert after == before | {ROOT: (before[ROOT][0] | 1, before[ROOT][1])}, "a bit set meanwhile is not taken back"
    assert [event.port for event in rig.events("lease.unmasked")] == [DOWN, ROOT], "deepest first"


@pytest.mark.parametrize("swapped", [CARD, NESTED])
async def test_p4_any_replaced_function_leaves_events_latched(rig: FabricRig, swapped: Address) -> None:
    """The kernel checks only function 0."""
    lease = await acquire_lease(rig, ROOT)
    rig.hardware.take_down(DOWN, CARD, NESTED)
    rig.hardware.spaces[swapped] = make_config_space(reg.DeviceType.ENDPOINT, serial=0x99)
    rig.hardware.bring_up(DOWN, CARD, NESTED)
    rig.hardware.latch(DOWN, CHANGED)
    closed = await rig.send(Close(token=lease.token))
    assert [item.function for item in closed.outcomes if item.result is FunctionResult.REPLACED] == [CARD, NESTED]
    assert rig.hardware.get(DOWN, SLOT_STATUS) & CHANGED == CHANGED
    assert rig.hardware.enables(DOWN) == ENABLES


async def test_p4_replaced_card_leaves_events_latched_for_hotplug(rig: FabricRig) -> None:
    lease = await acquire_lease(rig, OTHER)
    rig.hardware.take_down(OTHER, OTHER_CARD)
    rig.hardware.spaces[OTHER_CARD] = make_config_space(reg.DeviceType.ENDPOINT, serial=0x99)
    rig.hardware.bring_up(OTHER, OTHER_CARD)
    closed = await rig.send(Close(token=lease.token))
    (outcome,) = (item for item in closed.outcomes if item.function == OTHER_CARD)
    assert (outcome.result, outcome.changed_fields) == (FunctionResult.REPLACED, ("serial",))
    assert rig.hardware.get(OTHER, SLOT_STATUS) & CHANGED == CHANGED
    assert rig.hardware.enables(OTHER) == ENABLES


async def test_p4_reseated_card_is_replaced_despite_same_identity(
    rig: FabricRig,
) -> None:
    pins = rig.hardware.get(OTHER, SLOT_CONTROL) | reg.SlotControl.IN_BAND_PRESENCE_DISABLE
    rig.hardware.set(OTHER, SLOT_CONTROL, int(pins))
    lease = await acquire_lease(rig, OTHER)
    rig.hardware.latch(OTHER, int(reg.SlotStatus.PRESENCE_CHANGED))
    closed = await rig.send(Close(token=lease.token))
    assert {item.function: item.result for item in closed.outcomes}[OTHER_CARD] is FunctionResult.REPLACED
    assert rig.hardware.get(OTHER, SLOT_STATUS) & reg.SlotStatus.PRESENCE_CHANGED


async def test_p4_reseated_card_is_replaced_despite_unresponsive_function(rig: FabricRig) -> None:
    pins = rig.hardware.get(DOWN, SLOT_CONTROL) | reg.SlotControl.IN_BAND_PRESENCE_DISABLE
    rig.hardware.set(DOWN, SLOT_CONTROL, int(pins))
    lease = await acquire_lease(rig, DOWN)
    rig.hardware.latch(DOWN, int(reg.SlotStatus.PRESENCE_CHANGED))
    rig.hardware.unresponsive.add(NESTED)
    closed = await rig.send(Close(token=lease.token))
    outcomes = {item.function: item.result for item in closed.outcomes}
    assert (outcomes[CARD], outcomes[NESTED]) == (FunctionResult.REPLACED, FunctionResult.FAILED)


@pytest.mark.parametrize(("present", "result"), [(0, FunctionResult.REMOVED), (PRESENT, FunctionResult.FAILED)])
async def test_unresponsive_card_is_removed_or_failed_by_presence(
    rig: FabricRig, present: int, result: FunctionResult
) -> None:
    lease = await acquire_lease(rig, OTHER)
    rig.hardware.take_down(OTHER, OTHER_CARD)
    rig.hardware.set(OTHER, SLOT_STATUS, CHANGED | present)
    closed = await rig.send(Close(token=lease.token))
    assert [item.result for item in closed.outcomes] == [FunctionResult.RECOVERED, result]
    assert rig.hardware.enables(OTHER) == ENABLES


async def test_repeated_close_gets_same_reply(rig: FabricRig) -> None:
    lease = await acquire_lease(rig, OTHER)
    first = await rig.send(Close(token=lease.token))
    await rig.restart()
    assert await rig.send(Close(token=lease.token)) == first


async def test_p10_late_heartbeat_is_an_event_only_for_a_fenced_holder(
    rig: FabricRig,
) -> None:
    """Requests are serialized, so a heartbeat that was sent during the close is handled after it."""
    closed = await acquire_lease(rig, OTHER)
    await rig.send(Close(token=closed.token))
    assert refusal_reason(await rig.send(Heartbeat(token=closed.token))) is Reason.FENCED
    assert not rig.events("lease.refused")
    below = await acquire_lease(rig, DOWN)
    await acquire_lease(rig, ROOT)
    assert refusal_reason(await rig.send(Heartbeat(token=below.token))) is Reason.FENCED
    assert [event.lease for event in rig.events("lease.refused")] == [below.id]


async def test_p2_lease_stays_open_while_hardware_is_unresponsive(rig: FabricRig) -> None:
    lease = await acquire_lease(rig, OTHER)
    rig.hardware.unresponsive |= set(rig.hardware.spaces)
    assert refusal_reason(await rig.send(Close(token=lease.token))) is Reason.PRECONDITION_FAILED
    rig.hardware.unresponsive.clear()
    assert isinstance(await rig.send(Close(token=lease.token)), Closed)
    assert rig.hardware.enables(OTHER) == ENABLES


async def test_closing_a_slot_operation_writes_nothing(rig: FabricRig) -> None:
    slot = await acquire_lease(rig, OTHER, Priority.SLOT_OPERATION)
    rig.hardware.writes.clear()
    assert (await rig.send(Close(token=slot.token), Role.HOTPLUG)).outcomes == ()
    assert rig.hardware.writes == []


# --- Queries and acknowledgements ---


async def test_lease_list_hides_tokens_and_includes_closed_leases(rig: FabricRig) -> None:
    lease = await acquire_lease(rig, DOWN)
    lease_list = await rig.send(ListLeases(port=CARD), None)
    assert isinstance(lease_list, LeaseList)
    assert [(item.id, item.token) for item in lease_list.leases] == [(lease.id, 0)]
    assert (await rig.send(ListLeases(port=OTHER), None)).leases == ()
    assert (await rig.send(ListLeases(port=ROOT), None)).leases == (), "a lease below does not cover the port above"
    await rig.send(Close(token=lease.token))
    assert [item.lease.id for item in (await rig.send(ListLeases(port=CARD), None)).retired] == [lease.id]


async def test_port_state_has_registers_and_related_leases(rig: FabricRig) -> None:
    lease = await acquire_lease(rig, DOWN)
    operations = (read_op_at(ROOT, 0, 2),)
    for port, concerned in ((ROOT, [lease.id]), (CARD, [lease.id]), (OTHER, [])):
        reply = await rig.send(ReadPortState(port=port, operations=operations), None)
        assert reply.values == (0x8086,)
        assert [item.id for item in reply.related_leases.leases] == concerned
    assert all((item.token, item.functions, item.slots) == (0, (), ()) for item in reply.related_leases.leases)
    assert (
        await rig.send(ReadPortState(port=Address.parse("77:00.0"), operations=operations), None)
    ).reason is Reason.UNKNOWN_PORT
    wrong = ReadPortState(port=ROOT, operations=(write_op_at(ROOT, 4, 2, 0),))
    assert (await rig.send(wrong, None)).reason is Reason.POLICY


async def test_port_state_omits_closed_leases_that_the_sender_has(rig: FabricRig) -> None:
    lease = await acquire_lease(rig, DOWN)
    await rig.send(Close(token=lease.token))
    for known, sent in (
        ({}, [lease.id]),
        ({"known_retired": ("other",)}, [lease.id]),
        ({"known_retired": (lease.id,)}, []),
    ):
        reply = await rig.send(ReadPortState(port=ROOT, operations=(), **known), None)
        assert [retired.lease.id for retired in reply.related_leases.retired] == sent
        assert reply.retired_ids == (lease.id,)


def test_event_collector_is_related_to_its_endpoints() -> None:
    is_related = related_ports_filter(port_bench.TOPOLOGY, port_bench.COLLECTOR)
    picked = [item.address for item in port_bench.TOPOLOGY if is_related(item.address)]
    assert picked == [port_bench.COLLECTOR, port_bench.INTEGRATED, port_bench.INTEGRATED_3]


async def test_p9_reads_are_values_or_none(rig: FabricRig) -> None:
    rig.hardware.unresponsive.add(CARD)
    reply = await rig.send(
        ReadRegisters(operations=(read_op_at(CARD, 0, 2), read_op_at(CARD, 0x0C, 1), read_op_at(ROOT, 0, 2))), None
    )
    assert isinstance(reply, RegisterValues)
    assert reply.values == (None, None, 0x8086)
    assert (
        refusal_reason(await rig.send(ReadRegisters(operations=(write_op_at(ROOT, 0, 2, 0),)), None)) is Reason.POLICY
    )


async def test_uncorrectable_status_is_cleared_only_under_a_lease(rig: FabricRig) -> None:
    rig.hardware.set(CARD, ERROR_STATUS, 0x4000, 4)
    rig.hardware.set(CARD, 0x110, 0x40, 4)
    clear = AcknowledgeErrors(operations=(write_op_at(CARD, ERROR_STATUS, 4, 0x4000),))
    assert refusal_reason(await rig.send(clear, Role.AER)) is Reason.POLICY
    assert isinstance(
        await rig.send(AcknowledgeErrors(operations=(write_op_at(CARD, 0x110, 4, 0x40),)), Role.AER), Executed
    )
    assert (
        refusal_reason(
            await rig.send(AcknowledgeErrors(operations=(write_op_at(ROOT, BRIDGE_CONTROL, 2, SBR),)), Role.AER)
        )
        is Reason.POLICY
    )
    await acquire_lease(rig, ROOT, scope=Scope.DRIVER_CALLBACKS)
    assert isinstance(await rig.send(clear, Role.AER), Executed)
    assert rig.hardware.get(CARD, ERROR_STATUS, 4) == rig.hardware.get(CARD, 0x110, 4) == 0


async def test_heartbeat_age_counts_from_last_accepted_command(rig: FabricRig) -> None:
    lease = await acquire_lease(rig, ROOT)
    rig.fabric._activity._times_by_key[lease.id] = rig.fabric._activity._times_by_key[lease.id]._replace(
        last_heartbeat_at=0.0
    )
    assert (await rig.send(ListLeases(), None)).leases[0].heartbeat_age_s > 0
    await rig.send(Heartbeat(token=lease.token))
    assert (await rig.send(ListLeases(), None)).leases[0].heartbeat_age_s < 1


def test_fake_hardware_starts_with_links_up() -> None:
    assert FakeHardware().get(ROOT, LINK_STATUS) == ACTIVE


def test_p7_heartbeat_age_excludes_a_stall_of_the_fabric() -> None:
    activity = HeartbeatTracker()
    activity.record_heartbeat("before", 1.0)
    activity.record_heartbeat("after", 12.0)  # the fabric had already resumed
    activity.exclude_fabric_stall(10.0, 12.5)
    assert [heartbeat_age(activity.get_times(lease, 14.0), 14.0) for lease in ("before", "after")] == [3.0, 1.5]

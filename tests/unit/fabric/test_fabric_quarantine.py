"""Quarantine: which leases and writes are allowed, and that the slot ends in its original state (P2)."""

from typing import Any

import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.config_access import modify_op_at, write_op_at
from holdfast.shared.protocol.fabric import Close, Closed, FunctionResult, Priority, Role, Scope, TakeOver

from .fabric_requests import DISABLE, TRIGGER, acquire_lease, execute_ops, make_open_request, refusal_reason, role_of
from .fake_hardware import (
    CARD,
    CHANGED,
    DOWN,
    DPC_STATUS,
    ENABLES,
    LINK_CONTROL,
    NESTED,
    OTHER,
    PRESENT,
    ROOT,
    SLOT_CONTROL,
    SLOT_STATUS,
    UP,
    FabricRig,
    make_config_space,
    run_ready_tasks,
)
from .quarantine_helpers import (
    DLLSCE,
    HOLD_DOWN_METHODS,
    IN_BAND_DISABLE,
    PDC,
    PDCE,
    contain,
    disable_link,
    open_release_lease,
    quarantine_port,
    query_leases,
)


@pytest.mark.parametrize("by", HOLD_DOWN_METHODS)
async def test_close_records_quarantine_and_enables_only_presence_events(rig: FabricRig, by: str) -> None:
    closed = await quarantine_port(rig, by=by)
    assert isinstance(closed, Closed)
    results = {item.function: item.result for item in closed.outcomes}
    assert results == {
        DOWN: FunctionResult.RECOVERED,
        CARD: FunctionResult.QUARANTINED,
        NESTED: FunctionResult.QUARANTINED,
    }
    assert rig.hardware.enables(DOWN) == PDCE
    assert not rig.hardware.surprise_down_masked(DOWN)
    assert rig.hardware.get(DOWN, SLOT_STATUS) & CHANGED == 0, "what latched was our own doing"
    (record,) = (await query_leases(rig)).quarantines
    assert (record.port, record.why) == (DOWN, "three failures in a row")
    assert [(slot.port, slot.enables) for slot in record.slots] == [(DOWN, ENABLES)]
    assert {item.address for item in record.functions} == {DOWN, CARD, NESTED}
    (event,) = rig.events("quarantine.entered")
    assert (event.port, event.data) == (DOWN, {"why": record.why, "held_by": by})


async def test_out_of_band_presence_that_changed_stays_latched_for_hotplug(rig: FabricRig) -> None:
    """Another card may have been inserted while the port was being quarantined, which releases the quarantine."""
    rig.hardware.set(DOWN, SLOT_CONTROL, rig.hardware.get(DOWN, SLOT_CONTROL) | IN_BAND_DISABLE)
    await quarantine_port(rig)
    assert rig.hardware.get(DOWN, SLOT_STATUS) & CHANGED == PDC


async def test_port_that_is_not_held_down_cannot_be_quarantined(rig: FabricRig) -> None:
    lease = await acquire_lease(rig, DOWN)
    assert refusal_reason(await rig.send(Close(token=lease.token, quarantine=(DOWN,)))) is Reason.POLICY
    assert refusal_reason(await rig.send(Close(token=lease.token, quarantine=(OTHER,)))) is Reason.OUTSIDE_SUBTREE
    assert refusal_reason(await rig.send(Close(token=lease.token, quarantine=(CARD,)))) is Reason.OUTSIDE_SUBTREE
    assert (await query_leases(rig)).leases != ()
    assert (await query_leases(rig)).quarantines == ()
    slot = await rig.send(make_open_request(OTHER, Priority.SLOT_OPERATION), Role.HOTPLUG)
    refused = await rig.send(Close(token=slot.lease.token, quarantine=(OTHER,)), Role.HOTPLUG)
    assert refusal_reason(refused) is Reason.POLICY


async def test_a_reset_bit_elsewhere_still_refuses_the_close(rig: FabricRig) -> None:
    lease = await acquire_lease(rig, ROOT)
    await disable_link(rig, lease, 1, DOWN, CARD, NESTED)
    await execute_ops(rig, lease, 2, modify_op_at(ROOT, LINK_CONTROL, 2, mask=DISABLE, value=DISABLE))
    assert refusal_reason(await rig.send(Close(token=lease.token, quarantine=(DOWN,)))) is Reason.IN_RESET


OPEN_REQUESTS = {
    "recovery on the port": (DOWN, Priority.RECOVERY, Scope.LINK_RESET, Reason.QUARANTINED),
    "flr below": (CARD, Priority.USER, Scope.NO_MASK, Reason.QUARANTINED),
    "hold on the port": (DOWN, Priority.HOLD, Scope.LINK_RESET, Reason.QUARANTINED),
    "slot operation on the port": (DOWN, Priority.SLOT_OPERATION, Scope.NO_MASK, None),
    "recovery above": (ROOT, Priority.RECOVERY, Scope.LINK_RESET, None),
    "recovery aside": (OTHER, Priority.RECOVERY, Scope.LINK_RESET, None),
}


@pytest.mark.parametrize("case", OPEN_REQUESTS)
async def test_which_leases_may_be_opened_at_a_quarantine(rig: FabricRig, case: str) -> None:
    await quarantine_port(rig)
    port, priority, scope, expected = OPEN_REQUESTS[case]
    reply = await rig.send(make_open_request(port, priority, scope), role_of(priority))
    assert (refusal_reason(reply) if expected else None) is expected
    if expected:
        assert f"holdfast quarantine release {DOWN}" in reply.message


async def test_a_slot_operation_below_the_port_is_refused(rig: FabricRig) -> None:
    await quarantine_port(rig, ROOT)
    refused = await rig.send(make_open_request(DOWN, Priority.SLOT_OPERATION), Role.HOTPLUG)
    assert refusal_reason(refused) is Reason.QUARANTINED


@pytest.mark.parametrize("by", HOLD_DOWN_METHODS)
async def test_p2_release_restores_the_enables_from_before_the_first_lease(rig: FabricRig, by: str) -> None:
    rig.hardware.set(DOWN, SLOT_CONTROL, rig.hardware.get(DOWN, SLOT_CONTROL) & ~PDCE)
    before = {port: rig.hardware.spaces[port].to_bytes() for port in (ROOT, DOWN)}
    await quarantine_port(rig, by=by)
    (record,) = (await query_leases(rig)).quarantines
    lease = (await open_release_lease(rig)).lease
    assert lease.quarantine_lease == record.lease, "whose journal knows what drivers were told"
    assert [(item.port, item.enables) for item in lease.slots] == [(DOWN, DLLSCE)]
    assert (lease.pending_cleanup.contained, lease.pending_cleanup.link_disabled) == (
        ((DOWN,), ()) if by == "dpc" else ((), (DOWN,))
    )
    assert (await query_leases(rig)).quarantines == ()
    assert [event.data for event in rig.events("quarantine.lifted")] == [{"by": "me"}]
    await execute_ops(
        rig,
        lease,
        1,
        modify_op_at(DOWN, LINK_CONTROL, 2, mask=DISABLE, value=0),
        write_op_at(DOWN, DPC_STATUS, 2, TRIGGER),
    )
    rig.hardware.bring_up(DOWN, CARD, NESTED)
    closed = await rig.send(Close(token=lease.token))
    assert {item.result for item in closed.outcomes} == {FunctionResult.RECOVERED}
    assert {port: rig.hardware.spaces[port].to_bytes() for port in (ROOT, DOWN)} == before


async def test_only_coordinator_releases_and_only_a_quarantined_port(rig: FabricRig) -> None:
    assert refusal_reason(await open_release_lease(rig)) is Reason.POLICY
    await quarantine_port(rig)
    assert refusal_reason(await open_release_lease(rig, CARD)) is Reason.POLICY, "exactly the port"
    assert refusal_reason(await open_release_lease(rig, ROOT)) is Reason.POLICY
    for priority, scope in ((Priority.HOLD, Scope.LINK_RESET), (Priority.RECOVERY, Scope.DRIVER_CALLBACKS)):
        assert (
            refusal_reason(await rig.send(make_open_request(DOWN, priority, scope, releases_quarantine=True)))
            is Reason.POLICY
        )
    slot = make_open_request(DOWN, Priority.SLOT_OPERATION, releases_quarantine=True)
    assert refusal_reason(await rig.send(slot, Role.HOTPLUG)) is Reason.ROLE_NOT_ALLOWED
    assert len((await query_leases(rig)).quarantines) == 1


async def test_repeated_release_gets_the_same_lease(rig: FabricRig) -> None:
    await quarantine_port(rig)
    request = make_open_request(DOWN, cause="lift", releases_quarantine=True)
    first = await rig.send(request)
    assert (await rig.send(request)).lease == first.lease


async def test_released_port_can_be_quarantined_again(rig: FabricRig) -> None:
    await quarantine_port(rig)
    lease = (await open_release_lease(rig)).lease
    closed = await rig.send(Close(token=lease.token, quarantine=(DOWN,), why="still nothing"))
    assert isinstance(closed, Closed)
    (record,) = (await query_leases(rig)).quarantines
    assert [(slot.port, slot.enables) for slot in record.slots] == [(DOWN, ENABLES)]
    assert {item.address for item in record.functions} == {DOWN, CARD, NESTED}


# --- Restarts ---


async def test_restarted_fabric_keeps_the_quarantine_and_its_functions(rig: FabricRig) -> None:
    await quarantine_port(rig)
    before = (await query_leases(rig)).quarantines[0]
    await rig.restart()
    (after,) = (await query_leases(rig)).quarantines
    assert (after.port, after.slots, after.functions) == (before.port, before.slots, before.functions)
    assert rig.ledger.state.topology.find(CARD) is not None
    assert rig.hardware.enables(DOWN) == PDCE


async def test_after_power_loss_slot_is_masked_then_held_down_again(rig: FabricRig) -> None:
    await quarantine_port(rig)
    rig.hardware.set(DOWN, DPC_STATUS, 0)
    rig.hardware.set(DOWN, SLOT_CONTROL, rig.hardware.get(DOWN, SLOT_CONTROL) | ENABLES)
    rig.hardware.unresponsive.clear()
    rig.hardware.writes.clear()
    await rig.restart()
    assert [(address, offset) for address, offset, _, _ in rig.hardware.writes] == [
        (DOWN, SLOT_CONTROL),
        (DOWN, LINK_CONTROL),
    ]
    assert rig.hardware.enables(DOWN) == PDCE
    assert rig.hardware.get(DOWN, LINK_CONTROL) & DISABLE
    assert [event.data["held_by"] for event in rig.events("quarantine.entered")][-1] == "link_disable"


async def test_interrupted_close_still_quarantines_after_a_takeover(rig: FabricRig) -> None:
    lease = await acquire_lease(rig, DOWN)
    await contain(rig, lease, 1, DOWN, CARD, NESTED)
    rig.hardware.after_read = _lose_hardware_during_close(rig)
    refused = await rig.send(Close(token=lease.token, quarantine=(DOWN,), why="storm"))
    assert refusal_reason(refused) is Reason.PRECONDITION_FAILED
    rig.hardware.after_read = lambda *_: None
    taken_over = await rig.send(TakeOver(id=lease.id, holder="successor"))
    rig.hardware.unresponsive -= {ROOT, UP, DOWN}
    assert isinstance(await rig.send(Close(token=taken_over.lease.token)), Closed)
    assert [(item.port, item.why) for item in (await query_leases(rig)).quarantines] == [(DOWN, "storm")]


def _lose_hardware_during_close(rig: FabricRig) -> Any:
    def after_read(address: Address, offset: int) -> None:
        if (address, offset) == (DOWN, 0) and rig.ledger.state.leases[0].closing:
            rig.hardware.unresponsive |= {ROOT, UP, DOWN}

    return after_read


async def test_lease_list_has_the_quarantines_that_cover_a_port(rig: FabricRig) -> None:
    await quarantine_port(rig)
    await run_ready_tasks()
    assert [item.port for item in (await query_leases(rig, CARD)).quarantines] == [DOWN]
    assert (await query_leases(rig, ROOT)).quarantines == ()
    rig.fabric._activity._times_by_key[f"quarantine {DOWN}"] = rig.fabric._activity._times_by_key[
        f"quarantine {DOWN}"
    ]._replace(opened_at=0)
    assert (await query_leases(rig)).quarantines[0].age_s > 0


async def test_quarantined_slot_still_reports_an_inserted_card(rig: FabricRig) -> None:
    await quarantine_port(rig)
    rig.hardware.set(DOWN, SLOT_STATUS, PRESENT | PDC)
    assert rig.hardware.enables(DOWN) & PDCE


async def test_other_slots_of_the_lease_close_normally(rig: FabricRig) -> None:
    lease = await acquire_lease(rig, ROOT)
    await contain(rig, lease, 1, DOWN, CARD, NESTED)
    rig.hardware.latch(ROOT, CHANGED)
    closed = await rig.send(Close(token=lease.token, quarantine=(DOWN,), why="storm"))
    results = {item.function: item.result for item in closed.outcomes}
    assert results == dict.fromkeys((ROOT, UP, DOWN), FunctionResult.RECOVERED) | dict.fromkeys(
        (CARD, NESTED), FunctionResult.QUARANTINED
    )
    assert (rig.hardware.enables(ROOT), rig.hardware.get(ROOT, SLOT_STATUS) & CHANGED) == (ENABLES, 0)
    assert not rig.hardware.surprise_down_masked(ROOT)
    (record,) = (await query_leases(rig)).quarantines
    assert [slot.port for slot in record.slots] == [DOWN]
    assert {item.address for item in record.functions} == {DOWN, CARD, NESTED}


async def test_p4_card_swapped_during_quarantine_is_replaced_at_release(rig: FabricRig) -> None:
    await quarantine_port(rig)
    lease = (await open_release_lease(rig)).lease
    rig.hardware.spaces[CARD] = make_config_space(reg.DeviceType.ENDPOINT, serial=0x99)
    await execute_ops(rig, lease, 1, write_op_at(DOWN, DPC_STATUS, 2, TRIGGER))
    rig.hardware.bring_up(DOWN, CARD, NESTED)
    closed = await rig.send(Close(token=lease.token))
    assert [item.function for item in closed.outcomes if item.result is FunctionResult.REPLACED] == [CARD, NESTED]
    assert rig.hardware.get(DOWN, SLOT_STATUS) & CHANGED == CHANGED
    assert rig.hardware.enables(DOWN) == ENABLES


async def test_p1_restart_under_a_lease_above_keeps_its_mask(rig: FabricRig) -> None:
    """Holding a port down again must not unmask a slot that a lease has masked."""
    await quarantine_port(rig, by="link_disable")
    await acquire_lease(rig, ROOT)
    rig.hardware.set(DOWN, LINK_CONTROL, 0)
    rig.hardware.writes.clear()
    await rig.restart()
    assert rig.hardware.get(DOWN, LINK_CONTROL) & DISABLE
    assert [offset for address, offset, _, _ in rig.hardware.writes if address == DOWN] == [LINK_CONTROL]
    assert rig.hardware.enables(DOWN) == 0


async def test_slow_functions_below_quarantine_are_kept_after_power_loss(rig: FabricRig) -> None:
    await quarantine_port(rig)
    rig.hardware.set(DOWN, DPC_STATUS, 0)
    await rig.restart()
    assert {CARD, NESTED} <= {function.address for function in rig.ledger.state.topology}


async def test_p2_restart_in_quarantine_does_not_snapshot_its_mask(rig: FabricRig) -> None:
    """Otherwise a slot that is unreachable later would be restored with the mask of a long-released quarantine."""
    await quarantine_port(rig, by="link_disable")
    slot = await acquire_lease(rig, DOWN, Priority.SLOT_OPERATION)
    await execute_ops(rig, slot, 1, write_op_at(DOWN, SLOT_CONTROL, 2, rig.hardware.get(DOWN, SLOT_CONTROL)))
    await rig.send(Close(token=slot.token), Role.HOTPLUG)
    await rig.restart()
    lease = (await open_release_lease(rig)).lease
    await execute_ops(rig, lease, 1, modify_op_at(DOWN, LINK_CONTROL, 2, mask=DISABLE, value=0))
    rig.hardware.bring_up(DOWN, CARD, NESTED)
    await rig.send(Close(token=lease.token))
    rig.hardware.take_down(ROOT, UP, DOWN, CARD, NESTED)
    lease = await acquire_lease(rig, ROOT)
    assert [(item.port, item.enables, item.surprise_down_masked) for item in lease.slots] == [
        (ROOT, ENABLES, False),
        (DOWN, ENABLES, False),
    ]


async def test_p2_slots_below_a_quarantined_port_are_restored_too(rig: FabricRig) -> None:
    rig.hardware.set(DOWN, SLOT_CONTROL, rig.hardware.get(DOWN, SLOT_CONTROL) & ~PDCE)
    lease = await acquire_lease(rig, ROOT)
    await contain(rig, lease, 1, ROOT, UP, DOWN, CARD, NESTED)
    await rig.send(Close(token=lease.token, quarantine=(ROOT, ROOT), why="storm"))
    assert len((await query_leases(rig)).quarantines) == 1
    assert [event.port for event in rig.events("lease.unmasked")] == [ROOT], "what is behind it is still the record's"
    lease = (await open_release_lease(rig, ROOT)).lease
    assert [(item.port, item.enables) for item in lease.slots] == [(ROOT, ENABLES), (DOWN, DLLSCE)]
    await execute_ops(rig, lease, 1, write_op_at(ROOT, DPC_STATUS, 2, TRIGGER))
    rig.hardware.bring_up(ROOT, UP, DOWN, CARD, NESTED)
    await rig.send(Close(token=lease.token))
    assert (rig.hardware.enables(ROOT), rig.hardware.enables(DOWN)) == (ENABLES, DLLSCE)
    assert not rig.hardware.surprise_down_masked(DOWN)

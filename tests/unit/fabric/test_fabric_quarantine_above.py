"""Leases above, beside and on a quarantined port: the limits on each, and the state that they inherit."""

import pytest

from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.config_access import modify_op_at, write_op_at
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Close, Closed, FunctionResult, Opened, Operation, Priority, Role, Verb

from .fabric_requests import (
    BRIDGE_CONTROL,
    DISABLE,
    SBR,
    TRIGGER,
    acquire_lease,
    execute_ops,
    make_open_request,
    refusal_reason,
)
from .fake_hardware import (
    CARD,
    DOWN,
    DPC_STATUS,
    ENABLES,
    LINK_CONTROL,
    NESTED,
    ROOT,
    SLOT_CONTROL,
    SLOT_STATUS,
    UP,
    FabricRig,
)
from .quarantine_helpers import DLLSCE, PDC, PDCE, contain, open_release_lease, quarantine_port, query_leases


async def test_lease_above_leaves_the_quarantined_subtree_alone(rig: FabricRig) -> None:
    await quarantine_port(rig, by="link_disable")
    lease = await acquire_lease(rig, ROOT)
    assert lease.quarantined == (DOWN,)
    assert {item.address for item in lease.functions} == {ROOT, UP, DOWN}
    assert [(item.port, item.enables, item.surprise_down_masked) for item in lease.slots] == [
        (ROOT, ENABLES, False),
        (DOWN, PDCE, None),
    ]
    assert rig.hardware.enables(DOWN) == 0
    assert lease.pending_cleanup.link_disabled == ()
    closed = await rig.send(Close(token=lease.token))
    assert {item.function: item.result for item in closed.outcomes} == dict.fromkeys(
        (ROOT, UP, DOWN), FunctionResult.RECOVERED
    )
    assert rig.hardware.enables(ROOT) == ENABLES
    assert rig.hardware.enables(DOWN) == PDCE
    assert not rig.hardware.surprise_down_masked(DOWN)


async def test_lease_above_may_hold_the_port_down_without_pending_cleanup(rig: FabricRig) -> None:
    await quarantine_port(rig, by="link_disable")
    lease = await acquire_lease(rig, ROOT)
    rig.hardware.set(DOWN, LINK_CONTROL, 0)  # a hot reset from above
    await execute_ops(rig, lease, 1, modify_op_at(DOWN, LINK_CONTROL, 2, mask=DISABLE, value=DISABLE))
    assert rig.hardware.get(DOWN, LINK_CONTROL) & DISABLE
    assert isinstance(await rig.send(Close(token=lease.token)), Closed)


FORBIDDEN_WRITES = {
    "link_disable": write_op_at(DOWN, LINK_CONTROL, 2, 0),
    "containment": write_op_at(DOWN, DPC_STATUS, 2, TRIGGER),
    "bus_reset": modify_op_at(DOWN, BRIDGE_CONTROL, 2, mask=SBR, value=SBR),
    "link_state_changed": modify_op_at(DOWN, SLOT_CONTROL, 2, mask=DLLSCE, value=DLLSCE),
    "behind": write_op_at(CARD, 0x04, 2, 6),
}


@pytest.mark.parametrize("case", FORBIDDEN_WRITES)
@pytest.mark.parametrize("who", ["a recovery above", "a slot operation"])
async def test_no_lease_may_release_the_link_of_a_quarantined_port(rig: FabricRig, case: str, who: str) -> None:
    await quarantine_port(rig)
    if who == "a slot operation":
        lease = await acquire_lease(rig, DOWN, Priority.SLOT_OPERATION)
    else:
        lease = await acquire_lease(rig, ROOT)
    assert refusal_reason(await execute_ops(rig, lease, 1, FORBIDDEN_WRITES[case])) is Reason.QUARANTINED


async def test_slot_operation_may_clear_events_and_enumerate_drops_nothing(rig: FabricRig) -> None:
    await quarantine_port(rig, by="link_disable")
    rig.hardware.latch(DOWN, PDC)
    slot = await acquire_lease(rig, DOWN, Priority.SLOT_OPERATION)
    answer = await execute_ops(
        rig, slot, 1, write_op_at(DOWN, SLOT_STATUS, 2, PDC), Operation(verb=Verb.ENUMERATE, function=DOWN)
    )
    assert answer.values == (PDC, 0)
    await rig.send(Close(token=slot.token), Role.HOTPLUG)
    assert rig.ledger.state.topology.find(CARD) is not None
    assert {item.address for item in (await open_release_lease(rig)).lease.functions} == {DOWN, CARD, NESTED}


async def test_p4_quarantine_ends_when_its_port_is_removed_with_its_card(rig: FabricRig) -> None:
    await quarantine_port(rig, by="link_disable")
    rig.hardware.take_down(ROOT, UP, DOWN, CARD, NESTED)
    slot = await acquire_lease(rig, ROOT, Priority.SLOT_OPERATION)
    await execute_ops(rig, slot, 1, Operation(verb=Verb.ENUMERATE, function=ROOT))
    assert rig.ledger.state.topology.find(DOWN) is None
    assert not (await query_leases(rig)).quarantines
    assert "was removed" in rig.events(EventType.QUARANTINE_RELEASED)[0].data["by"]
    rig.hardware.bring_up(ROOT, UP, DOWN, CARD, NESTED)
    await execute_ops(rig, slot, 2, Operation(verb=Verb.ENUMERATE, function=ROOT))
    await rig.send(Close(token=slot.token), Role.HOTPLUG)
    assert isinstance(await rig.send(make_open_request(DOWN, Priority.SLOT_OPERATION), Role.HOTPLUG), Opened)
    await rig.restart()
    assert not (await query_leases(rig)).quarantines


async def test_nested_quarantines_keep_separate_state(rig: FabricRig) -> None:
    await quarantine_port(rig, by="link_disable")
    await quarantine_port(rig, ROOT)
    assert refusal_reason(await open_release_lease(rig)) is Reason.QUARANTINED, "the port above it first"
    assert (
        refusal_reason(await rig.send(make_open_request(DOWN, Priority.SLOT_OPERATION), Role.HOTPLUG))
        is Reason.QUARANTINED
    )
    lease = (await open_release_lease(rig, ROOT)).lease
    assert lease.quarantined == (DOWN,)
    assert {item.address for item in lease.functions} == {ROOT, UP, DOWN}
    await execute_ops(rig, lease, 1, write_op_at(ROOT, DPC_STATUS, 2, TRIGGER))
    rig.hardware.bring_up(ROOT, UP, DOWN)
    assert isinstance(await rig.send(Close(token=lease.token)), Closed)
    assert (rig.hardware.enables(ROOT), rig.hardware.enables(DOWN)) == (ENABLES, PDCE)
    lease = (await open_release_lease(rig)).lease
    assert [(item.port, item.enables) for item in lease.slots] == [(DOWN, ENABLES)]


async def test_preempted_release_passes_on_the_saved_state(rig: FabricRig) -> None:
    await quarantine_port(rig, by="link_disable")
    await open_release_lease(rig)
    lease = await acquire_lease(rig, ROOT)
    assert lease.quarantined == ()
    assert lease.pending_cleanup.link_disabled == (DOWN,)
    assert [(item.port, item.enables, item.surprise_down_masked) for item in lease.slots] == [
        (ROOT, ENABLES, False),
        (DOWN, ENABLES, False),
    ]


async def test_p7_preempted_holder_cannot_quarantine(rig: FabricRig) -> None:
    lease = await acquire_lease(rig, DOWN)
    await contain(rig, lease, 1, DOWN, CARD, NESTED)
    successor = await acquire_lease(rig, ROOT)
    assert successor.pending_cleanup.contained == (DOWN,)
    assert refusal_reason(await rig.send(Close(token=lease.token, quarantine=(DOWN,)))) is Reason.FENCED
    assert (await query_leases(rig)).quarantines == ()

"""On a host whose kernel drives the ports, every service that a lease unbinds is rebound, whatever dies (P2)."""

from pathlib import Path
from shlex import split

import msgspec
import pytest

from holdfast.services.fabric.hardware.interface import HardwareAvailable
from holdfast.services.fabric.leases.refresh import _snapshot_after_unbind
from holdfast.services.fabric.ledger.snapshot import FunctionSnapshot
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.config_access import modify_op_at
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.pcie import Address, Capabilities, Function, Identity
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.fabric import (
    AcknowledgeErrors,
    Close,
    Closed,
    Executed,
    FunctionResult,
    Mode,
    Open,
    Opened,
    Operation,
    PortService,
    Priority,
    Role,
    SavedFunction,
    SavedRegister,
    Scope,
    Use,
    UseKind,
    Verb,
)

from .fabric_requests import BRIDGE_CONTROL, SBR, acquire_lease, execute_ops, refusal_reason
from .fake_hardware import (
    CARD,
    CHANGED,
    DOWN,
    ERROR_STATUS,
    EXPRESS,
    NESTED,
    OTHER,
    OTHER_CARD,
    ROOT,
    SLOT_CONTROL,
    SLOT_STATUS,
    FabricRig,
    FakeHardware,
    make_real_host,
)

pytestmark = pytest.mark.virtual_time
HOTPLUG = PortService.HOTPLUG
COMMAND = reg.COMMAND.offset


def make_hold_request(port: Address = ROOT, **fields: object) -> Open:
    return msgspec.structs.replace(
        Open(id="x-1", port=port, priority=Priority.HOLD, cause="hold", holder="h"), **fields
    )


async def test_p1_mask_unbinds_pciehp_in_the_subtree_and_close_rebinds_it(tmp_path: Path) -> None:
    hardware, kernel = make_real_host()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    opened = await rig.send(make_hold_request())
    assert isinstance(opened, Opened)
    assert [port for port in (ROOT, DOWN, OTHER) if HOTPLUG not in kernel.bound[port]] == [ROOT, DOWN]
    assert all(PortService.AER in services for services in kernel.bound.values())
    assert isinstance(await rig.send(Close(token=opened.lease.token)), Closed)
    assert all(HOTPLUG in services for services in kernel.bound.values())
    assert (kernel.removed, kernel.handed_over) == ([], [])


async def test_p2_restarted_fabric_rebinds_what_it_unbound(tmp_path: Path) -> None:
    hardware, kernel = make_real_host()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    opened = await rig.send(make_hold_request())
    await rig.restart()
    assert HOTPLUG not in kernel.bound[ROOT]
    await rig.send(Close(token=opened.lease.token))
    assert all(HOTPLUG in services for services in kernel.bound.values())


async def test_p4_pciehp_is_told_to_replace_a_missing_card(tmp_path: Path) -> None:
    """pciehp assumes that a card that it knows is still there, and would not find a new card in its place."""
    hardware, kernel = make_real_host()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    opened = await rig.send(make_hold_request(DOWN))
    hardware.take_down(DOWN, CARD, NESTED)
    hardware.set(DOWN, 0x5A, CHANGED)  # and no card is detected any more
    await rig.send(Close(token=opened.lease.token))
    assert kernel.handed_over == [(DOWN, HandOverAction.REPLACE_POWERED)]
    assert HOTPLUG in kernel.bound[DOWN]
    assert hardware.get(DOWN, 0x5A) == CHANGED, "what latched is there for the kernel to find"


async def test_p4_one_silent_function_is_removed_without_the_rest_of_its_card(tmp_path: Path) -> None:
    hardware, kernel = make_real_host()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    opened = await rig.send(make_hold_request(DOWN))
    hardware.unresponsive.add(NESTED)
    await rig.send(Close(token=opened.lease.token))
    assert (kernel.removed, kernel.handed_over) == ([NESTED], [])
    assert HOTPLUG in kernel.bound[DOWN]


@pytest.mark.parametrize(
    ("mode", "role", "allowed"),
    [
        (Mode.OBSERVE, Role.COORDINATOR, False),
        (Mode.OBSERVE, Role.KERNEL, True),
        (Mode.GUARD, Role.COORDINATOR, True),
        (Mode.GUARD, Role.HOTPLUG, False),
        (Mode.OWN, Role.HOTPLUG, True),
    ],
)
async def test_mode_determines_which_roles_may_open_a_lease(
    tmp_path: Path, mode: Mode, role: Role, allowed: bool
) -> None:
    hardware, _ = make_real_host(mode)
    hardware.owned_ports = (ROOT,) if mode is Mode.OWN else ()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    priority = Priority.SLOT_OPERATION if role is Role.HOTPLUG else Priority.RECOVERY
    reply = await rig.send(
        Open(id="l", port=ROOT, priority=priority, scope=Scope.NO_MASK, cause="slot", holder="h"), role
    )
    assert isinstance(reply, Opened) is allowed
    if isinstance(reply, Refused):
        assert reply.reason is Reason.POLICY
        assert "HOLDFAST_MODE" in reply.message


async def test_p4_card_removed_before_a_hold_is_not_part_of_it(tmp_path: Path) -> None:
    hardware, kernel = make_real_host()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    removal = Open(
        id="k-1", port=DOWN, priority=Priority.SLOT_OPERATION, scope=Scope.NO_MASK, cause="slot", holder="kernel"
    )
    removing = await rig.send(removal, Role.KERNEL)
    hardware.take_down(DOWN, CARD, NESTED)
    hardware.set(DOWN, SLOT_STATUS, 0)
    await rig.fabric.receive(HardwareAvailable())
    await rig.send(Close(token=removing.lease.token), Role.KERNEL)
    hold_reply = await rig.send(make_hold_request(DOWN))
    closed = await rig.send(Close(token=hold_reply.lease.token))
    assert [item.function for item in closed.outcomes] == [DOWN]
    assert (kernel.removed, kernel.handed_over) == ([], [])


async def test_p6_kernel_lease_and_hold_exclude_each_other(tmp_path: Path) -> None:
    hardware, _ = make_real_host()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    recovery = Open(
        id="k-1", port=DOWN, priority=Priority.RECOVERY, scope=Scope.NO_MASK, cause="aer_fatal", holder="kernel"
    )
    opened = await rig.send(recovery, Role.KERNEL)
    refused = await rig.send(make_hold_request())
    assert refused.reason is Reason.LEASE_CONFLICT
    assert refused.lease.holder == "kernel"
    await rig.send(Close(token=opened.lease.token), Role.KERNEL)
    assert hardware.writes == []
    assert isinstance(await rig.send(make_hold_request()), Opened)
    again = Open(
        id="k-2", port=DOWN, priority=Priority.RECOVERY, scope=Scope.NO_MASK, cause="aer_fatal", holder="kernel"
    )
    assert (await rig.send(again, Role.KERNEL)).reason is Reason.LEASE_CONFLICT


async def test_reset_of_used_device_is_refused_unless_overridden(tmp_path: Path) -> None:
    hardware, kernel = make_real_host()
    kernel.uses = (
        Use(function=CARD, kind=UseKind.MOUNTED, name="/data", detail="/data (ext4 on nvme0n1)"),
        Use(function=CARD, kind=UseKind.DRIVER_BOUND, name="nvme"),
    )
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    refused = await rig.send(make_hold_request())
    assert refused.reason is Reason.IN_USE
    assert "/data (ext4 on nvme0n1)" in refused.message
    assert "--drivers unbind|keep --override /data" in refused.message
    assert isinstance(await rig.send(make_hold_request(OTHER)), Opened), "another port is free"
    assert isinstance(await rig.send(make_hold_request(overrides=("driver", "/data"), id="x-2")), Opened)


async def test_override_advice_is_shell_quoted(tmp_path: Path) -> None:
    hardware, kernel = make_real_host()
    label = "my disk; rm -rf ~ 'x"
    kernel.uses = (Use(function=CARD, kind=UseKind.MOUNTED, name=label),)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    refused = await rig.send(make_hold_request())
    assert split(refused.message.partition(" override with ")[2]) == ["--override", label]


async def test_function_reset_is_refused_only_if_that_function_is_in_use(tmp_path: Path) -> None:
    hardware, kernel = make_real_host()
    kernel.uses = (Use(function=CARD, kind=UseKind.MOUNTED, name="/data"),)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    within = Open(id="u-1", port=CARD, priority=Priority.USER, scope=Scope.NO_MASK, cause="user_reset", holder="c")
    assert (await rig.send(within)).reason is Reason.IN_USE
    assert isinstance(await rig.send(msgspec.structs.replace(within, port=NESTED)), Opened), "its neighbour is free"


@pytest.mark.parametrize("mode", [Mode.OBSERVE, Mode.GUARD])
async def test_nothing_is_written_without_a_lease_if_kernel_drives_slots(tmp_path: Path, mode: Mode) -> None:
    """Command Completed belongs to pciehp, and error status to the kernel's AER service."""
    hardware, _ = make_real_host(mode)
    hardware.set(ROOT, EXPRESS + reg.SLOT_CAPABILITIES.offset, int(reg.SlotCapabilities.HOTPLUG_CAPABLE), 4)
    hardware.latch(ROOT, int(reg.SlotStatus.COMMAND_COMPLETED))
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    clear = Operation(verb=Verb.WRITE, function=ROOT, offset=ERROR_STATUS + 0x0C, width=4, value=1)
    assert (await rig.send(AcknowledgeErrors(operations=(clear,)), Role.AER)).reason is Reason.POLICY
    assert hardware.writes == []


async def test_p10_externally_unbound_slot_is_an_orphan_and_repair_rebinds(
    tmp_path: Path,
) -> None:
    hardware, kernel = make_real_host()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    await kernel.unbind_services(OTHER, HOTPLUG)
    opened = await rig.send(make_hold_request())
    for _ in range(2):
        await rig.fabric._orphan_watch.scan()
    assert rig.fabric._orphan_watch.orphans == {OTHER}, "a lease explains the others"
    await rig.send(Close(token=opened.lease.token))
    repair = await rig.send(make_hold_request(OTHER, id="x-2", priority=Priority.USER, repairs_orphan=True))
    await rig.send(Close(token=repair.lease.token))
    assert HOTPLUG in kernel.bound[OTHER]


async def test_p3_lease_saves_the_current_driver_configuration(tmp_path: Path) -> None:
    """Drivers write config space without the fabric, whose snapshot was taken before any driver was bound."""
    hardware, _ = make_real_host()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    hardware.set(CARD, reg.COMMAND.offset, int(reg.Command.MEMORY_SPACE | reg.Command.BUS_MASTER))
    opened = await rig.send(make_hold_request(DOWN))
    saved = next(item for item in opened.lease.functions if item.address == CARD)
    assert [item.value for item in saved.registers if item.offset == reg.COMMAND.offset] == [0x0006]
    hardware.set(CARD, reg.COMMAND.offset, 0)
    widened = await rig.send(make_hold_request(DOWN))
    assert widened.lease.functions == opened.lease.functions, "what a reset has left is not taken for it"


@pytest.mark.parametrize("is_shared", [True, False])
async def test_p3_features_disabled_by_driver_unbind_stay_disabled(tmp_path: Path, is_shared: bool) -> None:
    """A rebound driver would fail on enabled virtual functions or page requests. Bits cleared by a reset do not count.

    On the simulator every write goes through the fabric. A driver never changes the saved state of a port.
    """
    hardware = make_real_host()[0] if is_shared else FakeHardware()
    for card in (CARD, NESTED):
        hardware.set(card, reg.BAR[0].offset, 0xF000_0000, 4)
        hardware.set(card, COMMAND, 0x6)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    await rig.send(make_hold_request())
    for function, value in ((DOWN, 0x4), (CARD, 0x2), (NESTED, 0x2)):
        hardware.set(function, COMMAND, value)
    hardware.set(NESTED, reg.BAR[0].offset, 0, 4)

    again = await rig.send(make_hold_request())
    assert isinstance(again, Opened)
    saved = {
        entry.address: next(item.value for item in entry.registers if item.offset == COMMAND)
        for entry in again.lease.functions
    }
    assert (saved[DOWN], saved[CARD], saved[NESTED]) == (0, 0x2 if is_shared else 0x6, 0x6)


@pytest.mark.parametrize("is_silent", [False, True])
def test_virtual_functions_are_dropped_when_their_driver_is_unbound(is_silent: bool) -> None:
    """A contained card cannot be made to disable them, so the restore must not enable them again."""
    identity = Identity(vendor=0x8086, device=0x154C, class_code=0x020000, revision=0, subsystem=0)
    endpoint = Function(CARD, reg.DeviceType.ENDPOINT, identity, Capabilities(sriov=0x200))
    control = SavedRegister(0x200 + reg.SRIOV_CONTROL.offset, 2, 0x19)
    physical = FunctionSnapshot(endpoint, registers=(control,))
    virtual = FunctionSnapshot(msgspec.structs.replace(endpoint, address=NESTED, physical_function=CARD))
    state = FabricState(snapshots=(physical, virtual))
    snapshots = (
        {}
        if is_silent
        else {CARD: FunctionSnapshot(endpoint, registers=(msgspec.structs.replace(control, value=0x18),))}
    )
    assert _snapshot_after_unbind(state, SavedFunction(address=NESTED, identity=identity), snapshots) is None
    resaved = _snapshot_after_unbind(
        state, SavedFunction(address=CARD, identity=identity, registers=(control,)), snapshots
    )
    assert resaved is not None
    assert [item.value for item in resaved.registers] == [0x18]


async def test_p1_no_reset_bit_is_written_while_pciehp_is_bound(tmp_path: Path) -> None:
    """With an attention button, pciehp sets none of the masked enables, so no register shows that it is bound."""
    hardware, kernel = make_real_host()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    kernel.refuses_unbind = True
    hardware.set(ROOT, SLOT_CONTROL, 0x01F1)
    lease = await acquire_lease(rig, ROOT)
    reset = modify_op_at(ROOT, BRIDGE_CONTROL, 2, mask=SBR, value=SBR)
    assert refusal_reason(await execute_ops(rig, lease, 1, reset)) is Reason.NOT_MASKED
    kernel.refuses_unbind = False
    assert isinstance(await execute_ops(rig, lease, 2, reset), Executed)


async def test_p1_hold_is_refused_while_pciehp_is_bound(tmp_path: Path) -> None:
    hardware, kernel = make_real_host()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    kernel.refuses_unbind = True
    assert refusal_reason(await rig.send(make_hold_request())) is Reason.LEASE_CONFLICT
    assert rig.ledger.state.leases == ()
    kernel.refuses_unbind = False
    assert isinstance(await rig.send(msgspec.structs.replace(make_hold_request(), id="x-2")), Opened)

    kernel.bound[ROOT] |= HOTPLUG  # another program rebinds pciehp while the tool runs
    kernel.refuses_unbind = True
    assert refusal_reason(await rig.send(msgspec.structs.replace(make_hold_request(), id="x-2"))) is Reason.NOT_MASKED
    assert rig.ledger.state.lease_by_id("x-2") is not None, "no lease ends under a program"


async def test_p4_outcome_is_decided_before_pciehp_is_rebound(tmp_path: Path) -> None:
    hardware, kernel = make_real_host()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    lease = (await rig.send(make_hold_request(OTHER))).lease
    hardware.set(OTHER_CARD, reg.DEVICE_ID.offset, 0x4711)
    bind = kernel.bind_services

    async def bind_and_reset(port: Address, services: PortService) -> None:
        await bind(port, services)
        hardware.unresponsive.add(OTHER_CARD)

    kernel.bind_services = bind_and_reset  # type: ignore[method-assign]
    closed = await rig.send(Close(token=lease.token))
    assert {item.function: item.result for item in closed.outcomes}[OTHER_CARD] is FunctionResult.REPLACED
    assert kernel.handed_over == [(OTHER, HandOverAction.REPLACE_POWERED)]


async def test_p3_card_swapped_below_a_switch_affects_no_other_device(tmp_path: Path) -> None:
    """pciehp would take the events latched at the port above for a change there, and remove the whole switch."""
    hardware, kernel = make_real_host()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    lease = (await rig.send(make_hold_request(ROOT))).lease
    for port in (ROOT, DOWN):
        hardware.latch(port, CHANGED)  # by the reset
    hardware.set(CARD, reg.DEVICE_ID.offset, 0x4711)
    closed = await rig.send(Close(token=lease.token))
    assert (kernel.removed, kernel.handed_over) == ([], [(DOWN, HandOverAction.REPLACE_POWERED)])
    assert hardware.get(DOWN, SLOT_STATUS) & CHANGED
    assert not hardware.get(ROOT, SLOT_STATUS) & CHANGED
    assert [item.function for item in closed.outcomes if item.result is not FunctionResult.RECOVERED] == [CARD]


async def test_p2_restored_slot_raises_no_interrupt_before_pciehp_is_bound(
    tmp_path: Path,
) -> None:
    """With a real pciehp the slots of a switch got no more interrupts, because the edge came while it was unbound."""
    hardware, _ = make_real_host()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    lease = (await rig.send(make_hold_request())).lease
    (saved,) = (item for function in lease.functions if function.address == DOWN for item in function.registers
                if item.offset == SLOT_CONTROL)  # fmt: skip
    assert not saved.value & reg.SlotControl.HOTPLUG_INTERRUPT_ENABLE

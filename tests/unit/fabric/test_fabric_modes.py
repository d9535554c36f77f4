"""On a host whose kernel drives the ports, every service that a lease unbinds is rebound, whatever dies (P2)."""

from pathlib import Path
from shlex import split

import msgspec
import pytest

from holdfast.services.fabric.hardware.interface import HardwareAvailable
from holdfast.services.fabric.leases.resaving import _snapshot_after_unbind
from holdfast.services.fabric.ledger.snapshot import FunctionSnapshot
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.pcie import Address, Capabilities, Function, Identity
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.config_access import modify_op_at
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
from holdfast.shared.protocol.requests import Injection

from .fabric_requests import BRIDGE_CONTROL, SBR, acquire_lease, execute_ops, make_hold_request, refusal_reason
from .fake_hardware import CARD, CHANGED, DOWN, NESTED, OTHER, OTHER_CARD, ROOT, FabricRig, FakeHardware
from .kernel_host import SLOTS, KernelHost

pytestmark = pytest.mark.virtual_time
HOTPLUG = PortService.HOTPLUG
COMMAND = reg.COMMAND.offset


def clears_slot_events(hardware: KernelHost, slot: Address) -> bool:
    """Return whether the fabric has cleared a presence or link change. pciehp clears them too, as it binds."""
    return any(value & CHANGED for value in hardware.values_written(slot, reg.SLOT_STATUS))


async def test_p1_mask_unbinds_pciehp_in_the_subtree_and_close_rebinds_it(tmp_path: Path) -> None:
    hardware = KernelHost()
    before = await hardware.read_services()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    opened = await rig.send(make_hold_request())
    assert isinstance(opened, Opened)
    assert hardware.slots_with_pciehp() == {OTHER}
    assert await hardware.read_services() == before | {slot: before[slot] & ~HOTPLUG for slot in (ROOT, DOWN)}
    assert isinstance(await rig.send(Close(token=opened.lease.token)), Closed)
    assert hardware.slots_with_pciehp() == SLOTS
    assert (hardware.removed, hardware.handed_over) == ([], [])


async def test_p2_restarted_fabric_rebinds_what_it_unbound(tmp_path: Path) -> None:
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    opened = await rig.send(make_hold_request())
    await rig.restart()
    assert ROOT not in hardware.slots_with_pciehp()
    await rig.send(Close(token=opened.lease.token))
    assert hardware.slots_with_pciehp() == SLOTS


async def test_p4_pciehp_is_told_to_replace_a_missing_card(tmp_path: Path) -> None:
    """pciehp assumes that a card that it knows is still there, and would not find a new card in its place."""
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    opened = await rig.send(make_hold_request(DOWN))
    hardware.inject(Injection.REMOVE, DOWN)
    await rig.send(Close(token=opened.lease.token))
    assert hardware.handed_over == [(DOWN, HandOverAction.REPLACE_POWERED)]
    assert DOWN in hardware.slots_with_pciehp()
    assert not clears_slot_events(hardware, DOWN), "what latched is there for the kernel to find"
    assert not hardware.kernel.devices.devices_below(DOWN)


async def test_p4_one_silent_function_is_removed_without_the_rest_of_its_card(tmp_path: Path) -> None:
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    opened = await rig.send(make_hold_request(DOWN))
    hardware.silence(NESTED)
    await rig.send(Close(token=opened.lease.token))
    assert (hardware.removed, hardware.handed_over) == ([NESTED], [])
    assert [device.address for device in hardware.kernel.devices.devices_below(DOWN)] == [CARD]
    assert DOWN in hardware.slots_with_pciehp()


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
    hardware = KernelHost(mode, (ROOT,) if mode is Mode.OWN else ())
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
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    removal = Open(
        id="k-1", port=DOWN, priority=Priority.SLOT_OPERATION, scope=Scope.NO_MASK, cause="slot", holder="kernel"
    )
    removing = await rig.send(removal, Role.KERNEL)
    await hardware.change_card(Injection.REMOVE, DOWN)
    await rig.fabric.receive(HardwareAvailable())
    await rig.send(Close(token=removing.lease.token), Role.KERNEL)
    hold_reply = await rig.send(make_hold_request(DOWN))
    closed = await rig.send(Close(token=hold_reply.lease.token))
    assert [item.function for item in closed.outcomes] == [DOWN]
    assert (hardware.removed, hardware.handed_over) == ([], [])


async def test_p6_kernel_lease_and_hold_exclude_each_other(tmp_path: Path) -> None:
    hardware = KernelHost()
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
    hardware = KernelHost()
    hardware.uses = (Use(function=CARD, kind=UseKind.MOUNTED, name="/data", detail="/data (ext4 on nvme0n1)"),)
    await hardware.bind_driver(CARD, "nvme")
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    refused = await rig.send(make_hold_request())
    assert refused.reason is Reason.IN_USE
    assert "/data (ext4 on nvme0n1)" in refused.message
    assert "--drivers unbind|keep --override /data" in refused.message
    assert isinstance(await rig.send(make_hold_request(OTHER)), Opened), "another port is free"
    assert isinstance(await rig.send(make_hold_request(overrides=("driver", "/data"), id="x-2")), Opened)


async def test_override_advice_is_shell_quoted(tmp_path: Path) -> None:
    hardware = KernelHost()
    label = "my disk; rm -rf ~ 'x"
    hardware.uses = (Use(function=CARD, kind=UseKind.MOUNTED, name=label),)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    refused = await rig.send(make_hold_request())
    assert split(refused.message.partition(" override with ")[2]) == ["--override", label]


async def test_function_reset_is_refused_only_if_that_function_is_in_use(tmp_path: Path) -> None:
    hardware = KernelHost()
    hardware.uses = (Use(function=CARD, kind=UseKind.MOUNTED, name="/data"),)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    within = Open(id="u-1", port=CARD, priority=Priority.USER, scope=Scope.NO_MASK, cause="user_reset", holder="c")
    assert (await rig.send(within)).reason is Reason.IN_USE
    assert isinstance(await rig.send(msgspec.structs.replace(within, port=NESTED)), Opened), "its neighbour is free"


@pytest.mark.parametrize("mode", [Mode.OBSERVE, Mode.GUARD])
async def test_nothing_is_written_without_a_lease_if_kernel_drives_slots(tmp_path: Path, mode: Mode) -> None:
    """Command Completed belongs to pciehp, and error status to the kernel's AER service."""
    hardware = KernelHost(mode)
    capabilities = hardware.get(ROOT, reg.SLOT_CAPABILITIES)
    hardware.set(ROOT, reg.SLOT_CAPABILITIES, capabilities & ~int(reg.SlotCapabilities.NO_COMMAND_COMPLETED))
    hardware.set_bits(ROOT, reg.SLOT_STATUS, reg.SlotStatus.COMMAND_COMPLETED)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    status = hardware.offset_of(ROOT, reg.CORRECTABLE_STATUS)
    clear = Operation(verb=Verb.WRITE, function=ROOT, offset=status, width=4, value=1)
    assert (await rig.send(AcknowledgeErrors(operations=(clear,)), Role.AER)).reason is Reason.POLICY
    assert hardware.writes == []


async def test_p10_externally_unbound_slot_is_an_orphan_and_repair_rebinds(
    tmp_path: Path,
) -> None:
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    await hardware.kernel.unbind_services(OTHER, HOTPLUG)
    opened = await rig.send(make_hold_request())
    for _ in range(2):
        await rig.fabric._orphan_watch.scan()
    assert rig.fabric._orphan_watch.orphans == {OTHER}, "a lease explains the others"
    await rig.send(Close(token=opened.lease.token))
    repair = await rig.send(make_hold_request(OTHER, id="x-2", priority=Priority.USER, repairs_orphan=True))
    await rig.send(Close(token=repair.lease.token))
    assert OTHER in hardware.slots_with_pciehp()


async def test_p3_lease_saves_the_current_driver_configuration(tmp_path: Path) -> None:
    """Drivers write config space without the fabric, whose snapshot was taken before any driver was bound."""
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    hardware.set(CARD, reg.COMMAND, int(reg.Command.MEMORY_SPACE | reg.Command.BUS_MASTER))
    opened = await rig.send(make_hold_request(DOWN))
    saved = next(item for item in opened.lease.functions if item.address == CARD)
    assert [item.value for item in saved.registers if item.offset == reg.COMMAND.offset] == [0x0006]
    hardware.set(CARD, reg.COMMAND, 0)
    widened = await rig.send(make_hold_request(DOWN))
    assert widened.lease.functions == opened.lease.functions, "what a reset has left is not taken for it"


@pytest.mark.parametrize("is_shared", [True, False])
async def test_p3_features_disabled_by_driver_unbind_stay_disabled(tmp_path: Path, is_shared: bool) -> None:
    """A rebound driver would fail on enabled virtual functions or page requests. Bits cleared by a reset do not count.

    On the simulator every write goes through the fabric. A driver never changes the saved state of a port.
    """
    hardware = KernelHost() if is_shared else FakeHardware()

    def set_register(function, register, value):
        if is_shared:
            hardware.set(function, register, value)
        else:
            hardware.set(function, register.offset, value, register.width)

    set_register(DOWN, reg.COMMAND, 0x6)
    for card in (CARD, NESTED):
        set_register(card, reg.BAR[0], 0xF000_0000)
        set_register(card, reg.COMMAND, 0x6)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    await rig.send(make_hold_request())
    for function, value in ((DOWN, 0x4), (CARD, 0x2), (NESTED, 0x2)):
        set_register(function, reg.COMMAND, value)
    set_register(NESTED, reg.BAR[0], 0)

    again = await rig.send(make_hold_request())
    assert isinstance(again, Opened)
    saved = {
        entry.address: next(item.value for item in entry.registers if item.offset == COMMAND)
        for entry in again.lease.functions
    }
    assert (saved[DOWN], saved[CARD], saved[NESTED]) == (0x6, 0x2 if is_shared else 0x6, 0x6)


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
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    hardware.set(ROOT, reg.SLOT_CONTROL, 0x01F1)
    reset = modify_op_at(ROOT, BRIDGE_CONTROL, 2, mask=SBR, value=SBR)
    async with hardware.pciehp_busy(ROOT):
        lease = await acquire_lease(rig, ROOT)
        assert refusal_reason(await execute_ops(rig, lease, 1, reset)) is Reason.NOT_MASKED
    assert isinstance(await execute_ops(rig, lease, 2, reset), Executed)


async def test_p1_hold_is_refused_while_pciehp_is_bound(tmp_path: Path) -> None:
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    async with hardware.pciehp_busy(ROOT):
        assert refusal_reason(await rig.send(make_hold_request())) is Reason.LEASE_CONFLICT
        assert rig.ledger.state.leases == ()
    assert isinstance(await rig.send(make_hold_request(id="x-2")), Opened)

    await hardware.kernel.bind_services(ROOT, HOTPLUG)  # by another program, while the tool runs
    async with hardware.pciehp_busy(ROOT):
        assert refusal_reason(await rig.send(make_hold_request(id="x-2"))) is Reason.NOT_MASKED
    assert rig.ledger.state.lease_by_id("x-2") is not None, "no lease ends under a program"


async def test_p4_outcome_is_decided_before_pciehp_is_rebound(tmp_path: Path) -> None:
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    lease = (await rig.send(make_hold_request(OTHER))).lease
    hardware.set(OTHER_CARD, reg.DEVICE_ID, 0x4711)
    hand_over = hardware.kernel.hand_over

    async def hand_over_and_reset(*arguments, **options) -> None:
        await hand_over(*arguments, **options)
        hardware.inject(Injection.LINK_DOWN, OTHER)

    hardware.kernel.hand_over = hand_over_and_reset
    closed = await rig.send(Close(token=lease.token))
    assert {item.function: item.result for item in closed.outcomes}[OTHER_CARD] is FunctionResult.REPLACED
    assert hardware.handed_over == [(OTHER, HandOverAction.REPLACE_POWERED)]


async def test_p3_card_swapped_below_a_switch_affects_no_other_device(tmp_path: Path) -> None:
    """pciehp would take the events latched at the port above for a change there, and remove the whole switch."""
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    lease = (await rig.send(make_hold_request(ROOT))).lease
    for port in (ROOT, DOWN):
        hardware.set_bits(port, reg.SLOT_STATUS, CHANGED)  # by the reset
    hardware.set(CARD, reg.DEVICE_ID, 0x4711)
    closed = await rig.send(Close(token=lease.token))
    assert (hardware.removed, hardware.handed_over) == ([], [(DOWN, HandOverAction.REPLACE_POWERED)])
    assert not clears_slot_events(hardware, DOWN)
    assert clears_slot_events(hardware, ROOT)
    assert [item.function for item in closed.outcomes if item.result is not FunctionResult.RECOVERED] == [CARD]


async def test_p2_restored_slot_raises_no_interrupt_before_pciehp_is_bound(
    tmp_path: Path,
) -> None:
    """With a real pciehp the slots of a switch got no more interrupts, because the edge came while it was unbound."""
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    lease = (await rig.send(make_hold_request())).lease
    (saved,) = (item for function in lease.functions if function.address == DOWN for item in function.registers
                if item.offset == hardware.offset_of(DOWN, reg.SLOT_CONTROL))  # fmt: skip
    assert not saved.value & reg.SlotControl.HOTPLUG_INTERRUPT_ENABLE

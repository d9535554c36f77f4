"""Choosing a reset method: the kernel's order, the affected functions, refusals, and the mask (P1)."""

import msgspec
import pytest

from holdfast.services.coordinator.decisions.plan import (
    ERROR_CAUSES,
    PLAN_BY_CAUSE,
    ChosenReset,
    choose_reset,
    choose_restarting_reset,
    drop_banned_methods,
)
from holdfast.shared.health.device_state import Condition
from holdfast.shared.pcie import Address, Capabilities, Function, Identity, Topology
from holdfast.shared.pcie.registers import DeviceType, SlotCapabilities
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.fabric import Scope
from holdfast.shared.protocol.requests import Cause, ChannelState, ResetMethod

PORT, CARD, SECOND, OTHER_DEVICE = (Address.parse(text) for text in ("00:01.0", "01:00.0", "01:00.1", "01:01.0"))
IDENTITY = Identity(vendor=0x8086, device=1, class_code=0, revision=0, subsystem=0)
FLR, AF_FLR, PM = ResetMethod.FLR, ResetMethod.AF_FLR, ResetMethod.PM


def function(address: Address, **fields: object) -> Function:
    base = Function(address, DeviceType.ENDPOINT, IDENTITY, Capabilities(express=0x40), parent=PORT)
    return msgspec.structs.replace(base, **fields)


def topology(*below: Function, hotplug: bool = True) -> Topology:
    slot = SlotCapabilities.HOTPLUG_CAPABLE if hotplug else None
    port = Function(
        PORT, DeviceType.ROOT_PORT, IDENTITY, Capabilities(), secondary_bus=1, subordinate_bus=1, slot_capabilities=slot
    )
    return Topology(functions=(port, *below))


def expect_chosen(
    card: Function,
    tree: Topology,
    requested: ResetMethod | None = None,
    *supported: ResetMethod,
    allow_subtree: bool = False,
) -> ChosenReset:
    result = choose_reset(card, tree, requested, frozenset(supported), allow_subtree=allow_subtree)
    assert isinstance(result, ChosenReset), result
    return result


def expect_refused(
    card: Function,
    tree: Topology,
    requested: ResetMethod | None = None,
    *supported: ResetMethod,
    allow_subtree: bool = False,
) -> Refused:
    result = choose_reset(card, tree, requested, frozenset(supported), allow_subtree=allow_subtree)
    assert isinstance(result, Refused), result
    return result


def test_every_cause_of_a_recovery_has_a_plan() -> None:
    assert set(ERROR_CAUSES) == {Cause.DPC, Cause.EDR, Cause.AER_FATAL, Cause.AER_NONFATAL}
    assert set(PLAN_BY_CAUSE) == {*ERROR_CAUSES, Cause.QUARANTINE_RELEASE}
    assert PLAN_BY_CAUSE[Cause.AER_NONFATAL].scope is Scope.DRIVER_CALLBACKS
    assert PLAN_BY_CAUSE[Cause.AER_NONFATAL].channel_state is ChannelState.NORMAL
    assert (
        PLAN_BY_CAUSE[Cause.DPC].scope
        is PLAN_BY_CAUSE[Cause.AER_FATAL].scope
        is PLAN_BY_CAUSE[Cause.EDR].scope
        is Scope.LINK_RESET
    )


@pytest.mark.parametrize(
    ("supported", "method"),
    [
        ([FLR, AF_FLR, PM], FLR),
        ([AF_FLR, PM], AF_FLR),
        ([PM], PM),
        ([], ResetMethod.SLOT),
    ],
    ids=["flr", "af_flr", "pm", "slot"],
)
def test_first_supported_method_in_kernel_order_is_chosen(supported: list[ResetMethod], method: ResetMethod) -> None:
    card = function(CARD)
    assert expect_chosen(card, topology(card), None, *supported).method is method


@pytest.mark.parametrize("method", [FLR, AF_FLR, PM])
def test_p1_function_level_reset_masks_nothing(method: ResetMethod) -> None:
    card = function(CARD)
    reset = expect_chosen(card, topology(card, function(SECOND)), method, method)
    assert (reset.scope, reset.reset_address, reset.affected) == (Scope.NO_MASK, CARD, (card,))
    assert reset.to_dry_run_reply(CARD, PORT, topology(card)).masked == ()


def test_falls_back_to_slot_reset_then_bus_reset() -> None:
    card = function(CARD)
    slot = expect_chosen(card, topology(card))
    assert (slot.method, slot.scope, slot.reset_address) == (ResetMethod.SLOT, Scope.LINK_RESET, PORT)
    assert slot.to_dry_run_reply(CARD, PORT, topology(card)).masked == (PORT,)
    bus = expect_chosen(card, topology(card, hotplug=False))
    assert bus.method is ResetMethod.BUS
    assert bus.to_dry_run_reply(CARD, PORT, topology(card, hotplug=False)).masked == ()


def test_bus_reset_affects_every_function_of_the_device() -> None:
    card, second = function(CARD), function(SECOND)
    reset = expect_chosen(card, topology(card, second), ResetMethod.BUS)
    assert (reset.affected, reset.functions_of_other_devices) == ((card, second), ())


def test_reset_affecting_other_devices_is_refused_and_names_them() -> None:
    card = function(CARD)
    refusal = expect_refused(card, topology(card, function(OTHER_DEVICE)))
    assert refusal.reason is Reason.POLICY
    assert str(OTHER_DEVICE) in refusal.message


def test_subtree_reset_is_allowed_and_lists_other_devices() -> None:
    card, stranger = function(CARD), function(OTHER_DEVICE)
    reset = expect_chosen(card, topology(card, stranger), None, allow_subtree=True)
    assert (reset.affected, reset.functions_of_other_devices) == ((card, stranger), (stranger,))
    assert reset.to_dry_run_reply(CARD, PORT, topology(card, stranger)).collateral == (OTHER_DEVICE,)


def test_physical_function_reset_affects_its_vfs() -> None:
    card = function(CARD, supports_flr=True, capabilities=Capabilities(express=0x40, sriov=0x200))
    virtual = function(OTHER_DEVICE, physical_function=CARD)
    assert expect_chosen(card, topology(card, virtual), FLR, FLR).affected == (card, virtual)
    assert expect_chosen(virtual, topology(card, virtual), FLR, FLR).affected == (virtual,)
    assert expect_chosen(card, topology(card, virtual), ResetMethod.BUS).functions_of_other_devices == ()


def test_conventional_bus_is_reset_only_with_subtree() -> None:
    bridge = function(CARD, kind=DeviceType.PCIE_TO_PCI_BRIDGE, secondary_bus=2, subordinate_bus=2)
    cards = [
        function(Address.parse(text), parent=CARD, kind=DeviceType.LEGACY_ENDPOINT, capabilities=Capabilities())
        for text in ("02:00.0", "02:04.0")
    ]
    tree = topology(bridge, *cards)
    assert expect_refused(cards[0], tree).reason is Reason.POLICY
    reset = expect_chosen(cards[0], tree, None, allow_subtree=True)
    assert (reset.method, reset.reset_address, reset.affected) == (ResetMethod.BUS, CARD, tuple(cards))


def test_requested_method_is_never_replaced() -> None:
    card = function(CARD)
    for method in (ResetMethod.DEVICE_SPECIFIC, FLR, AF_FLR, PM):
        assert expect_refused(card, topology(card), method).reason is Reason.UNSUPPORTED


def test_bridge_reset_is_refused_with_advice() -> None:
    refusal = expect_refused(topology().get(PORT), topology(), None, FLR, allow_subtree=True)
    assert refusal.reason is Reason.UNSUPPORTED
    assert "below it" in refusal.message


def test_the_host_bridge_is_never_reset() -> None:
    host = function(
        CARD,
        parent=None,
        kind=DeviceType.ROOT_COMPLEX_ENDPOINT,
        identity=msgspec.structs.replace(IDENTITY, class_code=0x060000),
    )
    assert "host bridge" in expect_refused(host, Topology(functions=(host,)), None, FLR).message


def test_integrated_endpoint_supports_only_flr() -> None:
    alone = function(CARD, parent=None, kind=DeviceType.ROOT_COMPLEX_ENDPOINT)
    tree = Topology(functions=(alone,))
    assert expect_refused(alone, tree, None, PM).reason is Reason.UNSUPPORTED
    assert expect_chosen(alone, tree, None, FLR, PM).method is FLR


# --- On a real host ---


def real_host_topology(*below: Function) -> Topology:
    return msgspec.structs.replace(topology(*below), owned_ports=())


def test_kernel_method_comes_first_and_masks_the_slot() -> None:
    card = function(CARD)
    for supported in ((), (FLR,)):
        reset = expect_chosen(card, real_host_topology(card), None, *supported)
        assert (reset.method, reset.affected, reset.scope) == (ResetMethod.KERNEL, (card,), Scope.LINK_RESET)
        assert reset.to_dry_run_reply(CARD, PORT, real_host_topology(card)).masked == (PORT,)


def test_kernel_method_masks_nothing_for_integrated_endpoint() -> None:
    alone = function(CARD, parent=None, kind=DeviceType.ROOT_COMPLEX_ENDPOINT)
    tree = Topology(functions=(alone,), owned_ports=())
    reset = expect_chosen(alone, tree, None, FLR)
    assert (reset.method, reset.reset_address, reset.scope) == (ResetMethod.KERNEL, CARD, Scope.NO_MASK)


def test_kernel_method_is_not_used_if_siblings_are_affected() -> None:
    card, second = function(CARD), function(SECOND)
    tree = real_host_topology(card, second)
    assert expect_chosen(card, tree).method is ResetMethod.SLOT
    assert "resets only" in expect_refused(card, tree, ResetMethod.KERNEL).message
    assert expect_chosen(card, tree, None, FLR).method is ResetMethod.KERNEL


def test_bus_reset_disabled_by_kernel_needs_explicit_request() -> None:
    card, second = function(CARD), function(SECOND)
    alone = msgspec.structs.replace(real_host_topology(card), no_bus_reset=(CARD,))
    both = msgspec.structs.replace(real_host_topology(card, second), no_bus_reset=(SECOND,))
    for tree in (alone, both):
        refusal = expect_refused(card, tree)
        assert refusal.reason is Reason.POLICY
        assert "--method bus" in refusal.message
        assert expect_chosen(card, tree, ResetMethod.BUS).method is ResetMethod.BUS
        assert expect_chosen(card, tree, None, FLR).method is ResetMethod.KERNEL
    assert "resets only" in expect_refused(card, alone, ResetMethod.KERNEL).message


def test_kernel_method_is_refused_in_the_simulator() -> None:
    card = function(CARD)
    refusal = expect_refused(card, topology(card), ResetMethod.KERNEL)
    assert refusal.reason is Reason.UNSUPPORTED
    assert "requires a real host" in refusal.message


@pytest.mark.parametrize(
    ("condition", "sibling", "supported", "flags", "method"),
    [
        (Condition.WORKING, None, {FLR}, {}, None),
        (Condition.UNKNOWN, None, {FLR}, {}, None),
        (Condition.GAVE_UP, None, {FLR}, {}, ResetMethod.BUS),
        (Condition.UNASSIGNED, None, {FLR}, {}, ResetMethod.BUS),
        (Condition.GAVE_UP, SECOND, {FLR}, {}, FLR),
        (Condition.GAVE_UP, SECOND, set(), {}, ResetMethod.BUS),
        (Condition.GAVE_UP, None, {FLR}, {"no_bus_reset": (CARD,)}, FLR),
        (Condition.GAVE_UP, None, {FLR}, {"locked_down": True}, None),
        (Condition.SILENT, SECOND, {FLR}, {}, ResetMethod.BUS),
        (Condition.SILENT, OTHER_DEVICE, {FLR}, {}, None),
        (Condition.SILENT, None, {FLR}, {"no_bus_reset": (CARD,)}, None),
    ],
)
def test_default_reset_of_a_failed_function_can_restart_it(condition, sibling, supported, flags, method) -> None:
    tree = msgspec.structs.replace(topology(*map(function, filter(None, (CARD, sibling)))), **flags)
    chosen = choose_restarting_reset(tree.get(CARD), tree, frozenset(supported), condition, allow_subtree=False)
    assert (chosen and chosen.method) == method


def test_failed_virtual_function_gets_no_bus_reset() -> None:
    tree = topology(function(CARD), function(SECOND, physical_function=CARD))
    assert not choose_restarting_reset(tree.get(SECOND), tree, frozenset({FLR}), Condition.SILENT, allow_subtree=True)


@pytest.mark.parametrize("banned", [PORT, CARD, SECOND], ids=["bridge", "function", "other function"])
def test_a_bus_reset_that_linux_forbids_is_made_only_on_request(banned: Address) -> None:
    """Sysfs shows no ban for a bridge, or for a card with several functions."""
    atheros = msgspec.structs.replace(IDENTITY, vendor=0x168C, device=0x003C)
    functions = topology(function(CARD), function(SECOND)).functions
    tree = Topology(
        functions=tuple(
            msgspec.structs.replace(item, identity=atheros) if item.address == banned else item for item in functions
        )
    )
    refused = expect_refused(tree.get(CARD), tree, allow_subtree=True)
    assert f"disables bus reset for {banned}" in refused.message
    assert expect_chosen(tree.get(CARD), tree, ResetMethod.BUS, allow_subtree=True).method is ResetMethod.BUS


@pytest.mark.parametrize(
    ("vendor", "device", "class_code", "left"),
    [
        (0x1022, 0x149C, 0x0C0330, {PM}),
        (0x1022, 0x1502, 0x118000, {PM}),
        (0x1022, 0x17F0, 0x118000, {PM}),
        (0x1002, 0x73BF, 0x030000, {FLR, AF_FLR}),
        (0x1002, 0xAB28, 0x040300, None),
    ],
    ids=["no flr", "NPU", "later NPU", "no pm reset", "no ban"],
)
def test_function_resets_that_linux_forbids_are_left_out(vendor, device, class_code, left) -> None:
    identity = msgspec.structs.replace(IDENTITY, vendor=vendor, device=device, class_code=class_code)
    methods = frozenset({FLR, AF_FLR, PM})
    assert drop_banned_methods(methods, function(CARD, identity=identity)) == (left or methods)

"""Map each cause to a recovery plan, and choose the reset method for a user's request. No I/O.

Methods are tried in the kernel's order (pci.c, pci_reset_fn_methods), and the first that works is used. An explicitly
requested method is used or refused, never replaced. Slot reset and bus reset are the same Secondary Bus Reset here,
because masking depends on the port and not on the method.

On a real host the kernel's own reset comes first: only the kernel can call a bound driver, and so reset a function
without unbinding it. A function for which the kernel disables bus reset, because it may break the device, gets one only
on explicit request.

The kernel's order suits a function that works. For one that has failed, see `choose_restarting_reset`.
"""

from collections.abc import Collection
from typing import Final, assert_never

import msgspec

from holdfast.shared.health.device_state import Condition
from holdfast.shared.pcie import Address, Function, Topology, is_same_device
from holdfast.shared.pcie.registers import VENDOR_ID, DeviceType
from holdfast.shared.pcie.reset_bans import find_bus_reset_ban, is_flr_banned, is_pm_reset_banned
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.config_access import (
    decode_port_view,
    port_view_ops,
    read_op,
    run_operation_groups,
    run_operations,
)
from holdfast.shared.protocol.fabric import Scope
from holdfast.shared.protocol.requests import Cause, ChannelState, ResetKind, ResetMethod, ResetPlan, list_reset_methods
from holdfast.shared.recovery import LOCKDOWN_REASON, configuration_read_ops, is_ready_response, is_unconfigured


class InitialRecoveryPlan(msgspec.Struct, frozen=True):
    """The initial plan for a cause. Driver votes and further errors may escalate it."""

    channel_state: ChannelState  # the channel state passed to error_detected
    needs_reset: bool

    @property
    def scope(self) -> Scope:
        """The lease scope that the plan requires."""
        return Scope.LINK_RESET if self.needs_reset else Scope.DRIVER_CALLBACKS


PLAN_BY_CAUSE: Final[dict[Cause, InitialRecoveryPlan]] = {
    Cause.DPC: InitialRecoveryPlan(ChannelState.FROZEN, needs_reset=True),  # DPC took the link down, which is the reset
    Cause.EDR: InitialRecoveryPlan(ChannelState.FROZEN, needs_reset=True),  # the same, reported by the firmware
    Cause.AER_FATAL: InitialRecoveryPlan(ChannelState.FROZEN, needs_reset=True),
    Cause.AER_NONFATAL: InitialRecoveryPlan(ChannelState.NORMAL, needs_reset=False),
    # The link has been down since the quarantine began.
    Cause.QUARANTINE_RELEASE: InitialRecoveryPlan(ChannelState.FROZEN, needs_reset=True),
}
# The causes that a recovery request may name.
ERROR_CAUSES: Final = tuple(cause for cause in PLAN_BY_CAUSE if cause is not Cause.QUARANTINE_RELEASE)

# The methods to try if none is requested, keyed by whether the host has a real kernel.
_DEFAULT_METHODS_BY_HAS_KERNEL: Final = {
    True: tuple(ResetMethod),
    False: tuple(option for option in ResetMethod if option is not ResetMethod.KERNEL),
}
_BUS_RESET_METHODS: Final = list_reset_methods(ResetKind.BUS)
_INTEGRATED_DEVICE_TYPES: Final = frozenset({DeviceType.ROOT_COMPLEX_ENDPOINT, DeviceType.ROOT_COMPLEX_EVENT_COLLECTOR})
_CONDITIONS_TO_RESTART: Final = frozenset({Condition.GAVE_UP, Condition.SILENT, Condition.UNASSIGNED})
_DEVICE_SPECIFIC_KERNEL_METHODS: Final = frozenset({"device_specific", "acpi"})
_CLASS_CODE_SHIFT: Final = 8
_HOST_BRIDGE_CLASS: Final = 0x0600  # base class and sub-class (PCI Code and ID Assignment 1.7)


class ChosenReset(msgspec.Struct, frozen=True):
    """A reset method, the function or port whose register triggers it, and the functions it affects.

    The requested function comes first in `affected`. With the kernel method, the kernel may choose to reset the port.
    """

    method: ResetMethod
    reset_address: Address
    affected: tuple[Function, ...]
    functions_of_other_devices: tuple[Function, ...] = ()  # affected functions that belong to other devices

    @property
    def scope(self) -> Scope:
        """The lease scope. A reset within the function leaves the link up and needs no mask (P1)."""
        is_within_function = any(function.address == self.reset_address for function in self.affected)
        return Scope.NO_MASK if is_within_function else Scope.LINK_RESET

    def to_dry_run_reply(self, function: Address, port: Address, topology: Topology) -> ResetPlan:
        """Return the dry-run reply that describes this reset under a lease on `port`."""
        masked = topology.hotplug_slots(port) if self.scope is Scope.LINK_RESET else ()
        return ResetPlan(
            function=function,
            method=self.method,
            port=self.reset_address,
            affected=tuple(affected_function.address for affected_function in self.affected),
            collateral=tuple(other.address for other in self.functions_of_other_devices),
            masked=tuple(slot.address for slot in masked),
        )


def choose_reset(
    function: Function,
    topology: Topology,
    requested: ResetMethod | None,
    supported: frozenset[ResetMethod],
    *,
    allow_subtree: bool,
) -> ChosenReset | Refused:
    """Return the first method, in the kernel's order, that can reset `function`, or a refusal.

    `supported` holds the function-level methods that its registers advertise. A method that also resets other devices
    is chosen only with `allow_subtree`.
    """
    is_switch = function.kind.is_bridge and not function.is_port and not topology.locked_down
    allows_bus_reset = requested is None or requested in _BUS_RESET_METHODS
    if is_switch and allow_subtree and allows_bus_reset:
        if requested is None:
            return _try_default_method(ResetMethod.BUS, function, topology, supported)
        return _try_bus_reset(requested, function, topology)
    refused = _find_unresettable_refusal(function)
    if refused is not None:
        return refused
    if topology.locked_down:
        return _choose_reset_under_lockdown(function, topology, requested, supported)
    best_refusal: Refused | None = None
    methods = _DEFAULT_METHODS_BY_HAS_KERNEL[topology.has_kernel] if requested is None else (requested,)
    try_method = _try_default_method if requested is None else _choose_method_if_supported
    for method in methods:
        result = try_method(method, function, topology, supported)
        if isinstance(result, ChosenReset) and (allow_subtree or not result.functions_of_other_devices):
            return result
        refusal = _make_other_devices_refusal(function, result) if isinstance(result, ChosenReset) else result
        if best_refusal is None or refusal.reason is Reason.POLICY:
            best_refusal = refusal  # a policy refusal is more useful than "not supported"
    assert best_refusal is not None
    return best_refusal


def drop_banned_methods(supported: frozenset[ResetMethod], function: Function) -> frozenset[ResetMethod]:
    """Return the function resets that the kernel allows for this device."""
    if is_flr_banned(function.identity):
        supported -= {ResetMethod.FLR, ResetMethod.AF_FLR}
    return supported - {ResetMethod.PM} if is_pm_reset_banned(function.identity) else supported


def limit_to_kernel_methods(
    supported: frozenset[ResetMethod], kernel_methods: Collection[str]
) -> frozenset[ResetMethod]:
    """Return the function resets to choose from by default. The kernel's list reflects its quirks for the device."""
    if _DEVICE_SPECIFIC_KERNEL_METHODS.isdisjoint(kernel_methods):
        return frozenset(method for method in supported if method.value in kernel_methods)
    return frozenset({ResetMethod.DEVICE_SPECIFIC})  # only the kernel can perform it, and it replaces an FLR


async def refine_condition(function: Function, topology: Topology, reported: str) -> Condition:
    """Return the condition of a function. A driver that has given up hides whether its config space is lost too."""
    if reported != Condition.GAVE_UP or function.physical_function is not None:
        return Condition(reported)
    values = await run_operations(configuration_read_ops(function, topology))
    return Condition.UNASSIGNED if is_unconfigured(values) else Condition.GAVE_UP


def choose_restarting_reset(
    function: Function,
    topology: Topology,
    supported: frozenset[ResetMethod],
    condition: Condition,
    *,
    allow_subtree: bool,
) -> ChosenReset | None:
    """Return the default reset of a function that has failed; None if it has not, or if only the usual choice remains.

    A bus reset is the most thorough one, and the only one that reaches a function that reads all ones. If the function
    responds, its siblings are spared where possible. The kernel then resets it, unless its config space is lost: the
    kernel would save and restore that as it is now.
    """
    if condition not in _CONDITIONS_TO_RESTART or topology.locked_down or _find_unresettable_refusal(function):
        return None
    bus_reset = _find_allowed_bus_reset(function, topology, supported, allow_subtree=allow_subtree)
    if condition is Condition.SILENT:
        return bus_reset
    own_functions = {function, *_virtual_functions(function, topology)}
    if bus_reset is not None and own_functions.issuperset(bus_reset.affected):
        return bus_reset
    by_kernel = _try_kernel_reset(function, topology, supported)
    if condition is Condition.GAVE_UP and isinstance(by_kernel, ChosenReset):
        return by_kernel
    for method in ResetMethod:
        if method in supported and method is not ResetMethod.DEVICE_SPECIFIC:
            option = _choose_method_if_supported(method, function, topology, supported)
            if isinstance(option, ChosenReset):
                return option
    return bus_reset


def _find_allowed_bus_reset(
    function: Function, topology: Topology, supported: frozenset[ResetMethod], *, allow_subtree: bool
) -> ChosenReset | None:
    """Return the bus reset of a function, if it may be chosen although the user has not named that method."""
    bus_reset = _try_default_method(ResetMethod.BUS, function, topology, supported)
    if not isinstance(bus_reset, ChosenReset):
        return None
    if function.physical_function is not None:  # a virtual function must not take its physical function down
        return None
    if bus_reset.functions_of_other_devices and not allow_subtree:
        return None
    return bus_reset


def _choose_reset_under_lockdown(
    function: Function, topology: Topology, requested: ResetMethod | None, supported: frozenset[ResetMethod]
) -> ChosenReset | Refused:
    if requested not in {None, ResetMethod.KERNEL}:
        return make_refusal(Reason.POLICY, f"{LOCKDOWN_REASON}, so only --method kernel can reset {function.address}")
    return _try_kernel_reset(function, topology, supported)


def choose_reset_without_sbr(
    function: Function, topology: Topology, requested: ResetMethod | None, supported: frozenset[ResetMethod]
) -> ChosenReset | Refused:
    """Choose a reset method below a CXL port that masks Secondary Bus Reset.

    Setting the bit there would report a reset that never happened. Linux 6.10 and later drop `bus` from `reset_method`
    for such ports and offer `cxl_bus`, which unmasks SBR for the duration of the reset.
    """
    address = function.address
    port = topology.lease_address(address)
    if requested not in _BUS_RESET_METHODS and (supported or _find_unresettable_refusal(function) is not None):
        chosen = choose_reset(function, topology, requested, supported, allow_subtree=True)
        if isinstance(chosen, Refused) or chosen.method not in _BUS_RESET_METHODS:
            return chosen
    if requested in {None, ResetMethod.KERNEL} and address in topology.no_bus_reset:
        return ChosenReset(ResetMethod.KERNEL, port, (function, *_virtual_functions(function, topology)))
    explanation = (
        f"the CXL port {port} masks Secondary Bus Reset, so a bus reset would not reach {address}. "
        "Use a function-level reset, or --method kernel on Linux 6.10 or later"
    )
    return make_refusal(Reason.UNSUPPORTED, explanation)


def _find_unresettable_refusal(function: Function) -> Refused | None:
    """Return a refusal if no method can reset this kind of function, or else None."""
    address = function.address
    if function.kind.is_bridge:
        return make_refusal(
            Reason.UNSUPPORTED,
            f"{address} is a bridge: reset a function below it, or all of them with "
            f"`holdfast reset {address} --escalate --subtree`",
        )
    if function.identity.class_code >> _CLASS_CODE_SHIFT == _HOST_BRIDGE_CLASS:
        return make_refusal(
            Reason.UNSUPPORTED, f"{address} is the host bridge and cannot be reset: that would take down every device"
        )
    return None


def _make_other_devices_refusal(function: Function, chosen: ChosenReset) -> Refused:
    names = ", ".join(str(other.address) for other in chosen.functions_of_other_devices)
    return make_refusal(
        Reason.POLICY,
        f"a {chosen.method.value} reset of {function.address} would also reset other devices ({names}); use --subtree "
        "to reset them all",
    )


def _try_default_method(
    method: ResetMethod, function: Function, topology: Topology, supported: frozenset[ResetMethod]
) -> ChosenReset | Refused:
    """Try a method that the user did not request explicitly. It must be safe for every affected function."""
    result = _choose_method_if_supported(method, function, topology, supported)
    if method not in _BUS_RESET_METHODS or not isinstance(result, ChosenReset):
        return result
    if banned := find_bus_reset_ban(result.reset_address, topology):
        explanation = (
            f"the kernel disables bus reset for {banned} because it may break the device; use --method bus to force it"
        )
        return make_refusal(Reason.POLICY, explanation)
    return result


def _choose_method_if_supported(
    method: ResetMethod, function: Function, topology: Topology, supported: frozenset[ResetMethod]
) -> ChosenReset | Refused:
    match method.kind:
        case ResetKind.KERNEL:
            return _try_kernel_reset(function, topology, supported)
        case ResetKind.FUNCTION:
            return _try_function_reset(method, function, topology, supported)
        case ResetKind.BUS:
            return _try_bus_reset(method, function, topology)
        case _:
            assert_never(method.kind)


def _virtual_functions(function: Function, topology: Topology) -> tuple[Function, ...]:
    """Return the virtual functions that a reset of their physical function destroys (§9.2.2.3)."""
    return tuple(other for other in topology if other.physical_function == function.address)


def _try_kernel_reset(
    function: Function, topology: Topology, supported: frozenset[ResetMethod]
) -> ChosenReset | Refused:
    """Let the kernel reset the function if a method affects no other one (pci.c, pci_reset_function).

    The kernel knows more device quirks than Holdfast does.
    """
    address = function.address
    if not topology.has_kernel:
        return make_refusal(Reason.UNSUPPORTED, f"{address} is simulated: --method kernel requires a real host")
    own_functions = (function, *_virtual_functions(function, topology))
    for method in ResetMethod:
        if method is ResetMethod.KERNEL:
            continue
        option = _try_default_method(method, function, topology, supported)
        if isinstance(option, ChosenReset) and set(option.affected).issubset(own_functions):
            return ChosenReset(ResetMethod.KERNEL, topology.lease_address(address), own_functions)
    return make_refusal(Reason.UNSUPPORTED, f"the kernel has no method that resets only {address}")


def _try_function_reset(
    method: ResetMethod, function: Function, topology: Topology, supported: frozenset[ResetMethod]
) -> ChosenReset | Refused:
    if method not in supported or (method is ResetMethod.PM and function.kind in _INTEGRATED_DEVICE_TYPES):
        return make_refusal(Reason.UNSUPPORTED, f"{function.address} does not support {method.label}")
    return ChosenReset(method, function.address, (function, *_virtual_functions(function, topology)))


def _try_bus_reset(method: ResetMethod, function: Function, topology: Topology) -> ChosenReset | Refused:
    bridge = topology.lease_port(function.address)
    if bridge is None:
        return make_refusal(Reason.UNSUPPORTED, f"{function.address} has no port above it that could reset it")
    if method is ResetMethod.SLOT and not bridge.hotplug_capable:
        return make_refusal(Reason.UNSUPPORTED, f"{bridge.address} above {function.address} is not a hotplug slot")
    affected = topology.descendants(bridge.address)
    other_devices = tuple(other for other in affected if not is_same_device(function, other))
    return ChosenReset(method, bridge.address, affected, other_devices)


async def is_function_removed(function: Function, topology: Topology) -> bool:
    """Return whether the device is known to be removed (P8): no response, and no link-down on purpose."""
    port = topology.port_above(function.address)
    reads = () if port is None else port_view_ops(port)
    (vendor,), port_values = await run_operation_groups(((read_op(function, VENDOR_ID),), reads))
    view = None if port is None else decode_port_view(port, port_values)
    return not is_ready_response(vendor) and view is not None and view.is_card_apparently_absent

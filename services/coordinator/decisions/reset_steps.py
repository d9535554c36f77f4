"""Decide whether one step of `reset --escalate` is possible and safe. The client chooses the order of the steps.

Unlike `--method`, a step never forces anything. UNSUPPORTED means that the hardware lacks the step, and POLICY that it
could do harm.
"""

from collections.abc import Collection
from typing import Final, assert_never

import msgspec

from holdfast.shared.pcie import Function, Topology, is_answered, is_same_device
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.card_switch import find_card_switch
from holdfast.shared.pcie.reset_bans import find_bus_reset_ban
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.config_access import read_port_view, run_operations
from holdfast.shared.protocol.fabric import Operation, Verb
from holdfast.shared.protocol.requests import ResetKind, ResetMethod, ResetStep
from holdfast.shared.recovery import (
    LOCKDOWN_REASON,
    has_native_hotplug,
    is_bus_reset_blocked_by_cxl,
)

from .plan import ChosenReset

# PCIe r6.2 §7.8.6: each Resizable BAR Control follows its Capability, whose bit n + 4 stands for the size code n.
_CAPABILITY_BEFORE_CONTROL: Final = 4
_SIZE_CODE_SHIFT: Final = 8
_SIZE_CODE: Final = 0x3F
_SUPPORTED_SIZES_SHIFT: Final = 4


def choose_function_reset(default: ChosenReset | Refused, *, has_failed: bool) -> ChosenReset | Refused:
    """Return the reset that `reset` makes without options, unless that is a bus reset."""
    if isinstance(default, ChosenReset) and default.method.kind is not ResetKind.BUS:
        return default
    if isinstance(default, Refused) and default.reason is Reason.ABSENT:
        return default
    return _unsupported("it may not restart that driver" if has_failed else "the function has none")


async def choose_port_step(
    step: ResetStep, target: Function, topology: Topology, *, allow_subtree: bool
) -> ChosenReset | Refused:
    """Return the functions that a step on the port of `target` affects, or a refusal. `target` may be that port."""
    port = topology.lease_port(target.address)
    if port is None or not port.is_port:
        return _unsupported(f"{target.address} is not below a PCIe port")
    below = topology.descendants(port.address)
    if (refusal := _find_target_refusal(step, target, port, is_vacant=not below)) is not None:
        return refusal
    card = tuple(function for function in below if target != port and is_same_device(target, function))
    others = tuple(function for function in below if function not in card)
    chosen = ChosenReset(ResetMethod.BUS, port.address, below, others)
    match step:
        case ResetStep.ENUMERATION:
            refusal = await _find_removal_refusal(card)
            return refusal or msgspec.structs.replace(chosen, affected=card, functions_of_other_devices=())
        case ResetStep.SLOT_POWER:
            refusal = await _find_power_refusal(port, topology)
        case ResetStep.BUS_RESET | ResetStep.FUNCTION_RESET:
            refusal = await _find_bus_reset_refusal(port, topology)
        case _:
            assert_never(step)
    if refusal is None and others and not allow_subtree:
        names = ", ".join(str(other.address) for other in others)
        refusal = _unsafe(f"it would also reset other devices ({names}); use --subtree to reset them all")
    return refusal or chosen


def _find_target_refusal(step: ResetStep, target: Function, port: Function, *, is_vacant: bool) -> Refused | None:
    """Refuse a target that the step cannot handle. A port may be named only if it is empty, or for an enumeration."""
    if target.physical_function is not None:
        return _unsafe(f"it would also affect the physical function {target.physical_function}; name that instead")
    if not target.kind.is_bridge:
        return None
    is_enumeration = step is ResetStep.ENUMERATION
    if not target.is_port and not is_enumeration:
        return None  # the devices below the switch need `allow_subtree`
    if target == port and (is_vacant or is_enumeration):
        return None
    return _unsupported(f"{target.address} is a bridge: name a function below it")


async def _find_bus_reset_refusal(port: Function, topology: Topology) -> Refused | None:
    if topology.locked_down:
        return _unsafe(LOCKDOWN_REASON)
    if await is_bus_reset_blocked_by_cxl(port):
        return _unsupported(f"the CXL port {port.address} masks Secondary Bus Reset")
    if banned := find_bus_reset_ban(port.address, topology):
        return _unsafe(f"the kernel disables it for {banned}, because it may break the device")
    return None


async def _find_power_refusal(port: Function, topology: Topology) -> Refused | None:
    slot = f"slot {port.slot_number}"
    capabilities = port.slot_capabilities
    if capabilities is None or reg.SlotCapabilities.POWER_CONTROLLER not in capabilities:
        why = f"{port.address} has no slot" if capabilities is None else f"{slot} has no power controller"
        if (switch := find_card_switch(port, topology)) is not None and switch.has_slot_power:
            why += f"; slot {switch.port_above.slot_number} above the switch {switch.upstream} can be switched off"
        return _unsupported(why)
    if not await has_native_hotplug(topology, port):
        return _unsupported(f"the firmware controls the power of {slot}")
    if topology.locked_down:
        return _unsafe(
            f"{LOCKDOWN_REASON}; run `holdfast power off {port.address}`, and then `holdfast power on {port.address}`"
        )
    view = await read_port_view(port)
    if view is None or not (view.presence_detected or view.link_active):
        return _unsupported(f"{slot} detects no card")
    has_latch = reg.SlotCapabilities.MRL_SENSOR in capabilities
    if has_latch and view.register_value(reg.SLOT_STATUS) & reg.SlotStatus.MRL_OPEN:
        return _unsafe(f"the latch (MRL) of {slot} is open; close it first")
    return None


async def _find_removal_refusal(card: Collection[Function]) -> Refused | None:
    """Refuse to remove a card for which the kernel may find no address space again."""
    for function in card:
        if function.physical_function is not None:
            return _unsafe(f"{function.physical_function} has virtual functions; write 0 to its sriov_numvfs first")
        if await _may_have_resized_bar(function):
            return _unsafe(f"{function.address} may have a resized BAR, for which the kernel may find no room again")
    return None


async def _may_have_resized_bar(function: Function) -> bool:
    """Return whether a resizable BAR is larger than its smallest size, or cannot be read. Its first size is unknown."""
    if not function.capabilities.resizable_bar:
        return False
    count = 1
    for index, register in enumerate(reg.RESIZABLE_BAR_CONTROL):
        if index >= count:
            break
        offset = function.register_offset(register)
        supported, control = await run_operations(
            Operation(verb=Verb.READ, function=function.address, offset=start)
            for start in (offset - _CAPABILITY_BEFORE_CONTROL, offset)
        )
        if not (is_answered(supported) and is_answered(control)):
            return True
        size_code = (control >> _SIZE_CODE_SHIFT) & _SIZE_CODE
        smaller_sizes = (1 << size_code) - 1
        if (supported >> _SUPPORTED_SIZES_SHIFT) & smaller_sizes:
            return True
        if index == 0:  # only the first control register has the number of resizable BARs
            count = (control & reg.RESIZABLE_BARS) >> reg.RESIZABLE_BARS_SHIFT
    return False


def _unsupported(why: str) -> Refused:
    return make_refusal(Reason.UNSUPPORTED, why)


def _unsafe(why: str) -> Refused:
    return make_refusal(Reason.POLICY, why)

"""Reset the bus below a port, or a single function whose link stays up.

The function resets are FLR, Advanced Features FLR of conventional PCI, and power management. This module does not wait
for devices or restore them: rolling forward clears the reset bit and does the rest.

A power cycle is a bus reset during which the slot has no power. The registers alone then show that it is unfinished, so
any successor completes it: no other operation leaves Secondary Bus Reset set on a slot that is off.
"""

from itertools import compress
from typing import Final, assert_never

from holdfast.shared.pcie import Function, is_answered, timing
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.config_access import (
    Pause,
    RunOperations,
    decode_port_view,
    modify_op,
    port_view_ops,
    read_op,
    read_port_view,
    run_in_lockstep,
    run_operation_groups,
    run_operations,
    set_bit,
    write_op,
)
from holdfast.shared.protocol.fabric import Precondition
from holdfast.shared.protocol.procedures import ALREADY_RESET
from holdfast.shared.protocol.requests import ResetMethod

from ._link import PollTimer
from ._reactions import is_bus_reset_blocked_by_cxl
from ._restore import DISABLED_COMMAND

_PRESENCE_POLL_S: Final = 0.25  # while a card waits to be reset again


async def supported_function_resets(function: Function) -> frozenset[ResetMethod]:
    """Return the methods of kind FUNCTION that the function's registers show as supported."""
    advertised = await run_in_lockstep(*(_is_advertised(function, method) for method in ResetMethod))
    return frozenset(compress(ResetMethod, advertised))


async def _is_advertised(function: Function, method: ResetMethod) -> bool:
    match method:
        case ResetMethod.FLR:
            return function.supports_flr
        case ResetMethod.AF_FLR:
            return await _has_bits(function, reg.AF_CAPABILITIES, ones=reg.AF_FUNCTION_LEVEL_RESET)
        case ResetMethod.PM:  # as in Linux, only from D0
            return await _has_bits(function, reg.PM_CONTROL, zeros=reg.PM_NO_SOFT_RESET | reg.PM_POWER_STATE)
        case ResetMethod.KERNEL | ResetMethod.DEVICE_SPECIFIC | ResetMethod.SLOT | ResetMethod.BUS:
            return False  # no register of the function shows these
        case _:
            assert_never(method)


async def _has_bits(function: Function, register: reg.Register, *, ones: int = 0, zeros: int = 0) -> bool:
    """Return whether the register exists and responds, with all of `ones` set and all of `zeros` clear."""
    if not function.has_register(register):
        return False
    (value,) = await run_operations((read_op(function, register),))
    return is_answered(value) and value & (ones | zeros) == ones


async def apply_reset(function: Function, method: ResetMethod, *, is_card_lost: bool = False) -> str | None:
    """Reset a function, or with a method of kind BUS the bus below it. Return why it was skipped, or None."""
    match method:
        case ResetMethod.FLR:
            await _stop_function(function, reg.DEVICE_STATUS, reg.DeviceStatus.TRANSACTIONS_PENDING)
            is_written = await set_bit(function, reg.DEVICE_CONTROL, reg.DeviceControl.INITIATE_FLR)
            await Pause(timing.FLR_COMPLETION_S)
        case ResetMethod.AF_FLR:
            await _stop_function(function, reg.AF_STATUS, reg.AF_TRANSACTIONS_PENDING)
            is_written = await set_bit(function, reg.AF_CONTROL, reg.AF_INITIATE_FLR)
            await Pause(timing.FLR_COMPLETION_S)
        case ResetMethod.PM:
            is_written = await _set_power_state(function, reg.PM_D3HOT) and await _set_power_state(function, 0)
        case ResetMethod.SLOT | ResetMethod.BUS:
            return await _reset_bus(function, is_card_lost=is_card_lost)
        case ResetMethod.KERNEL | ResetMethod.DEVICE_SPECIFIC:
            return "the kernel performs this reset"
        case _:
            assert_never(method)
    return None if is_written else "the function does not respond"


async def _set_power_state(function: Function, state: int) -> bool:
    (written,) = await RunOperations((modify_op(function, reg.PM_CONTROL, mask=reg.PM_POWER_STATE, value=state),))
    await Pause(timing.PM_SLOWEST_CHANGE_S)
    return is_answered(written)


async def _stop_function(function: Function, status: reg.Register, pending_bit: int) -> None:
    """Stop a function's requests, and wait for their completions, which could corrupt data after an FLR (§6.6.2)."""
    await RunOperations((write_op(function, reg.COMMAND, DISABLED_COMMAND),))
    timer = await PollTimer.start(timing.TRANSACTIONS_PENDING_MAX_S)
    while await _has_bits(function, status, ones=pending_bit) and not timer.is_expired:
        await timer.sleep()


async def cut_slot_power(port: Function) -> str | None:
    """Begin a power cycle. Return why it was skipped, or None.

    The reset comes first, because a link that it has taken down cannot cause a Surprise Down (§3.2.1).
    """
    view = await read_port_view(port)
    if view is None:
        return "the port does not respond"
    if not (view.presence_detected or view.link_active):
        return "no card is present"
    await set_bit(port, reg.BRIDGE_CONTROL, reg.BridgeControl.SECONDARY_BUS_RESET)
    await Pause(timing.SECONDARY_BUS_RESET_HOLD_S)
    return None if await set_bit(port, reg.SLOT_CONTROL, reg.SlotControl.POWER_OFF) else "the port does not respond"


async def wait_unless_removed(ports: tuple[Function, ...], seconds: float) -> None:
    """Wait for `seconds` before ports are reset again. Return early if all their cards are gone (P8)."""
    now: float = await Pause(0.0)
    deadline = now + seconds
    while now < deadline:
        results = await run_operation_groups(port_view_ops(port) for port in ports)
        views = [decode_port_view(port, values) for port, values in zip(ports, results, strict=True)]
        if all(view is not None and view.is_card_apparently_absent for view in views):
            return
        now = await Pause(min(_PRESENCE_POLL_S, deadline - now))


async def _reset_bus(port: Function, *, is_card_lost: bool) -> str | None:
    """Set Secondary Bus Reset, unless containment has already reset the link or the card is gone (P8).

    In-band presence cannot distinguish a lost card from a pulled one, and the reset of an empty slot does no harm.
    """
    view = await read_port_view(port)
    if view is None:
        return "the port does not respond"
    if view.contained:
        return ALREADY_RESET
    is_removed = view.is_card_certainly_absent if is_card_lost else view.is_card_apparently_absent
    if is_removed:
        return "the card was removed"
    if await is_bus_reset_blocked_by_cxl(port):
        return "the CXL port masks Secondary Bus Reset"
    bit = int(reg.BridgeControl.SECONDARY_BUS_RESET)
    needs_presence = view.presence_detected and not is_card_lost  # some ports never set it
    preconditions = (Precondition(port=port.address, present=True),) if needs_presence else ()
    (written,) = await RunOperations((modify_op(port, reg.BRIDGE_CONTROL, mask=bit, value=bit),), preconditions)
    return None if is_answered(written) else "no card is present"

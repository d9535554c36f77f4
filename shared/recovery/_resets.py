"""Reset the bus below a port, or a single function whose link stays up.

The function resets are FLR, Advanced Features FLR of conventional PCI, and power management. This module does not wait
for devices or restore them: rolling forward clears the reset bit and does the rest.

A power cycle is a bus reset during which the slot has no power. The registers alone then show that it is unfinished, so
any successor completes it: no other operation leaves Secondary Bus Reset set on a slot that is off.
"""

from typing import Final

from holdfast.shared.config_access import (
    Pause,
    RunOperations,
    decode_port_view,
    modify_op,
    port_view_ops,
    read_op,
    read_port_view,
    run_operation_groups,
    run_operations,
    set_bit,
)
from holdfast.shared.pcie import Function, is_answered, timing
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Precondition
from holdfast.shared.protocol.requests import ResetMethod

from ._reactions import is_bus_reset_blocked_by_cxl

# The link stays up (P1).
FUNCTION_RESET_METHODS: Final = frozenset({ResetMethod.FLR, ResetMethod.AF_FLR, ResetMethod.PM})

_PRESENCE_POLL_S: Final = 0.25  # while a card waits to be reset again
_POWER_STATE_D3HOT: Final = 0x3


async def supported_function_resets(function: Function) -> frozenset[ResetMethod]:
    """Return the methods in FUNCTION_RESET_METHODS that the function's registers show as supported."""
    # Method, its register, the bits that must be set, and those that must be clear (as in Linux, PM only from D0).
    rows = (
        (ResetMethod.AF_FLR, reg.AF_CAPABILITIES, reg.AF_FUNCTION_LEVEL_RESET, 0),
        (ResetMethod.PM, reg.PM_CONTROL, 0, reg.PM_NO_SOFT_RESET | reg.PM_POWER_STATE),
    )
    present_rows = tuple(row for row in rows if function.has_register(row[1]))
    values = await run_operations(read_op(function, register) for _, register, _, _ in present_rows)
    supported = {ResetMethod.FLR} if function.supports_flr else set()
    for (method, _, needed, forbidden), value in zip(present_rows, values, strict=True):
        if is_answered(value) and value & (needed | forbidden) == needed:
            supported.add(method)
    return frozenset(supported)


async def apply_reset(function: Function, method: ResetMethod, *, is_card_lost: bool = False) -> str | None:
    """Reset a function by one of FUNCTION_RESET_METHODS, or else the bus below it. Return why it was skipped, or None."""
    match method:
        case ResetMethod.FLR:
            await set_bit(function, reg.DEVICE_CONTROL, reg.DeviceControl.INITIATE_FLR)
            await Pause(timing.FLR_COMPLETION_S)
        case ResetMethod.AF_FLR:
            await set_bit(function, reg.AF_CONTROL, reg.AF_INITIATE_FLR)
            await Pause(timing.FLR_COMPLETION_S)
        case ResetMethod.PM:
            for state in (_POWER_STATE_D3HOT, 0):
                await RunOperations((modify_op(function, reg.PM_CONTROL, mask=reg.PM_POWER_STATE, value=state),))
                await Pause(timing.PM_D3HOT_TO_D0_S)
        case ResetMethod.KERNEL:
            return "the kernel performs this reset"
        case _:
            return await _reset_bus(function, is_card_lost=is_card_lost)
    return None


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
    await set_bit(port, reg.SLOT_CONTROL, reg.SlotControl.POWER_OFF)
    return None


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
        return "DPC has already reset the link"
    if view.is_card_certainly_absent if is_card_lost else view.is_card_apparently_absent:
        return "the card was removed"
    if await is_bus_reset_blocked_by_cxl(port):
        return "the CXL port masks Secondary Bus Reset"
    bit = int(reg.BridgeControl.SECONDARY_BUS_RESET)
    needs_presence = port.slot_capabilities is not None and not is_card_lost
    preconditions = (Precondition(port=port.address, present=True),) if needs_presence else ()
    (written,) = await RunOperations((modify_op(port, reg.BRIDGE_CONTROL, mask=bit, value=bit),), preconditions)
    return None if is_answered(written) else "no card is present"

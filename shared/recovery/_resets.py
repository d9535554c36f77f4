"""Reset the bus below a port, or a single function whose link stays up.

The function resets are FLR, Advanced Features FLR of conventional PCI, and power management. This module does not wait
for devices or restore them: rolling forward clears the reset bit and does the rest.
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


async def apply_reset(function: Function, method: ResetMethod) -> str | None:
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
            return await _reset_bus(function)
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


async def _reset_bus(port: Function) -> str | None:
    """Set Secondary Bus Reset, unless containment has already reset the link or the card is gone (P8)."""
    view = await read_port_view(port)
    if view is None:
        return "the port does not respond"
    if view.contained:
        return "DPC has already reset the link"
    if view.is_card_apparently_absent:
        return "the card was removed"
    if await is_bus_reset_blocked_by_cxl(port):
        return "the CXL port masks Secondary Bus Reset"
    bit = int(reg.BridgeControl.SECONDARY_BUS_RESET)
    preconditions = () if port.slot_capabilities is None else (Precondition(port=port.address, present=True),)
    (written,) = await RunOperations((modify_op(port, reg.BRIDGE_CONTROL, mask=bit, value=bit),), preconditions)
    return None if is_answered(written) else "no card is present"

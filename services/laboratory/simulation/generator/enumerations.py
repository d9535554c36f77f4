"""Have the simulated kernel enumerate a card again, as an administrator's script or pciehp does."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from holdfast.services.laboratory.simulation.kernel.devices import KernelPciDevice
from holdfast.services.laboratory.simulation.kernel.kernel import SimulatedKernel
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.requests import Inject, Injection

from .plan import Enumeration, EnumerationCause

_MAX_RESCANS: Final = 1000  # longer than any outage of a run
_RESCAN_INTERVAL_S: Final = 0.2
_ASSIGNMENT_DELAY_S: Final = 0.15


async def enumerate_again(
    kernel: SimulatedKernel, action: Enumeration, inject: Callable[[Inject], Awaitable[bool]]
) -> None:
    """Perform the action, and return when its script has finished."""
    devices = kernel.devices
    if (port := devices.by_address.get(action.port)) is None:
        return
    if action.cause is not EnumerationCause.LINK_ABOVE:
        await kernel.spawn_thread(_remove_and_rescan(kernel, port, action))
        return
    root = devices.path_to_root(port)[-1].address
    surprise_down = reg.Uncorrectable.SURPRISE_DOWN  # masked, or pciehp would wait for DPC and ignore the drop
    mask = devices.read_register(root, reg.UNCORRECTABLE_MASK)
    devices.write_register(root, reg.UNCORRECTABLE_MASK, mask | surprise_down)
    await inject(Inject(what=Injection.LINK_FLAP, target=root, for_s=action.for_s))
    devices.write_register(root, reg.UNCORRECTABLE_STATUS, surprise_down)
    devices.write_register(root, reg.UNCORRECTABLE_MASK, mask)


async def _remove_and_rescan(kernel: SimulatedKernel, port: KernelPciDevice, action: Enumeration) -> None:
    devices = kernel.devices
    card = devices.devices_below(port.address)
    for device in card:
        device.is_doomed = True
    for device in reversed(card):
        await devices.remove_device(device, by_holdfast=False)
    await asyncio.sleep(action.for_s)
    if action.cause is EnumerationCause.MOVED:
        for device in card:
            devices.choose_other_address(device)
    for _ in range(_MAX_RESCANS):
        if not devices.is_registered(port) or all(device.address in devices.by_address for device in card):
            return
        await devices.scan_bus(port, _ASSIGNMENT_DELAY_S if action.cause is EnumerationCause.SLOW else 0.0)
        hardware = devices.machine.board.find_function(port.address)
        if hardware is None or not hardware.children:
            return
        await asyncio.sleep(_RESCAN_INTERVAL_S)

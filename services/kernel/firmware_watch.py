"""Mode protect: notice new firmware in the slots that stay with pciehp. A live activation causes no event."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Final

from holdfast.shared.pcie import Address, Owner, Topology
from holdfast.shared.protocol.identity_reads import decode_identity, identity_read_ops
from holdfast.shared.runtime import BusError
from holdfast.shared.runtime.ports import FabricReader, RefusedError

from .interface import HostKernel
from .leases import KernelActivityLeases

_INTERVAL_S: Final = 90.0  # as for a protected slot


async def watch_firmware(kernel: HostKernel, leases: KernelActivityLeases) -> None:
    """Have the fabric read each card with new firmware again, until cancelled. The next scan records the change."""
    while True:
        await asyncio.sleep(_INTERVAL_S)
        with contextlib.suppress(BusError, RefusedError):
            async for slot in _find_new_firmware(kernel, leases.fabric, await leases.fabric.read_topology()):
                await leases.refresh_slot(slot)


async def _find_new_firmware(kernel: HostKernel, fabric: FabricReader, topology: Topology) -> AsyncIterator[Address]:
    slots = (port.address for port in topology if port.hotplug_capable)
    for slot in (slot for slot in slots if topology.control(slot).hotplug is Owner.KERNEL):
        for function in topology.children(slot):
            if function.physical_function is None and not kernel.is_suspended(function.address):
                found = decode_identity(function, await fabric.read(identity_read_ops(function)))
                if found is not None and function.identity.has_other_firmware(found):
                    yield slot
                    break

"""A fabric in mode protect on the kernel model. It needs the mark `virtual_time`."""

import asyncio
from pathlib import Path

from holdfast.services.fabric.hardware.interface import FunctionsChanged
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import (
    GetTopology,
    HandOver,
    HotplugProgress,
    Lease,
    Mode,
    Opened,
    PortSupport,
    Priority,
    ReadPortState,
    Role,
    Scope,
)
from holdfast.shared.protocol.requests import Injection
from holdfast.shared.runtime import cancel_and_wait

from .fabric_requests import make_open_request
from .fake_hardware import FabricRig
from .kernel_host import KernelHost


class ProtectedHost:
    """A fabric in mode protect, with a switch below the first slot."""

    def __init__(self, path: Path, *, firmware_first: bool) -> None:
        self.bench = KernelHost(Mode.PROTECT, firmware_first=firmware_first)
        self.kernel = self.bench.kernel
        self.rig = FabricRig(path, self.bench)

    async def run(self, seconds: int, *, hotplug: bool = True) -> None:
        fabric = self.rig.fabric
        running = asyncio.create_task(fabric.port_owner.run(fabric.enumerated))
        for _ in range(seconds):
            if hotplug:
                await self.rig.send(HotplugProgress(), Role.HOTPLUG)
            await asyncio.sleep(1)
        await cancel_and_wait(running)

    def slots_with_pciehp(self) -> set[Address]:
        return self.bench.slots_with_pciehp()

    async def read_takeover_id(self, slot: Address):
        return (await self.rig.send(ReadPortState(port=slot, operations=()))).related_leases.takeover_id

    async def hand_over(self, slot: Address, takeover_id: str | None):
        request = HandOver(port=slot, action=HandOverAction.REPLACE, takeover_id=takeover_id)
        return await self.rig.send(request, Role.HOTPLUG)

    async def read_support(self, slot: Address) -> PortSupport:
        ports = (await self.rig.send(GetTopology(include_support=True))).support.ports
        return next(port for port in ports if port.port == slot)

    async def pull_card(self, slot: Address) -> None:
        """Pull a card from a slot that pciehp has, and report the removal of its functions to the fabric."""
        await self.rig.fabric.receive(FunctionsChanged(await self.bench.change_card(Injection.REMOVE, slot)))

    async def insert_card(self, slot: Address) -> None:
        await self.rig.fabric.receive(FunctionsChanged(await self.bench.change_card(Injection.INSERT, slot)))

    async def open_kernel_lease(self, port: Address) -> Lease:
        reply = await self.rig.send(
            make_open_request(port, Priority.RECOVERY, Scope.NO_MASK, holder="kernel"), Role.KERNEL
        )
        assert isinstance(reply, Opened), reply
        return reply.lease

"""Interrupts of a host whose kernel has the vectors: what would have raised one is read instead, at the ports that are ours.

A status that was clear and is set now is an interrupt, as with MSI. What stays set is told again now and then: it may have been
cleared, and have latched once more, between two looks.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from shared.pcie import Function, answered
from shared.pcie.registers import SLOT_STATUS, SlotStatus

from ._performer import Performer
from .hardware import HOTPLUG, STATUS, Span, sharing

_BUSY_S: Final = 0.02  # between two looks while anything is latched, or a lease open
_IDLE_S: Final = 0.2
_STATUS: Final = {HOTPLUG: SLOT_STATUS, **STATUS}
_AWAITED: Final = int(SlotStatus.COMMAND_COMPLETED)  # where a command is written

Hint = Callable[[Function, tuple[str, ...]], Awaitable[None]]


class InterruptPolling:
    """Tells the services of a port what has latched there. On a bench, and where the kernel drives it, the port does so itself."""

    def __init__(self, performer: Performer, hint: Hint) -> None:
        self._performer = performer
        self._hint = hint
        self._told: dict[tuple[Function, str], int] = {}
        self._forget_at = 0.0

    async def run(self, hardware_is_there: asyncio.Event) -> None:
        """Look until cancelled."""
        while True:
            await hardware_is_there.wait()
            busy = False
            if self._performer.book.own:
                async with self._performer.turn:
                    busy = await self.look()
            await asyncio.sleep(_BUSY_S if busy else _IDLE_S)

    async def look(self) -> bool:
        """Look once; return whether anything is going on. To be called in turn."""
        latched, now = await self._latched(), asyncio.get_running_loop().time()
        if now >= self._forget_at:
            self._told, self._forget_at = {}, now + _IDLE_S
        fresh = [which for which, status in latched.items() if status & ~self._told.get(which, 0)]
        for function in dict.fromkeys(function for function, _ in fresh):
            await self._hint(function, tuple(service for port, service in fresh if port is function))
        self._told = latched
        return bool(latched or self._performer.book.leases)

    async def _latched(self) -> dict[tuple[Function, str], int]:
        """Return what has latched for each service of a port. One that does not answer has latched nothing (P9)."""
        book = self._performer.book
        ports = [function for function in book.topology if function.is_port and book.topology.is_ours(function.address)]
        asked = [(port, service) for port in ports for service in sharing(port)]
        held = await self._performer.registers.read_all(
            Span(port.address, port.offset(_STATUS[service]), _STATUS[service].width) for port, service in asked
        )
        latched = {}
        for (port, service), value in zip(asked, held, strict=True):
            events = _STATUS[service].rw1c & ~(_AWAITED if service == HOTPLUG else 0)
            if answered(value) and value & events:
                latched[port, service] = value & events
        return latched

"""Mode protect: switch a slot that stays with pciehp on or off, at a user's request.

The request passes the gate under a lease, as that for a protected slot does, and the fabric has pciehp do the work.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Message, Reason, Refused, make_refusal
from holdfast.shared.protocol.fabric import HandOver, HandOverState, Intent, Opened, Priority
from holdfast.shared.protocol.requests import Cause, SlotReport, SlotRequest, SlotState
from holdfast.shared.runtime import BusError
from holdfast.shared.runtime.ports import RefusedError

from .host import KernelEventActor
from .leases import KernelActivityLeases

_POLL_S: Final = 0.1
_MAX_REGISTRY_POLLS: Final = 30  # after pciehp has finished, until its uevents have been handled


class SlotSwitch:
    """Executes the power requests of one host."""

    def __init__(self, host: KernelEventActor, leases: KernelActivityLeases) -> None:
        self._host = host
        self._leases = leases
        self._fabric = leases.fabric
        self._state_by_port: dict[Address, SlotState] = {}  # while a request is being executed
        self._power_off_by_port: dict[Address, SlotRequest] = {}  # the last one that was accepted

    def add_progress(self, report: SlotReport) -> SlotReport:
        """Show a slot as changing for as long as its request is being executed. Its registers may not show that."""
        return replace(report, state=self._state_by_port.get(report.port, report.state))

    async def is_repeated_power_off(self, report: SlotReport, request: SlotRequest) -> bool:
        """Return whether this very request has switched the slot off. Its overrides then match nothing any more."""
        if report.state is SlotState.OFF and not report.devices and self._power_off_by_port.get(report.port) == request:
            with contextlib.suppress(BusError, RefusedError):
                return report.port in (await self._fabric.list_leases(report.port)).switched_off
        return False

    async def switch(
        self, report: SlotReport, request: SlotRequest, respond: Callable[[Message], Awaitable[object]], *, on: bool
    ) -> None:
        """Reply once the request is accepted or refused, and return when pciehp has finished."""
        port = report.port
        changing = SlotState.POWER_ON if on else SlotState.POWER_OFF
        is_on = report.state is SlotState.POWER_ON or (report.state is SlotState.ON and bool(report.devices))
        if self._state_by_port.get(port) is changing or (on and is_on):
            await respond(self.add_progress(report))
            return
        command = self._leases.make_open_command(port, Priority.SLOT_OPERATION, Cause.SLOT_OPERATION)
        intent = Intent(cuts_power=not on, requested_by=request.requested_by)
        opened = await self._leases.try_open(replace(command, overrides=request.overrides, intent=intent))
        if not isinstance(opened, Opened):
            await respond(opened or make_refusal(Reason.STOPPING, "the fabric does not respond; retry the request"))
            return
        self._state_by_port[port] = changing
        try:
            async with self._leases.hold(opened) as handle:
                await self._fabric.execute(handle, (), switched_off=not on)
                refusal = await self._hand_over(port, on=on)
                if refusal is None and not on:
                    self._power_off_by_port[port] = request
                await respond(refusal or self.add_progress(report))
                if refusal is None:
                    await self._wait_for_pciehp(port, on=on)
        finally:
            del self._state_by_port[port]

    async def _hand_over(self, port: Address, *, on: bool) -> Refused | None:
        action = HandOverAction.POWER_ON if on else HandOverAction.POWER_OFF
        try:
            await self._fabric.hand_over(HandOver(port=port, action=action, takeover_id=None))
        except RefusedError as error:
            return error.refused
        return None

    async def _wait_for_pciehp(self, port: Address, *, on: bool) -> None:
        """Wait until the slot has been switched, and its device records show that. Raises BusError, RefusedError."""
        while (await self._fabric.read_port_state(port, ()))[1].hand_over_state is HandOverState.RUNNING:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        for _ in range(_MAX_REGISTRY_POLLS):
            report = await self._host.read_slot_report(port)
            if report is None or bool(report.devices) is on:
                break
            await asyncio.sleep(_POLL_S)
        if not on:
            with contextlib.suppress(BusError):  # the fabric's record of the request excuses the card too
                await self._host.dismiss_devices(port)

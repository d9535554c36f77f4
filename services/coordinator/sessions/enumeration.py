"""The session of a reset that ends with an enumeration: of a card that the kernel has lost, or of one that it lists.

The enumeration after a hold is in `layouts`.
"""

import asyncio
from typing import Final

from holdfast.shared.pcie import Address, Owner, is_same_device, timing
from holdfast.shared.protocol.config_access import read_port_view
from holdfast.shared.protocol.events import RecoveryProgress
from holdfast.shared.protocol.fabric import FunctionResult
from holdfast.shared.protocol.procedures import PortResult
from holdfast.shared.protocol.records import Step
from holdfast.shared.protocol.requests import ChannelState, DriverStep, ResetMethod, Vote

from .session import LeaseSession

_LINK_POLL_S: Final = 0.1


class EnumerationSession(LeaseSession):
    """Resets an empty port or removes the functions of a card, and has the port's bus scanned.

    A card in a vacant hotplug slot is enumerated only after the lease has closed, by the driver of that slot. It thus
    gets the payload size, bus numbers and names of any new card.
    """

    async def run_steps(self) -> None:
        """Run the step in the journal, or continue it. A successor repeats a reset that may not have completed."""
        record = self.journal.record
        is_wanted = record.broken_by is None
        if record.details.method is not None and record.step in {Step.OPENED, Step.RESET} and is_wanted:
            await self.begin_step(Step.RESET)
            self.publish_event(RecoveryProgress(step=Step.RESET, method=ResetMethod.BUS))
            await self.request_reset((self.port,), ResetMethod.BUS, is_card_lost=True)
        if record.details.method is not None or self.handle.lease.pending_cleanup.in_reset:
            await self.roll_forward()
        if record.step not in {Step.RESUME, Step.CLOSE} and is_wanted:
            await self.begin_step(DriverStep.ENUMERATE)
            is_ready = await self._wait_for_link() and await self._unbind_card()
            if record.details.method is None:  # the enumeration is all that was requested
                self.record_reset("" if is_ready else "its driver could not be unbound")
            if is_ready and not self._is_left_to_hotplug:
                await self.call_drivers(DriverStep.ENUMERATE, (self.port,))
        await self.begin_step(Step.RESUME)
        # A function that has not returned is bound too: that fails, and deletes the record of its driver.
        await self.send_closing_callback(DriverStep.UNBIND, DriverStep.BIND, self.non_bridge_functions)
        verified = await self.roll_forward(errors_only=True)
        await self.finish_all_callbacks(
            [item for item in self.non_bridge_functions if verified.result_for(item) is FunctionResult.RECOVERED]
        )

    async def _wait_for_link(self) -> bool:
        """Return whether the link is up, or may be. After a reset, also give the card time to respond."""
        port = self.topology.find(self.port)
        loop = asyncio.get_running_loop()
        if port is None or self.journal.record.details.method is None:
            return port is not None
        deadline = loop.time() + timing.DEAD_CARD_LINK_S
        while port.link_active_reporting:
            view = await self.host.run_read_only(read_port_view(port))
            if view is not None and view.link_active:
                break
            if view is None or not view.powered or view.have_pins_lost_card or loop.time() >= deadline:
                self.publish_event(RecoveryProgress(step=Step.LINK, state=PortResult.NO_LINK))
                return False
            await asyncio.sleep(_LINK_POLL_S)
        wait_s = timing.VENDOR_ID_MAX_S
        if not port.link_active_reporting:  # the link may still be training, and nothing shows that
            wait_s += timing.LINK_ACTIVE_MAX_S
        await asyncio.sleep(wait_s)
        return True

    async def _unbind_card(self) -> bool:
        """Unbind the drivers of a card that is to be removed, and return whether all have returned."""
        await self.call_drivers(DriverStep.UNBIND, self._card, ChannelState.FROZEN)
        has_failed = Vote.DISCONNECT in self.votes_in_step(DriverStep.UNBIND).values()
        return not has_failed and await self.complete_mask()

    @property
    def _card(self) -> tuple[Address, ...]:
        """The functions to remove; none if the target is the port."""
        target = self.topology.find(self.journal.record.details.function or self.port)
        if target is None or target.address == self.port:
            return ()
        return tuple(item for item in self.non_bridge_functions if is_same_device(target, self.topology.get(item)))

    @property
    def _is_left_to_hotplug(self) -> bool:
        """Whether the port is a vacant slot that pciehp or the hotplug service gets when the lease closes."""
        slot = next((saved for saved in self.handle.lease.slots if saved.port == self.port), None)
        if slot is None or not slot.native_hotplug or self.topology.children(self.port):
            return False
        return bool(slot.services) or self.topology.control(self.port).hotplug is Owner.HOLDFAST

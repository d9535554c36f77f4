"""The actor of a slot in mode protect. It has pciehp do what `SlotActor` would do itself."""

import asyncio
from typing import Final

from holdfast.shared.handover.reading import Symptom
from holdfast.shared.pcie import Address, is_answered, timing
from holdfast.shared.pcie.registers import LinkStatus
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.config_access import link_status_op
from holdfast.shared.protocol.fabric import HandOver
from holdfast.shared.protocol.requests import SlotState
from holdfast.shared.runtime.ports import RefusedError

from .decisions.observation import PortObservation
from .decisions.protected_slot import decide_protected_slot
from .decisions.slot import SlotDecision
from .decisions.slot_tables import TRANSITIONAL_STATES
from .host_resources import SharedHostState
from .slot_actor import SlotActor

_OUTDATED_DECISION_REASONS: Final = frozenset({Reason.LEASE_CONFLICT, Reason.PRECONDITION_FAILED})
_READ_AGAIN_AFTER_S: Final = 0.05
_FIRMWARE_CHECK_S: Final = 90.0
_PAUSE_TO_READ_RATIO: Final = 4
_MAX_PAUSE_S: Final = 2.0


class ProtectedSlotActor(SlotActor):
    """Actor that decides when pciehp gets one slot, and keeps the registry in step with the kernel."""

    _decide = staticmethod(decide_protected_slot)

    def __init__(self, port: Address, host: SharedHostState) -> None:
        super().__init__(port, host)
        # A change stays latched until the card is judged, so a predecessor cannot have lost one.
        self.slot = self.slot.with_fields(has_been_evaluated=True)
        self._unfinished_since: float | None = None  # the start of the first round that has not succeeded yet
        self._takeover_id: str | None = None  # as of the last round; None while pciehp has the slot

    @property
    def is_late(self) -> bool:
        """Whether the actor has been waiting or failing for longer than a lease holder may be silent."""
        since = self._unfinished_since
        return since is not None and asyncio.get_running_loop().time() - since > self.context.settings.allowed_s

    @property
    def needs_periodic_read(self) -> bool:
        """The fabric polls a protected slot, so its card is read only rarely: new firmware latches no event."""
        age_s = asyncio.get_running_loop().time() - self.slot.card.read_at
        return age_s > _FIRMWARE_CHECK_S or self._takeover_id is None or self.slot.state is not SlotState.ON

    async def _run_round(self) -> float | None:
        if self._unfinished_since is None:
            self._unfinished_since = asyncio.get_running_loop().time()
        await self._note_link()
        delay_s = await super()._run_round()
        took_s = asyncio.get_running_loop().time() - self._unfinished_since
        self._unfinished_since = None
        if delay_s and self.slot.card.symptom is Symptom.SILENT:
            # A read of a hung card holds the kernel's lock for all config space, which the watchdog needs too.
            # After a pause, a read first watches the link, which holds no lock and must not cause the next pause.
            blocked_s = took_s - timing.LINK_TO_FIRST_CONFIG_S
            return min(max(delay_s, blocked_s * _PAUSE_TO_READ_RATIO), _MAX_PAUSE_S)
        return delay_s

    async def _note_link(self) -> None:
        """Read only the link. A reading of the card waits 100 ms for a new link, and so misses one that bounces."""
        port = self.host.topology.find(self.port)
        if port is None or not self.slot.card.needs_fast_poll:
            return
        (status,) = await self.host.fabric.read([link_status_op(port)])
        if is_answered(status) and status & LinkStatus.LINK_ACTIVE:
            self.slot = self.slot.with_fields(card=self.slot.card.after_link_up())

    def _sync_with_registry(self, why: str, *, registered: bool) -> None:
        if self.slot.state not in TRANSITIONAL_STATES:  # these last for as long as pciehp is at work
            super()._sync_with_registry(why, registered=registered)

    async def _apply_decision(
        self, decision: SlotDecision, observation: PortObservation, lease: str | None = None
    ) -> float | None:
        takeover_id = observation.lease_list.takeover_id or None
        is_new_takeover = takeover_id is not None and takeover_id != self._takeover_id
        if is_new_takeover and observation.devices and decision.hand_over is None:
            # pciehp may have had the slot between two rounds, and the kernel service then kept its records.
            await self.host.registry.reload_functions(device.function for device in observation.devices)
            self._takeover_id = takeover_id
            if self.managed_devices != observation.devices:
                return 0.0
        self._takeover_id = takeover_id
        # The kernel may have replaced the card since the topology was read.
        is_swap = decision.hand_over is not None and self.slot.card.symptom is Symptom.OTHER_CARD
        needs_topology = is_swap or decision.register_enabled_functions
        if needs_topology and await self.host.refresh_topology() != observation.topology:
            return 0.0
        if decision.hand_over is not None:
            if observation.lease_list.watchdog_removal:
                # After a long stall, the service that has unregistered the card may never have seen it work.
                await self.host.registry.mark_lost(self.port, observation.topology.boot_id)
            symptom = decision.slot.removal_symptom if decision.slot.state is SlotState.POWER_OFF else None
            try:
                await self.host.fabric.hand_over(
                    HandOver(
                        port=self.port,
                        action=decision.hand_over,
                        takeover_id=takeover_id,
                        symptom=symptom,
                    )
                )
            except RefusedError as error:
                if error.refused.reason not in _OUTDATED_DECISION_REASONS:
                    raise
                return _READ_AGAIN_AFTER_S
        return await super()._apply_decision(decision, observation, lease)

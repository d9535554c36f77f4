"""Give slots that share a number their first names back.

A slot that gets pciehp takes the first free name. A hand-over therefore binds the protected slots with the earlier
names first (`takeovers`). That is impossible while such a slot is busy, or if the kernel adds the slot itself, as with
a new switch. The slot with the wrong name is then locked against scripts, and is corrected later: pciehp is unbound
from it, and is bound in the order of the names. A protected slot is lent to pciehp for that moment, and is taken again.

The ledger lists each slot before pciehp is unbound from it, so the next fabric completes an interrupted correction.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping
from math import inf
from typing import Final, NamedTuple

import structlog

from holdfast.shared.base.backoff import Backoff
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.pcie import Address, timing
from holdfast.shared.protocol.fabric import Mode, PortService

from .executor import EffectExecutor
from .hardware.interface import SlotName
from .protection import SlotProtection, persist_slots_taken

_FIRST_RETRY_S: Final = 1.0
_MAX_ATTEMPTS: Final = 3  # a slot of another driver may have taken the name

_log = structlog.get_logger()


class Renaming(NamedTuple):
    """The steps for the slots of one number: unbind pciehp from some, then bind it to these and others, in order."""

    unbind: tuple[Address, ...]
    bind: tuple[Address, ...]


def plan_renamings(names: Mapping[Address, SlotName]) -> Iterator[Renaming]:
    """Yield the steps for each number that has a slot with a wrong name."""
    for number in sorted({name.number for name in names.values()}):
        slots = sorted((slot for slot, name in names.items() if name.number == number), key=lambda s: names[s].rank)
        if wrong := tuple(slot for slot in slots if names[slot].is_wrong):
            lower = slots[: slots.index(wrong[-1]) + 1]
            yield Renaming(wrong, tuple(slot for slot in lower if slot in wrong or names[slot].current is None))


class SlotRenamer:
    """Performs the renamings once their slots are idle."""

    def __init__(self, executor: EffectExecutor, protection: SlotProtection) -> None:
        self._executor = executor
        self._kernel = executor.kernel
        self._protection = protection
        self._attempts: Counter[Renaming] = Counter()
        self._backoff = Backoff(_FIRST_RETRY_S, timing.RECONCILE_INTERVAL_S)
        self._retry_at = inf

    @property
    def is_retry_due(self) -> bool:
        """Whether a renaming has had to wait, and should be tried again."""
        return asyncio.get_running_loop().time() >= self._retry_at

    def list_renamings(self) -> list[Renaming]:
        """Return the renamings that are needed, and have not been given up."""
        state = self._executor.state
        is_read_only = state.mode is Mode.OBSERVE and not state.taken_ports
        needed = [] if is_read_only else list(plan_renamings(self._kernel.read_slot_names()))
        self._attempts = Counter({renaming: self._attempts[renaming] for renaming in needed})
        if not (renamings := [renaming for renaming in needed if self._attempts[renaming] < _MAX_ATTEMPTS]):
            self._retry_at = inf
            self._backoff.reset()
        return renamings

    async def rename_slots(self) -> None:
        """Perform the renamings that are possible now. The caller must hold the host lock."""
        for renaming in self.list_renamings():
            for slot in renaming.unbind:
                self._kernel.lock_misnamed_slot(slot)
            is_possible = [await self._is_ready(slot, is_wrong=slot in renaming.unbind) for slot in renaming.bind]
            if all(is_possible) and self._executor.ledger.failure is None:
                self._attempts[renaming] += 1
                await self._rename(renaming)
        if self.list_renamings():
            self._retry_at = asyncio.get_running_loop().time() + self._backoff.next_delay_s()

    async def _is_ready(self, slot: Address, *, is_wrong: bool) -> bool:
        """Return whether pciehp can be bound to a slot, after an unbind if `is_wrong`, without acting on its card."""
        takeovers = self._protection.takeovers
        if not await takeovers.can_bind_unnoticed(slot):
            return False
        card = self._executor.state.topology.children(slot)
        if is_wrong:
            return not (card and slot in takeovers.slots)  # it is about to be protected, and then has no name
        return await takeovers.check_protection(slot) is not None

    async def _rename(self, renaming: Renaming) -> None:
        executor = self._executor
        _log.info("restoring the names of slots that share a number", ports=[str(slot) for slot in renaming.bind])
        await executor.run_command(persist_slots_taken(executor.state, renaming.unbind))
        with self._protection.without_watchdog(renaming.unbind):  # it would bind pciehp to an empty slot at once
            for slot in renaming.unbind:
                await self._kernel.unbind_services(slot, PortService.HOTPLUG)
            for slot in renaming.bind:
                await self._kernel.hand_over(slot, HandOverAction.KEEP, executor.state.topology.children(slot))
                await self._protection.takeovers.check_protection(slot)

"""Detect and report slots that are masked without a lease (P10). `holdfast audit --fix` unmasks them."""

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import LeaseOrphaned

from .executor import EffectExecutor
from .ledger.effects import make_event
from .ledger.state import FabricState
from .rules.orphans import is_slot_masked


class OrphanMaskMonitor:
    """Tracks slots that are masked without a lease. A slot found so in two consecutive scans is an orphan."""

    def __init__(self, executor: EffectExecutor) -> None:
        self._executor = executor
        self._previous_suspects: frozenset[Address] = frozenset()
        self.orphans: frozenset[Address] = frozenset()

    async def scan(self) -> None:
        """Check every slot once. A lease that is granted during the scan also accounts for its mask."""
        masked = await self._executor.run_command(_find_masked_without_lease(self._executor.state))
        suspects = frozenset(slot for slot in masked if not self._executor.state.leases_covering(slot))
        orphans = suspects & self._previous_suspects
        for port in sorted(orphans - self.orphans):
            self._executor.record_event(make_event(LeaseOrphaned(), port))
        self._previous_suspects = suspects
        self.orphans = orphans
        self._executor.sync_and_publish()


async def _find_masked_without_lease(state: FabricState) -> frozenset[Address]:
    """Return the slots that are masked although no lease and no quarantine covers them (`is_orphan_mask`)."""
    slots = (function for function in state.topology if function.hotplug_capable)
    uncovered = [
        slot
        for slot in slots
        if not state.leases_covering(slot.address) and state.find_quarantine(slot.address) is None
    ]
    return frozenset([slot.address for slot in uncovered if await is_slot_masked(state, slot)])

"""Choose the slots that the watchdog hands over. The caller has the clock and the threads, and may be a simulation."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from math import inf
from typing import Final

from holdfast.shared.handover.card import read_card
from holdfast.shared.handover.slot import SysfsSlot
from holdfast.shared.handover.verdict import (
    MAX_UNATTRIBUTED_WAIT_S,
    SETTLE_S,
    CardHistory,
    CardKind,
    Recovery,
    Symptom,
    Verdict,
)

from .orders import Orders

POLL_INTERVAL_S: Final = 0.2
_OVERDUE_IDLE_S: Final = 0.6  # how long the kernel must be idle: a containment precedes its recovery
_MAX_ORDERED_RETURN_S: Final = 5.0
_SERVICES_TURN_S: Final = 6.0


class SlotWatch:
    """The watchdog's knowledge of its slots. Each slot may be examined in a thread of its own."""

    def __init__(
        self,
        open_slot: Callable[[str], SysfsSlot],
        may_carry_disk: Callable[[SysfsSlot], bool],
        is_any_recovering: Callable[[tuple[str, ...] | None], bool],
        clock: Callable[[], float],
    ) -> None:
        """`is_any_recovering` is as in `KernelThreads`."""
        self.slots: dict[str, SysfsSlot] = {}
        self._open_slot, self._may_carry_disk = open_slot, may_carry_disk
        self._is_any_recovering, self._clock = is_any_recovering, clock
        self._watched_since: dict[str, float] = {}
        self._histories: dict[str, CardHistory] = {}
        self._idle_since: float | None = None  # while the deadline has passed
        self._stalled_orders: Orders | None = None  # the last ones after which the fabric was seen to wait for a disk

    @property
    def is_at_rest(self) -> bool:
        """Whether only a change of a slot or of the orders can cause any work."""
        return bool(self.slots) and not self._histories and self._idle_since is None

    def follow_orders(self, orders: Orders, *, is_stalled: bool) -> bool:
        """Update `slots`, and return whether they have changed. `is_stalled`: the fabric is waiting for a disk."""
        if is_stalled:
            self._stalled_orders = orders
        if (ports := self._list_ports(orders)) == tuple(self.slots):
            return False
        self.slots = {port: self.slots.get(port) or self._open_slot(port) for port in ports}
        self._watched_since = {port: self._watched_since.get(port, self._clock()) for port in ports}
        return True

    def _list_ports(self, orders: Orders) -> tuple[str, ...]:
        """Include second stages after a stall, because they wait for their card. A held card may be writing its flash."""
        leased = orders.leased if orders is self._stalled_orders else {}
        return (*orders.slots, *(port for port, is_held in leased.items() if not is_held))

    # --- Cards ---

    def list_suspects(self, changes: Mapping[str, bool | None]) -> list[str]:
        """Return the slots to examine. `changes`: `shows_change` of each; None while its config space is blocked."""
        for port in tuple(self._histories):
            if changes.get(port, False) is False:
                self._histories.pop(port, None)
        return [port for port, has_changed in changes.items() if has_changed]

    def examine(self, port: str, slot: SysfsSlot, orders: Orders) -> CardHistory | None:
        """Read a slot once more. Return its card's history if this process must remove the card now."""
        history, has_disk = self._histories.get(port, CardHistory()), self._may_carry_disk(slot)
        is_late = orders.is_fabric_late(self._clock())
        is_ours = has_disk or ((is_late or orders.is_hotplug_late) and port in orders.slots and slot.is_empty())
        find_recovery = partial(self._find_recovery, slot, history, is_known=port in orders.recovering and not is_late)
        if not is_ours or (reading := read_card(slot, orders.identities, find_recovery)) is None:
            self._histories.pop(port, None)
            return None
        reading, now = reading._replace(kind=CardKind.DISK if has_disk else reading.kind), self._clock()
        history = self._histories[port] = history.after(reading, now, orders.grace_s)
        # The services get the first chance at a pulled card.
        is_early = history.verdict is Verdict.LEFT and history.symptom_s < SETTLE_S
        if not is_late and history.symptom in {Symptom.UNCONFIGURED, Symptom.OTHER_CARD}:
            # They may also run a second stage, or enumerate a card after its hold without a power cycle.
            has_handlers = all(function.driver == "nvme" for function in slot.list_card())
            began_at = max(self._watched_since.get(port, now), -inf if has_handlers else history.recovering_at)
            is_early |= now - began_at < _SERVICES_TURN_S
        return history if history.is_final and not is_early else None

    def _find_recovery(self, slot: SysfsSlot, history: CardHistory, *, is_known: bool) -> Recovery:
        now = self._clock()
        # At first the fabric is about to hand an empty slot over, and a scan of the threads would compete with that.
        if now - history.failed_at < SETTLE_S and slot.is_empty():
            return Recovery.POSSIBLE
        if (history.has_outwaited_recovery(now) and not is_known) or not self._is_any_recovering(
            slot.list_interrupts()
        ):
            return Recovery.NONE
        return Recovery.RUNNING if is_known else Recovery.POSSIBLE

    def is_still_due(self, port: str, slot: SysfsSlot, orders: Orders, history: CardHistory | None) -> bool:
        """Decide again just before a hand-over. `history`: the result of `examine`; None for an overdue slot."""
        if port not in self._list_ports(orders) or not slot.lacks_pciehp or not slot.config.responds:
            return False
        if history is None:
            return self._clock() >= orders.deadline
        reading = read_card(slot, orders.identities)
        is_due = reading is not None and history.find_symptom(reading) is history.symptom
        if is_due:
            self._histories.pop(port, None)
        return is_due

    # --- After the deadline ---

    def list_overdue(self, orders: Orders, changes: Mapping[str, bool | None], *, is_stalled: bool) -> Iterator[str]:
        """Yield the slots to return to pciehp now. They wait for the kernel, and for a fabric that `is_stalled`."""
        now = self._clock()
        may_wait = now - orders.deadline < MAX_UNATTRIBUTED_WAIT_S
        is_busy = now < orders.deadline or (may_wait and (is_stalled or self._is_any_recovering(None)))
        self._idle_since = None if is_busy else self._idle_since or now
        if self._idle_since is None or now - self._idle_since < _OVERDUE_IDLE_S:
            return
        # Bus numbers grow downwards. The deepest go first, because pciehp above them may remove them.
        remaining = [port for port in reversed(orders.slots) if self.slots[port].lacks_pciehp]
        # A slot that cannot be returned now must not hold the others up, even if that costs them their names.
        first_rank = min((orders.ranks[port] for port in remaining if port in orders.ranks), default=0)
        is_late = now - self._idle_since > _MAX_ORDERED_RETURN_S
        above: set[str] = set()
        for port in remaining:
            is_next = is_late or (orders.ranks.get(port, 0) <= first_rank and port not in above)
            history = self._histories.get(port)
            if is_next and changes[port] is not None and (history is None or history.verdict is Verdict.KEEP):
                yield port
            above.update(self.slots[port].device_path.parts)


def shows_change(slot: SysfsSlot) -> bool:
    """Return whether a slot lacks pciehp, and has a link or presence event."""
    return not slot.is_undisturbed() and slot.lacks_pciehp

"""Choose the slots that the watchdog hands over. The caller has the clock and the threads, and may be a simulation."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Final

from holdfast.shared.handover.card import read_card
from holdfast.shared.handover.history import CardHistory
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.handover.reading import Recovery, Symptom
from holdfast.shared.handover.slot import SysfsSlot
from holdfast.shared.handover.verdict import (
    ABSENT_POLL_S,
    DRIVERS_WITHOUT_SECOND_STAGE,
    MAX_UNATTRIBUTED_WAIT_S,
    SETTLE_S,
    CardVerdict,
    Observer,
    WaitConditions,
)

from .orders import Orders

POLL_INTERVAL_S: Final = 0.2
_OVERDUE_IDLE_S: Final = 0.6  # how long the kernel must be idle: a containment precedes its recovery
_MAX_ORDERED_RETURN_S: Final = 5.0


def choose_hand_over(history: CardHistory | None) -> tuple[HandOverAction, Symptom | None]:
    """Return the action for a slot that is due, and the symptom that the hand-over may still find to have passed."""
    if history is None:
        return HandOverAction.KEEP, None
    may_be_refuted = history.verdict is CardVerdict.LEFT and not history.is_certain
    return HandOverAction.REPLACE, history.symptom if may_be_refuted else None


class SlotWatch:
    """The watchdog's knowledge of its slots. Each slot may be examined in a thread of its own."""

    def __init__(
        self,
        open_slot: Callable[[str], SysfsSlot],
        may_carry_disk: Callable[[SysfsSlot], bool],
        is_any_recovering: Callable[[tuple[str, ...] | None], bool],
        clock: Callable[[], float],
    ) -> None:
        """`is_any_recovering` has the arguments and the result of `KernelThreads.is_any_recovering`."""
        self.slots: dict[str, SysfsSlot] = {}
        self._open_slot = open_slot
        self._may_carry_disk = may_carry_disk
        self._is_any_recovering = is_any_recovering
        self._clock = clock
        self._watched_since: dict[str, float] = {}
        self._histories: dict[str, CardHistory] = {}
        self._ports_seen_with_link: set[str] = set()  # by `shows_change`, since they were last examined
        self._silent_ports: set[str] = set()  # they did not respond when their slot was due
        self._idle_since: float | None = None  # while the deadline has passed
        self._stalled_orders: Orders | None = None  # the last ones after which the fabric was seen to wait for a disk

    @property
    def is_at_rest(self) -> bool:
        """Whether only a change of a slot or of the orders can cause any work."""
        return bool(self.slots) and not self._histories and self._idle_since is None

    @property
    def poll_interval_s(self) -> float:
        """The time until the slots are to be polled again."""
        histories = tuple(self._histories.values())  # other threads may add one
        return ABSENT_POLL_S if any(history.needs_fast_poll for history in histories) else POLL_INTERVAL_S

    def follow_orders(self, orders: Orders, *, is_stalled: bool) -> bool:
        """Update `slots`, and return whether they have changed. `is_stalled`: the fabric is waiting for a disk."""
        if is_stalled:
            self._stalled_orders = orders
        ports = self._list_ports(orders)
        if ports == tuple(self.slots):
            return False
        self.slots = {port: self.slots.get(port) or self._open_slot(port) for port in ports}
        self._watched_since = {port: self._watched_since.get(port, self._clock()) for port in ports}
        return True

    def _list_ports(self, orders: Orders) -> tuple[str, ...]:
        """Return the slots to watch: the protected ones, and those under a second stage if the fabric has stalled."""
        if orders is not self._stalled_orders:
            return tuple(orders.slots)
        # A second stage waits for its card, which may be the very disk that has stalled the fabric. A slot under a hold
        # is left alone, because its card may be writing its flash.
        second_stages = [port for port, is_held in orders.leased.items() if not is_held]
        return (*orders.slots, *second_stages)

    # --- Cards ---

    def shows_change(self, port: str, slot: SysfsSlot) -> bool:
        """Return whether a slot lacks pciehp, and has a link or presence event."""
        if slot.is_undisturbed() or not slot.lacks_pciehp:
            return False
        # An examination may take too long to see the link between two recoveries.
        if port in self._histories and slot.is_link_up():
            self._ports_seen_with_link.add(port)
        return True

    def list_suspects(self, changes: Mapping[str, bool | None]) -> list[str]:
        """Return the slots to examine, and forget the history of those that no longer show a change.

        `changes` has the result of `shows_change` for each slot, or None while its config space is blocked.
        """
        for port in tuple(self._histories):
            is_undisturbed = port not in changes or changes[port] is False
            if is_undisturbed:
                self._histories.pop(port, None)
        return [port for port, has_changed in changes.items() if has_changed]

    def examine(self, port: str, slot: SysfsSlot, orders: Orders) -> CardHistory | None:
        """Read a slot once more. Return its card's history if this process must remove the card now."""
        history = self._histories.get(port, CardHistory())
        if port in self._ports_seen_with_link:
            self._ports_seen_with_link.discard(port)
            history = history.after_link_up()
        if port in orders.recovering:
            slot.fabric_enables = 0  # the recovery may reset the port
        has_disk = self._may_carry_disk(slot)
        is_fabric_late = orders.is_fabric_late(self._clock())
        # The services may be waiting for a disk in this slot, so the watchdog always examines such a card. Any other
        # card is left to them, unless it has left a protected slot.
        reading = None
        if has_disk or (port in orders.slots and slot.is_empty()):
            is_recovery_known = port in orders.recovering and not is_fabric_late  # late orders may be out of date
            find_recovery = partial(self._find_recovery, slot, history, is_known=is_recovery_known)
            reading = read_card(slot, orders.identities, find_recovery, carries_disk=has_disk)
        if reading is None:
            self._histories.pop(port, None)
            return None
        now = self._clock()
        history = history.after(reading, now, orders.grace_s)
        self._histories[port] = history
        if not history.is_final:
            return None
        drivers = {function.driver for function in slot.list_card()}
        if is_fabric_late:
            observer = Observer.LONE_WATCHDOG
        elif has_disk or orders.is_hotplug_late:
            observer = Observer.WATCHDOG
        else:
            observer = Observer.BACKUP_WATCHDOG
        conditions = WaitConditions(
            observer,
            history.symptom,
            may_get_second_stage=not drivers <= DRIVERS_WITHOUT_SECOND_STAGE,
            awaits_second_stage=port in orders.awaiting_second_stage and history.symptom is Symptom.UNCONFIGURED,
        )
        return history if history.has_waited(conditions, self._watched_since.get(port, now)) else None

    def _find_recovery(self, slot: SysfsSlot, history: CardHistory, *, is_known: bool) -> Recovery:
        """Return whether the kernel is recovering a slot. `is_known`: the orders list a kernel recovery there."""
        now = self._clock()
        # During the wait of row W1 the fabric is about to hand the slot over. A scan of the threads would slow that.
        if now - history.outage.began_at < SETTLE_S and slot.is_empty():
            return Recovery.POSSIBLE
        if history.has_outwaited_recovery(now) and not is_known:
            return Recovery.NONE
        if not self._is_any_recovering(slot.list_interrupts()):
            return Recovery.NONE
        return Recovery.RUNNING if is_known else Recovery.POSSIBLE

    def is_still_due(self, port: str, slot: SysfsSlot, orders: Orders, history: CardHistory | None) -> bool:
        """Decide again just before a hand-over. `history`: the result of `examine`; None for an overdue slot."""
        if port not in self._list_ports(orders) or not slot.lacks_pciehp:
            return False
        if not slot.config.responds:
            self._silent_ports.add(port)
            return False
        self._silent_ports.discard(port)
        if history is None:
            return self._clock() >= orders.deadline
        is_due = history.may_be_other_drive
        if not is_due and (reading := read_card(slot, orders.identities)) is not None:
            is_due = reading.symptom is history.symptom
        if is_due:
            self._histories.pop(port, None)
        return is_due

    # --- Slots that share a number ---

    def list_earlier_twins(self, port: str, orders: Orders) -> list[str]:
        """Return the protected slots whose names a slot would take if it got pciehp before them, in their order."""
        number = orders.numbers.get(port)
        twins = (other for other in orders.slots if number is not None and orders.numbers.get(other) == number)
        return sorted((twin for twin in twins if orders.ranks[twin] < orders.ranks[port]), key=orders.ranks.__getitem__)

    def can_bind_unnoticed(self, port: str, slot: SysfsSlot, orders: Orders) -> bool:
        """Return whether pciehp could be bound to a protected slot now without acting on its card."""
        if port not in orders.slots or not slot.lacks_pciehp or not slot.list_functions():
            return False
        return not self._is_any_recovering(slot.list_interrupts()) and slot.config.responds and slot.is_undisturbed()

    # --- After the deadline ---

    def list_overdue(self, orders: Orders, changes: Mapping[str, bool | None], *, is_stalled: bool) -> Iterator[str]:
        """Yield the slots to return to pciehp now, because the deadline has passed.

        `is_stalled`: the fabric is waiting for a disk.
        """
        now = self._clock()
        if self._must_delay_return(orders, now, is_stalled=is_stalled):
            self._idle_since = None
            self._silent_ports.clear()
            return
        self._idle_since = self._idle_since or now
        if now - self._idle_since < _OVERDUE_IDLE_S:
            return
        # Bus numbers grow downwards. The deepest go first, because pciehp above them may remove them.
        remaining = [port for port in reversed(orders.slots) if self.slots[port].lacks_pciehp]
        first_rank = min((orders.ranks[port] for port in remaining if port in orders.ranks), default=0)
        # A slot that cannot be returned now must not hold the others up, even if that costs them their names.
        ignores_order = now - self._idle_since > _MAX_ORDERED_RETURN_S
        above: set[str] = set()  # the ports above a slot that still lacks pciehp
        for port in remaining:
            is_next = orders.ranks.get(port, 0) <= first_rank and port not in above
            history = self._histories.get(port)
            is_card_kept = history is None or history.verdict is CardVerdict.KEEP  # `examine` decides on the others
            if is_next or ignores_order:
                is_accessible = changes[port] is not None
                if is_accessible and is_card_kept:
                    yield port
            if port not in self._silent_ports:  # only pciehp above it may bring its switch back
                above.update(self.slots[port].device_path.parts)

    def _must_delay_return(self, orders: Orders, now: float, *, is_stalled: bool) -> bool:
        """Return whether the slots have to stay protected for now."""
        if now < orders.deadline:
            return True
        if now - orders.deadline >= MAX_UNATTRIBUTED_WAIT_S:
            return False  # neither of the following may delay the return for ever
        # A fabric that waits for a disk may continue, and pciehp would remove a card that the kernel is recovering.
        return is_stalled or self._is_any_recovering(None)

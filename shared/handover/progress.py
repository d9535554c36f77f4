"""Choose the remaining steps of a hand-over after each read of its slot. No I/O.

Theory of operation
-------------------
A plan describes the slot as it was read. The card may leave or return while the steps run, and pciehp discards the events
of that time when it is bound. So the slot is read again until the kernel's devices match the card.

pciehp may be at work meanwhile, and sysfs does not show that. It never pauses for longer than `QUIET_S`, so a slot that
stays wrong for that long needs another step. If pciehp is only waiting for a slow card, it refuses the step.
"""

from collections.abc import Callable, Collection, Hashable
from typing import Final

from .plan import HandOverAction, HandOverStep, SlotFacts, plan_hand_over
from .verdict import CardHistory, CardReading, Recovery, Symptom, Verdict

POLL_S: Final = 0.05
QUIET_S: Final = 2.5  # pciehp waits 1 s after it has cut the power, and 1 s for the link
# pciehp looks for a card 1 s after a removal. With an attention button it ignores any that arrives later.
RESEAT_S: Final = 1.5
GIVE_UP_S: Final = 30.0  # after the first steps have finished
MAX_CORRECTIONS: Final = 3  # a dead card must not be power-cycled forever

Steps = tuple[HandOverStep, ...]


class HandOverError(OSError):
    """A slot could not be handed over, or its card could not be enumerated. The message gives the reason."""


class HandOverProgress:
    """One hand-over. Each round calls `judge_card`, and then `advance` with a newer reading of the slot."""

    def __init__(
        self, action: HandOverAction, is_recovering: Callable[[], bool], now: float, symptom: Symptom | None = None
    ) -> None:
        """`is_recovering` returns whether the kernel may be recovering the slot.

        `symptom`: the reason for replacing the card. If that has passed, the card is judged again.
        """
        self.steps: Steps = ()  # all that `advance` has returned
        self._action, self._is_recovering, self._symptom = action, is_recovering, symptom
        self._card = CardHistory() if action is HandOverAction.KEEP else None  # None while the caller's verdict stands
        self._may_miss_event = self._needs_link = False
        self._changed_at = now
        self._give_up_at: float | None = None
        self._old_devices: frozenset[Hashable] = frozenset()
        self._last_reading: tuple[SlotFacts | None, frozenset[Hashable]] | None = None
        self._corrections = 0

    def judge_card(self, read: Callable[[Callable[[], Recovery] | None], CardReading | None], now: float) -> None:
        """Add a reading of the card, if the steps depend on one. `read` is `read_card` for the slot."""
        may_be_outdated = not self.steps and (self._symptom or self._action is HandOverAction.REPLACE_POWERED)
        if not (self._card or may_be_outdated) or (reading := read(None)) is None:
            return
        if not (self._card or self._is_outdated(reading.symptom)):
            return
        card = self._card or CardHistory()
        if self.steps:
            reading = reading._replace(has_event=self._may_miss_event)
        else:  # the bind discards any event
            self._may_miss_event = reading.has_event or reading.symptom is Symptom.WORKING
        # The kernel's threads are inspected only if they matter, because that takes long.
        judged = card.after(reading._replace(recovery=Recovery.NONE), now)
        if judged.verdict is not Verdict.KEEP:
            may_wait = not card.has_outwaited_recovery(now)
            reading = (
                read(lambda: Recovery.POSSIBLE if may_wait and self._is_recovering() else Recovery.NONE) or reading
            )
            judged = card.after(reading._replace(has_event=True), now)
        self._card = judged

    def _is_outdated(self, symptom: Symptom) -> bool:
        """Return whether the card has changed since the caller's verdict, or a recovery may have begun."""
        if self._symptom is None and symptom is Symptom.HELD_DOWN:
            return True  # a lease decides from one reading, and a containment precedes its recovery
        may_recover = symptom not in {Symptom.WORKING, Symptom.PULLED, Symptom.ABSENT}
        return self._symptom not in {None, symptom} or (may_recover and self._is_recovering())

    def _plan(self, facts: SlotFacts, now: float) -> Steps | None:
        """Return the steps; an empty tuple while the verdict is open, and None if there are none."""
        card, action = self._card, self._action
        if card is not None and facts.has_devices:
            # A card that has just responded, but has no link now, has probably entered a reset.
            is_settled = facts.is_link_active or now - self._changed_at >= QUIET_S
            if not (card.is_final or (card.verdict is Verdict.KEEP and is_settled)):
                return ()
            # Unless the caller wants the card replaced, a link that is held down is left to its owner.
            facts = facts._replace(is_stale=card.is_final and card.symptom is not Symptom.HELD_DOWN)
            action = action if card.is_final else HandOverAction.KEEP
        return plan_hand_over(facts, action) or None

    def advance(self, facts: SlotFacts | None, devices: Collection[Hashable], now: float) -> Steps | None:
        """Return the next steps: an empty tuple to wait, and None at the end. Raises HandOverError.

        `facts`: None if the port does not respond. `devices`: values that change when a function is enumerated again.
        """
        if (reading := (facts, frozenset(devices))) != self._last_reading:
            self._last_reading, self._changed_at = reading, now
        steps = self._follow_up(*reading, now) if self.steps else self._begin(*reading, now)
        if steps:
            is_plain_bind = not self.steps and steps == (HandOverStep.BIND,) and self._card is not None
            self._needs_link = is_plain_bind and facts is not None and facts.is_link_active
            self.steps, self._last_reading = self.steps + steps, None
        return steps

    def confirm_steps(self, is_link_up: Callable[[], bool]) -> bool:
        """Return whether to take the steps now. A bind is withdrawn if the link has dropped: pciehp would remove the card."""
        if self._needs_link and not is_link_up():
            self.steps = ()
        return bool(self.steps)

    def _begin(self, facts: SlotFacts | None, devices: frozenset[Hashable], now: float) -> Steps | None:
        if facts is None:
            raise HandOverError("its port does not respond")
        if facts.has_pciehp and self._card is not None:
            return None  # pciehp has seen every event, and a card that is silent may only be in a reset
        self._old_devices = devices
        return self._plan(facts, now)

    def _follow_up(self, facts: SlotFacts | None, devices: frozenset[Hashable], now: float) -> Steps | None:
        self._give_up_at = self._give_up_at or now + GIVE_UP_S
        is_old_card = not devices.isdisjoint(self._old_devices)
        if facts is None:  # a port above is being recovered, or its switch was pulled and has to be removed
            steps: Steps | None = () if now - self._changed_at < QUIET_S or self._is_recovering() else None
        elif not facts.has_pciehp:
            return None  # the port was enumerated again, or another program has unbound pciehp
        elif facts.has_devices:
            steps = self._correct_old_card(facts, now) if is_old_card else None
        else:
            steps = self._correct_vacant_slot(facts, now)
        if steps is None:
            return None
        self._corrections += bool(steps)
        if self._corrections > MAX_CORRECTIONS:
            raise HandOverError(f"pciehp has the slot, but {MAX_CORRECTIONS} more attempts have not set its card up")
        if now > self._give_up_at:
            raise HandOverError(f"pciehp has the slot, but it has not settled within {GIVE_UP_S:g} s")
        return steps

    def _correct_old_card(self, facts: SlotFacts, now: float) -> Steps | None:
        """Return the steps for a slot that still has its old devices."""
        if not (facts.has_card and facts.is_powered) or (self._card and self._card.symptom is Symptom.HELD_DOWN):
            steps = plan_hand_over(facts, HandOverAction.KEEP) or None  # pciehp decides about such a card
        else:
            steps = self._plan(facts, now)
        if steps is None or self._action is HandOverAction.POWER_ON:
            return None
        # After anything but a bind, pciehp has refused a step because it was busy.
        is_due = not facts.is_powered or self.steps[-1] is HandOverStep.BIND or now - self._changed_at >= QUIET_S
        return steps if is_due else ()

    def _correct_vacant_slot(self, facts: SlotFacts, now: float) -> Steps | None:
        """Return the steps for a slot without devices."""
        quiet_s = now - self._changed_at
        if self._action is HandOverAction.POWER_OFF:
            return None
        if not facts.has_card:
            return () if facts.has_button and self._old_devices and quiet_s < RESEAT_S else None
        if not (facts.has_power_controller or (facts.is_link_active and HandOverStep.POWER_ON in self.steps)):
            return None  # pciehp finds the card when it is bound, or when the link comes up
        return plan_hand_over(facts, HandOverAction.POWER_ON) if quiet_s >= QUIET_S else ()

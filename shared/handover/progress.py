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

POLL_S: Final = 0.05
QUIET_S: Final = 2.5  # pciehp waits 1 s after it has cut the power, and 1 s for the link
# pciehp looks for a card 1 s after a removal. With an attention button it ignores any that arrives later.
RESEAT_S: Final = 1.5
GIVE_UP_S: Final = 30.0  # after the first steps have finished
MAX_CORRECTIONS: Final = 3  # a dead card must not be power-cycled forever
NOTIFY_S: Final = 1.0  # allowed for the firmware to notify the kernel of a containment
MAX_RECOVERY_WAIT_S: Final = 120.0  # a recovery in a kworker may be at another port

Steps = tuple[HandOverStep, ...]


class HandOverError(OSError):
    """A slot could not be handed over, or its card could not be enumerated. The message gives the reason."""


class HandOverProgress:
    """One hand-over. `is_recovering` returns whether the kernel may be recovering the slot."""

    def __init__(self, action: HandOverAction, is_recovering: Callable[[], bool], now: float) -> None:
        self.steps: Steps = ()  # all that `advance` has returned
        self._action, self._is_recovering = action, is_recovering
        self._created_at = self._changed_at = now
        self._give_up_at: float | None = None
        self._old_devices: frozenset[Hashable] = frozenset()
        self._last_reading: tuple[SlotFacts | None, frozenset[Hashable]] | None = None
        self._corrections = 0
        self._has_awaited_recovery = False

    def advance(self, facts: SlotFacts | None, devices: Collection[Hashable], now: float) -> Steps | None:
        """Return the next steps: an empty tuple to wait, and None at the end. Raises HandOverError.

        `facts`: None if the port does not respond. `devices`: values that change when a function is enumerated again.
        """
        if (reading := (facts, frozenset(devices))) != self._last_reading:
            self._last_reading, self._changed_at = reading, now
        steps = self._follow_up(*reading, now) if self.steps else self._begin(*reading, now)
        if steps:
            self.steps, self._last_reading = self.steps + steps, None
        return steps

    def _begin(self, facts: SlotFacts | None, devices: frozenset[Hashable], now: float) -> Steps | None:
        if facts is None:
            raise HandOverError("its port does not respond")
        if facts.has_pciehp and self._action is HandOverAction.KEEP:
            return None  # pciehp has seen every event, and a card that is silent may only be in a reset
        if self._awaits_recovery(facts, now):
            self._has_awaited_recovery = True
            return ()
        if self._has_awaited_recovery:
            self._action = HandOverAction.KEEP  # the caller has judged the card in the middle of the recovery
        self._old_devices = devices
        return plan_hand_over(facts, self._action) or None

    def _awaits_recovery(self, facts: SlotFacts, now: float) -> bool:
        """Return whether a card may look reset only because its recovery has not finished."""
        is_held_down, age_s = facts.is_held_down and facts.has_devices and not facts.has_pciehp, now - self._created_at
        return (
            self._action in {HandOverAction.KEEP, HandOverAction.REPLACE_POWERED}
            and (facts.is_stale or is_held_down)
            and age_s < MAX_RECOVERY_WAIT_S
            and (self._is_recovering() or (is_held_down and self._action is HandOverAction.KEEP and age_s < NOTIFY_S))
        )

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
        if self._awaits_recovery(facts, now):
            return ()
        if not (steps := plan_hand_over(facts, self._action)) or self._action is HandOverAction.POWER_ON:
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

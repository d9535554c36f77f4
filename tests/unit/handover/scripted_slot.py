"""A hand-over whose readings a test supplies."""

from holdfast.shared.handover.plan import HandOverAction, SlotFacts
from holdfast.shared.handover.progress import HandOverProgress
from holdfast.shared.handover.reading import CardKind, CardReading, Recovery, Symptom


class Slot:
    """A slot with a power controller. Each reading describes how it differs from a running card under pciehp."""

    def __init__(self, action, symptom=None, grace_s=0.0, kind=CardKind.DISK, **features):
        self._kind = kind
        self.is_recovering, self._now = False, 1000.0
        self._running = SlotFacts(True, True, True, has_power_controller=True, is_link_active=True)._replace(**features)
        self.shows_threads = True
        self._progress = HandOverProgress(
            HandOverAction(action),
            lambda: self.is_recovering or not self.shows_threads,
            self._now,
            symptom,
            grace_s,
            is_seen_recovering=lambda: self.is_recovering and self.shows_threads,
        )

    def read(self, after_s=0.0, card="old", response=Symptom.WORKING, has_event=True, is_held_down=False, **changes):
        self._now += after_s
        facts = self._running._replace(**changes)
        is_up = facts.has_card and facts.is_link_active and not is_held_down
        reading = CardReading(
            response if is_up else Symptom.SILENT,
            is_up,
            is_held_down,
            facts.has_card,
            has_event=has_event,
            kind=self._kind,
        )
        self._progress.judge_card(
            lambda find: reading._replace(recovery=find() if find else Recovery.POSSIBLE), self._now
        )
        steps = self._progress.advance(facts if card else None, [card] * facts.has_devices, self._now)
        return "done" if steps is None else " ".join(steps) or "wait"

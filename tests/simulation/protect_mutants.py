"""Mutants of the safeguards with which mode protect keeps a working card, and removes any other."""

from math import inf

from holdfast.services.fabric.linux.protect.watch import SlotWatch
from holdfast.shared.handover.history import CardHistory
from holdfast.shared.handover.judge import CardJudge
from holdfast.shared.handover.reading import Recovery
from holdfast.shared.handover.verdict import CARD_TABLE, RESPONSE_S, SETTLE_S, CardVerdict, Ruling
from holdfast.shared.protocol.fabric import Mode
from tests.patching import load, patch
from tests.simulation.registry import mutant, override_row

on_healthy_host = mutant(faults=True, mode=Mode.PROTECT, is_healthy=True)
with_real_changes = mutant(faults=True, mode=Mode.PROTECT)


@on_healthy_host
def hotplug_takes_firmware_for_a_swap():
    """For hotplug, a new revision or subsystem alone is new firmware (P3)."""
    patch(load("services.hotplug.decisions.observing"), "FIRMWARE_FIELDS", frozenset())


@on_healthy_host
def watchdog_takes_firmware_for_a_swap():
    """The watchdog and the hand-over ignore the revision and the subsystem (P3)."""
    patch(load("shared.handover.card"), "_FIRMWARE_BITS", {})


@on_healthy_host
def reset_refuses_new_firmware():
    """A reset may activate staged firmware (P3)."""
    patch(load("services.fabric.leases.saving"), "FIRMWARE_FIELDS", frozenset())


@on_healthy_host
def hold_saves_a_stale_identity():
    """A hold compares a card with the firmware that it had at the start of that hold (P3)."""
    patch(load("services.fabric.leases.before_mask"), "FIRMWARE_FIELDS", frozenset())


@on_healthy_host
def slow_link_is_a_pull():
    """During a recovery, in-band presence may be missing for as long as the kernel retrains the link (P3)."""
    override_row(CARD_TABLE, "K5", Ruling(CardVerdict.LEFT, 1.0))


@on_healthy_host
def accelerator_gets_no_time():
    """The driver of an accelerator gets the time to restore it after its own bus reset (P3)."""
    override_row(CARD_TABLE, "K13", Ruling(CardVerdict.FAILED, SETTLE_S))


@on_healthy_host
def removes_without_an_event():
    """Without a link or presence event, a card is left to its driver (P3)."""
    override_row(CARD_TABLE, "K11", Ruling(CardVerdict.FAILED, SETTLE_S))


@on_healthy_host
def not_ready_is_dead():
    """Request Retry Status is no evidence of a failure (P3)."""
    for row in ("K15", "K20"):
        override_row(CARD_TABLE, row, Ruling(CardVerdict.FAILED, RESPONSE_S))


@on_healthy_host
def queued_recovery_is_abandoned():
    """A contained port waits for any recovery, and the hand-over checks that again. Either suffices (P3)."""
    patch(load("services.laboratory.simulation.kernel.kernel").SimulatedKernel, "has_running_recovery", lambda _: False)
    patch(CardJudge, "_is_outdated", lambda *_: False)


@on_healthy_host
def watchdog_overlooks_native_recoveries():
    """The watchdog inspects the interrupt threads of a slot and of the bridges above it (P3)."""
    init = SlotWatch.__init__

    def init_wrongly(watch, open_slot, may_carry_disk, is_any_recovering, clock):
        init(watch, open_slot, may_carry_disk, lambda interrupts: is_any_recovering(interrupts and ()), clock)

    patch(SlotWatch, "__init__", init_wrongly)


def _carry_time_over(old, new):
    symptom_s = old.outage.symptom_s + new.read_at - old.read_at
    return new._replace(outage=new.outage._replace(symptom_s=symptom_s))


@on_healthy_host
def any_presence_proves_a_pull():
    """Presence proves a pull only if the port declares pins, and they have shown the card (P3)."""
    after = CardHistory.after

    def trust_presence(history, reading, now, grace_s=0.0):
        return after(history, reading._replace(have_pins_shown_card=True), now, grace_s)

    patch(CardHistory, "after", trust_presence)


@on_healthy_host
def reset_trusts_pins_that_never_show_the_card():
    """A reset waits for the link unless the pins have latched a change (P3)."""
    view = load("shared.pcie").PortView
    patch(view, "have_pins_lost_card", view.is_card_certainly_absent)


@on_healthy_host
def absences_add_up():
    """The absence of a card in one recovery does not count in the next (P3)."""
    patch(CardHistory, "needs_fast_poll", False)
    patch(CardHistory, "after_link_up", lambda history: history)


@on_healthy_host
def failure_timer_is_never_cleared():
    """Each symptom is timed from its own start (P3)."""
    after = CardHistory.after

    def keep_time(history, reading, now, grace_s=0.0):
        new = after(history, reading, now, grace_s)
        return _carry_time_over(history, new) if history.outage.symptom_s else new

    patch(CardHistory, "after", keep_time)


@on_healthy_host
def delays_run_during_a_recovery():
    """The delay of a removal counts from the end of a recovery (P3)."""
    after = CardHistory.after

    def count_recovery(history, reading, now, grace_s=0.0):
        new = after(history, reading, now, grace_s)
        was_recovering = (
            history.verdict in {CardVerdict.RECOVERING, CardVerdict.MAY_BE_RECOVERING} and history.read_at < inf
        )
        is_counted = was_recovering and new.verdict not in {CardVerdict.KEEP, CardVerdict.LEFT}
        return _carry_time_over(history, new) if is_counted else new

    patch(CardHistory, "after", count_recovery)


@on_healthy_host
def unknown_activity_is_idle():
    """A recovery that may be at the port counts like one that is (P3)."""
    evaluate = CARD_TABLE.evaluate

    def take_for_idle(conditions):
        is_unknown = conditions.recovery is Recovery.POSSIBLE
        return evaluate(conditions._replace(recovery=Recovery.NONE) if is_unknown else conditions)

    patch(CARD_TABLE, "evaluate", take_for_idle)


@with_real_changes
def swapped_card_is_kept():
    """A card with another vendor, device or serial number loses the old driver (P4)."""
    override_row(CARD_TABLE, "K12", Ruling(CardVerdict.KEEP))


@with_real_changes
def reset_card_is_kept():
    """A card that has lost its configuration is enumerated again (P4)."""
    override_row(CARD_TABLE, "K14", Ruling(CardVerdict.KEEP))


@with_real_changes
def watchdog_removes_nothing():
    """The watchdog removes a pulled card while the services cannot (P8)."""
    patch(SlotWatch, "examine", lambda *_: None)


@with_real_changes
def watchdog_has_no_deadline():
    """The watchdog returns the slots of a fabric that has failed (P2)."""
    patch(SlotWatch, "list_overdue", lambda *_, **__: ())

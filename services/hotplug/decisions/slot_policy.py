"""Decide what to do about a slot: a pure function of its state, an observation, the requests and the time.

`decide_slot` returns only the first action. The actor executes it and reads the slot again, until nothing remains. No
event may stay latched unless it is deferred, because an MSI is sent only when the status changes from zero to non-zero.
"""

from typing import Final

import msgspec

from holdfast.shared.pcie import SLOT_CHANGE_BITS, timing
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.registers import SlotStatus
from holdfast.shared.protocol import Reason, make_refusal
from holdfast.shared.protocol.events import FOUND_AT_STARTUP, IgnoreReason, SlotDeferred, SlotIgnored
from holdfast.shared.protocol.fabric import Precondition, Quarantine
from holdfast.shared.protocol.requests import Cause, SlotState

from .observation import PortObservation
from .slot import PowerFaultState, RememberedSlotState, SlotDecision, SlotDecisionInputs, SlotDelays, SlotOperationKind
from .slot_control import clear_slot_status
from .slot_events import (
    clear_stale_surprise_down,
    decide_enable,
    fix_blinking_indicator,
    handle_attention_button,
    handle_button_timeout,
    handle_mrl_change,
    handle_power_fault,
    handle_power_request,
    mask_power_fault,
    restore_missing_enables,
)
from .slot_tables import (
    BLINKING_STATES,
    CARD_CHANGE_TABLE,
    SLOT_ACTION_TABLE,
    CardChangeAction,
    CardChangeConditions,
    PowerRequest,
    SlotAction,
    SlotConditions,
    SlotStateEvent,
)

DEFERRED_RECONCILE_INTERVAL_S: Final = timing.VENDOR_ID_MAX_S  # while under a lease, in case its closing event is lost
_EVENTS_CLEARED_AT_STARTUP: Final = SLOT_CHANGE_BITS | reg.SlotStatus.ATTENTION_BUTTON_PRESSED  # as in pciehp
_DEFERRING_ACTIONS: Final = frozenset({SlotAction.READ_AGAIN, SlotAction.DEFER})


def decide_slot(
    slot: RememberedSlotState,
    observation: PortObservation,
    requests: tuple[PowerRequest, ...],
    now: float,
    delays: SlotDelays,
) -> SlotDecision:
    """Return the next action for a slot."""
    if not slot.has_been_evaluated and observation.is_switched_off:
        slot = slot.with_fields(off_reason="powered off before the service restarted")
    context = evaluate_slot(slot, observation, requests, now, delays)
    if (decision := decide_blocked_slot(context)) is not None:
        return decision
    unconfirmed = slot.unconfirmed_enables & ~observation.slot_view.register_value(reg.SLOT_CONTROL)
    context = end_blocked_period(context).with_slot_fields(unconfirmed_enables=unconfirmed)
    if not context.slot.has_been_evaluated:
        if (decision := _register_card_at_startup(context)) is not None:
            return decision
        context = context.with_slot_fields(has_been_evaluated=True)
    handlers_by_priority = (
        restore_missing_enables,
        fix_blinking_indicator,
        clear_stale_surprise_down,
        handle_attention_button,
        handle_power_fault,
        handle_mrl_change,
        handle_button_timeout,
        handle_power_request,
    )
    for handler in handlers_by_priority:
        if (decision := handler(context)) is not None:
            return decision
    return _handle_link_and_presence(context)


def end_blocked_period(context: SlotDecisionInputs) -> SlotDecisionInputs:
    """Forget what was reported or requested while a lease, a recovery or a quarantine blocked the slot."""
    return context.with_slot_fields(
        deferral_published=False,
        last_ignored_bits=None,
        seen_empty_in_quarantine=None,
        release_requested_in_quarantine=None,
    )


def evaluate_slot(
    slot: RememberedSlotState,
    observation: PortObservation,
    requests: tuple[PowerRequest, ...],
    now: float,
    delays: SlotDelays,
) -> SlotDecisionInputs:
    """Evaluate link, presence and identities with the slot table, and return the context for the decision."""
    port = observation.port.address
    lease = observation.covering_lease(port)
    slot = _follow_user_reset(slot, observation)
    pins = observation.slot_view.pins
    have_pins_shown_card = slot.have_pins_shown_card
    if not observation.is_unresponsive:
        have_pins_shown_card = pins.find_shown_card(have_pins_shown_card)
    latched = bool(observation.slot_view.latched_changes)
    conditions = SlotConditions(
        quarantined=observation.covering_quarantine(port) is not None,
        port_unregistered=observation.port_unregistered,
        unresponsive=observation.is_unresponsive,
        link_held_down=bool(observation.held_down_reasons),
        fatal_error_pending=bool(observation.pending_fatal_errors),
        under_lease=lease is not None,
        occupied=slot.is_occupied,
        link_up=observation.is_link_up,
        stays_off=slot.off_reason is not None,
        card_present=bool(observation.slot_view.presence_detected),
        change_latched=latched,
        is_late_link_event=observation.is_switched_off
        and observation.slot_view.latched_changes == SlotStatus.LINK_STATE_CHANGED,
        identity=observation.compare_with_registry(
            reseated=pins.was_reseated(have_pins_shown_card), changed=latched or slot.is_change_unconfirmed
        ),
    )
    row = SLOT_ACTION_TABLE.evaluate(conditions)
    slot = slot.with_fields(
        covering_lease=None if lease is None else lease.ref,
        have_pins_shown_card=have_pins_shown_card,
        suspected_removal=slot.suspected_removal if slot.suspected_removal is row.result else None,
    )
    return SlotDecisionInputs(slot, observation, row, requests, now, delays)


def _follow_user_reset(slot: RememberedSlotState, observation: PortObservation) -> RememberedSlotState:
    """Stop ignoring the card of a vacant slot once a user has reset its port, even if no change has latched."""
    port = observation.port.address
    own = (retired.lease for retired in observation.closed_leases(port) if retired.lease.port == str(port))
    newest = next((lease.id for lease in own if lease.cause == Cause.USER_RESET), None)
    if newest in {None, slot.last_user_reset}:
        return slot
    is_wanted = slot.state is SlotState.OFF and not observation.is_switched_off
    return slot.with_fields(last_user_reset=newest, off_reason=None if is_wanted else slot.off_reason)


def _ignored_event(context: SlotDecisionInputs, reason: IgnoreReason, latched: int) -> SlotIgnored:
    return SlotIgnored(
        slot=context.observation.port.slot_number, latched=latched, reason=reason, why=context.explanation
    )


# --- Slots under a lease, busy in the kernel, or quarantined ---


def decide_blocked_slot(context: SlotDecisionInputs) -> SlotDecision | None:
    """Return the decision for a slot that hotplug must leave alone for now; None for any other."""
    observation = context.observation
    quarantine = observation.covering_quarantine(observation.port.address)
    if quarantine is not None:
        return _decide_in_quarantine(context, quarantine)
    if context.row.result is SlotAction.LEAVE_ALONE:
        replies = (make_refusal(Reason.ABSENT, context.row.explanation),) * len(context.power_requests)
        return SlotDecision(context.slot, power_replies=replies, repeat_after_s=None)
    if context.row.result in _DEFERRING_ACTIONS:
        return _defer_slot_events(context)
    return _wait_for_kernel(context) if observation.lease_list.delays else None


def _defer_slot_events(context: SlotDecisionInputs) -> SlotDecision:
    """Leave all events latched. If anything has changed, publish the deferral once per recovery."""
    lease = context.slot.covering_lease
    observation = context.observation
    unresponsive = context.row.result is SlotAction.READ_AGAIN
    if lease is None:
        message = context.explanation
    else:
        message = f"the slot is covered by lease {lease.id} ({lease.cause}), held by {lease.holder}"
    refusal = make_refusal(Reason.ABSENT if unresponsive else Reason.LEASE_CONFLICT, message, lease)
    deferral = SlotDeferred(
        slot=observation.port.slot_number,
        why=context.explanation,
        latched=observation.slot_view.latched_changes,
        row=context.row.name,
        fatal_error_pending=bool(observation.pending_fatal_errors),
    )
    changed = bool(observation.slot_view.latched_changes) or context.slot.is_occupied != observation.slot_view.link_up
    should_publish = changed and not unresponsive and not context.slot.deferral_published
    return SlotDecision(
        slot=context.slot.with_fields(deferral_published=context.slot.deferral_published or should_publish),
        events=(deferral,) if should_publish else (),
        lease=None if lease is None else lease.id,
        cause=None if lease is None else lease.cause,
        power_replies=(refusal,) * len(context.power_requests),
        repeat_after_s=None,
        reconcile_at=context.now + DEFERRED_RECONCILE_INTERVAL_S,
    )


def _wait_for_kernel(context: SlotDecisionInputs) -> SlotDecision:
    """Leave the slot alone while the kernel is still changing it, because a driver may still use the card."""
    why = "the kernel has not finished the previous operation on this slot; see `holdfast status`"
    replies = (make_refusal(Reason.LEASE_CONFLICT, why),) * len(context.power_requests)
    return SlotDecision(
        context.slot,
        power_replies=replies,
        repeat_after_s=None,
        reconcile_at=context.now + DEFERRED_RECONCILE_INTERVAL_S,
    )


def _decide_in_quarantine(context: SlotDecisionInputs, quarantine: Quarantine) -> SlotDecision:
    """Decide about a quarantined slot. Its devices stay registered until an operator powers it off.

    Only out-of-band presence is acted on. In-band presence drops with the link, so a card swap below a port that is
    held down cannot be seen, and the operator must decide. Button, MRL and power fault events cause no action, but are
    cleared or masked because they would block the interrupt for the next card.
    """
    port = context.observation.port
    is_own_quarantine = quarantine.port == port.address  # and not that of a port above
    power_off = _power_off_in_quarantine(context) if is_own_quarantine else None
    if power_off is not None:
        return power_off
    lease = quarantine.lease
    latched = context.observation.slot_view.latched_changes
    already_published = context.slot.last_ignored_bits == (lease, latched)
    events = () if already_published else (_ignored_event(context, IgnoreReason.QUARANTINED, latched),)
    context = context.with_slot_fields(last_ignored_bits=(lease, latched))
    pressed = context.slot_status & reg.SlotStatus.ATTENTION_BUTTON_PRESSED
    if not is_own_quarantine:
        decision = SlotDecision(context.slot, repeat_after_s=None)
    elif pressed:
        event = _ignored_event(context, IgnoreReason.QUARANTINED, pressed)
        decision = SlotDecision(context.slot, writes=(clear_slot_status(port, pressed),), events=(event,))
    else:
        decision = (
            mask_power_fault(context) or handle_mrl_change(context) or _handle_card_change_in_quarantine(context, lease)
        )
    replies = (quarantine.refusal,) * len(context.power_requests)
    return msgspec.structs.replace(decision, events=(*events, *decision.events), lease=lease, power_replies=replies)


def _power_off_in_quarantine(context: SlotDecisionInputs) -> SlotDecision | None:
    """Begin or finish a power-off, so that the card can be replaced. The quarantine keeps the link down meanwhile."""
    # Mode protect can only have inherited a quarantine, and would hand the slot to pciehp, which knows nothing of it.
    is_protected = context.observation.topology.control(context.observation.port.address).is_protected
    if is_protected or context.power_requests[:1] == (PowerRequest.ON,):
        return None
    decision = handle_power_request(context)
    if decision is not None and context.observation.lease_list.delays:
        return _wait_for_kernel(context)
    return decision


def _handle_card_change_in_quarantine(context: SlotDecisionInputs, lease: str) -> SlotDecision:
    """Request the release from quarantine if a new card was inserted."""
    port = context.observation.port
    view = context.observation.slot_view
    changed = reg.SlotStatus.PRESENCE_CHANGED
    if not view.in_band_presence_disabled:
        return SlotDecision(context.slot, repeat_after_s=None)
    card = bool(view.presence_detected)
    if not card:
        # Remember this, because a card that is inserted while the change is being cleared leaves nothing latched.
        context = context.with_slot_fields(seen_empty_in_quarantine=lease, release_requested_in_quarantine=None)
    conditions = CardChangeConditions(
        card_present=card,
        presence_changed=bool(view.latched_changes & changed),
        was_seen_empty=context.slot.seen_empty_in_quarantine == lease,
        release_failed=context.slot.release_requested_in_quarantine not in {None, lease},
    )
    match CARD_CHANGE_TABLE.evaluate(conditions).result:
        case CardChangeAction.NOTHING:
            return SlotDecision(context.slot, repeat_after_s=None)
        case CardChangeAction.CLEAR_EVENTS:
            preconditions = (Precondition(port=port.address, present=card),)
            return SlotDecision(
                context.slot.with_fields(release_requested_in_quarantine=None),
                writes=(clear_slot_status(port, changed),),
                preconditions=preconditions,
            )
        case CardChangeAction.REQUEST_RELEASE:
            return SlotDecision(
                context.slot.with_fields(release_requested_in_quarantine=lease),
                request_quarantine_release=True,
                repeat_after_s=None,
            )


# --- At startup ---


def _register_card_at_startup(context: SlotDecisionInputs) -> SlotDecision | None:
    """Register a card that is already running, without touching it (P3).

    Events that latched before its first registration need no action, and are cleared first. A slot that is off on
    purpose may have been powered on by a reboot: it is switched off again, and no driver is bound to its card.
    """
    observation = context.observation
    has_running_card = observation.slot_view.link_up and observation.unregistered_enabled_functions
    must_be_switched_off = observation.is_switched_off and observation.has_switchable_power
    if not has_running_card or observation.replacement_unfinished or must_be_switched_off:
        return None
    old_events = context.slot_status & _EVENTS_CLEARED_AT_STARTUP
    if old_events and not context.slot.registered_at_startup:
        return SlotDecision(context.slot, writes=(clear_slot_status(context.observation.port, old_events),))
    return SlotDecision(context.slot, reason=FOUND_AT_STARTUP, register_enabled_functions=True)


# --- Link and presence ---


def _handle_link_and_presence(context: SlotDecisionInputs) -> SlotDecision:
    """Return the decision for the matching row of the slot table."""
    slot = context.slot
    match context.row.result:
        case SlotAction.KEEP_DEVICE:
            return clear_latched_changes(
                context, slot.with_fields(is_change_unconfirmed=True), IgnoreReason.SAME_DEVICE
            )
        case SlotAction.CLEAR_EVENTS:
            return clear_latched_changes(
                context,
                slot.with_fields(off_reason=None, retry_time=None, retry_count=0),
                IgnoreReason.SLOT_STILL_EMPTY,
            )
        case SlotAction.STAY_OFF:
            return clear_latched_changes(context, slot, IgnoreReason.SLOT_STILL_EMPTY)
        case SlotAction.WAIT_FOR_DEVICE | SlotAction.REMOVE_AFTER_GRACE:
            return _begin_removal_grace(context)
        case SlotAction.REPLACE:
            return _decide_removal(context)
        case SlotAction.ENABLE:
            return decide_enable(context, context.explanation)
        case _:
            return finish_reconcile(context)


def clear_latched_changes(
    context: SlotDecisionInputs, slot: RememberedSlotState, reason: IgnoreReason | None = None
) -> SlotDecision:
    """Clear the latched changes, atomically with a check that the link state is still as observed.

    With a `reason`, also publish that the changes were ignored.
    """
    view = context.observation.slot_view
    link = Precondition(port=view.port.address, link_active=view.link_up if view.port.link_active_reporting else None)
    return SlotDecision(
        slot,
        context.explanation,
        writes=(clear_slot_status(view.port, view.latched_changes),),
        preconditions=(link,),
        events=() if reason is None else (_ignored_event(context, reason, view.latched_changes),),
        compare_identities=reason is IgnoreReason.SAME_DEVICE,
    )


def _begin_removal_grace(context: SlotDecisionInputs) -> SlotDecision:
    """Freeze the channels and wait before removing: a recovery may be starting, or the device may respond."""
    slot = context.slot
    grace_s = context.delays.removal_grace_s
    if slot.suspected_removal is not None:
        if context.now >= slot.confirm_removal_at:
            return _decide_removal(context)
        return SlotDecision(slot, repeat_after_s=grace_s)
    wait_s = timing.LINK_TO_RESPONSE_MAX_S if context.row.result is SlotAction.WAIT_FOR_DEVICE else 0.0
    slot = context.slot.with_fields(
        suspected_removal=context.row.result, confirm_removal_at=context.now + grace_s + wait_s
    )
    return SlotDecision(slot, reason=context.explanation, freeze_channels=True, repeat_after_s=grace_s)


def _decide_removal(context: SlotDecisionInputs) -> SlotDecision:
    """Remove the card from the registry. The slot is then evaluated again, for a possible new card (P4)."""
    # If the removal is interrupted, `is_change_unconfirmed` is the only remaining evidence that the card was out.
    slot = context.slot.with_fields(
        is_change_unconfirmed=True, off_reason=None, retry_time=None, suspected_removal=None
    )
    decision = clear_latched_changes(context, slot.after_event(SlotStateEvent.DISABLE))
    return msgspec.structs.replace(decision, operation=SlotOperationKind.REMOVE)


def finish_reconcile(context: SlotDecisionInputs) -> SlotDecision:
    """Handle an unchanged slot: register functions that a lease left unregistered, and retry a slow card."""
    observation = context.observation
    slot = context.slot
    all_respond = all(finding.responds for finding in observation.identity_checks.values())
    context = context.with_slot_fields(is_change_unconfirmed=slot.is_change_unconfirmed and not all_respond)
    may_register = slot.is_occupied and observation.slot_view.link_up and not observation.is_protect_mode
    if may_register and observation.unregistered_enabled_functions:
        return SlotDecision(context.slot, reason="found in the slot", register_enabled_functions=True)
    # Without power the link cannot show that the card has become ready.
    has_unpowered_card = bool(observation.slot_view.presence_detected) and not observation.slot_view.powered
    may_be_ready = observation.slot_view.link_up or has_unpowered_card
    retry_at = slot.retry_time if may_be_ready and not slot.is_occupied else None
    if retry_at is not None and context.now >= retry_at:
        return decide_enable(context, "retrying card initialization")
    power_fault_retry_at = slot.power_fault_retry_at if slot.fault is PowerFaultState.PERSISTENT else None
    button_deadline = slot.button_deadline if slot.state in BLINKING_STATES else None
    deadlines = [time for time in (retry_at, power_fault_retry_at, button_deadline) if time is not None]
    return SlotDecision(
        context.slot, compare_identities=True, repeat_after_s=None, reconcile_at=min(deadlines, default=None)
    )

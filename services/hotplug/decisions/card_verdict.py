"""Mode protect: describe an observation for the table that keeps or removes a card, and map its verdict to an action.

The table is `CARD_TABLE` in `shared/handover/verdict.py`.
"""

from typing import Final

import msgspec

from holdfast.shared.decisions.tables import DecisionRow
from holdfast.shared.handover.history import CardHistory
from holdfast.shared.handover.reading import CardReading, Recovery, Symptom, describe_card
from holdfast.shared.handover.verdict import (
    CARD_TABLE,
    URGENT_SYMPTOMS,
    CardConditions,
    CardVerdict,
    Observer,
    Ruling,
    WaitConditions,
)
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import KernelActivity, Role
from holdfast.shared.protocol.requests import Cause

from .observation import PortObservation
from .slot import RememberedSlotState, SlotDecisionInputs
from .slot_tables import TRANSITIONAL_STATES, SlotAction

_RECOVERY_BY_ACTIVITY: Final[dict[object, Recovery]] = {
    KernelActivity.IDLE: Recovery.NONE,
    KernelActivity.RECOVERING: Recovery.RUNNING,
}


def judge_card(context: SlotDecisionInputs) -> SlotDecisionInputs:
    """Add a reading to the card's history, and replace the context's row of SLOT_ACTION_TABLE with the verdict."""
    context = context.with_slot_fields(suspected_removal=None)
    slot = context.slot
    observation = context.observation
    lease = observation.covering_lease(observation.port.address)
    unjudged = context.with_slot_fields(card=CardHistory())
    is_under_hold_or_reset = lease is not None and lease.role is not Role.KERNEL  # they take the link down on purpose
    if is_under_hold_or_reset or context.row.result in {SlotAction.LEAVE_ALONE, SlotAction.READ_AGAIN}:
        return unjudged
    recovery = _find_recovery(observation, has_lease=lease is not None)
    # This row explains a deferral by the recovery alone, whatever the card shows.
    waiting = CARD_TABLE.evaluate(CardConditions(Symptom.NOT_READ, recovery))
    if not _has_devices(slot, observation):  # a recovery elsewhere must not delay a new card
        return _with_action(unjudged, waiting, SlotAction.DEFER) if recovery is Recovery.RUNNING else unjudged
    card = slot.card.after(_describe_card(slot, observation, recovery), context.now, context.delays.removal_grace_s)
    context = context.with_slot_fields(card=card)
    if card.is_final:
        is_urgent = card.symptom in URGENT_SYMPTOMS
        return _with_action(context, card.row, SlotAction.REMOVE_NOW if is_urgent else SlotAction.REPLACE)
    if recovery is not Recovery.NONE:
        return _with_action(context, waiting, SlotAction.DEFER)
    if context.row.result is SlotAction.DEFER:
        return context
    if card.verdict is not CardVerdict.KEEP:
        return _with_action(context, card.row, SlotAction.REMOVE_AFTER_GRACE)
    action = SlotAction.KEEP_DEVICE if observation.slot_view.latched_changes else SlotAction.NOTHING
    return _with_action(context, card.row, action)


def _find_recovery(observation: PortObservation, *, has_lease: bool) -> Recovery:
    """Return whether the kernel is recovering the slot. `has_lease`: the kernel service has a lease that covers it."""
    lease_list = observation.lease_list
    # That lease outlasts a failed recovery for the sake of a second stage, which an empty slot does not get.
    is_empty = not (observation.has_card or observation.held_down_reasons)
    has_failed = (
        lease_list.kernel_activity is KernelActivity.IDLE and lease_list.failed_recovery_age_s is not msgspec.UNSET
    )
    if has_lease and not (is_empty and has_failed):
        return Recovery.RUNNING
    return _RECOVERY_BY_ACTIVITY.get(lease_list.kernel_activity, Recovery.POSSIBLE)


def _with_action(context: SlotDecisionInputs, row: DecisionRow[Ruling], action: SlotAction) -> SlotDecisionInputs:
    return msgspec.structs.replace(context, row=DecisionRow(row.name, row.cells, action, row.explanation))


def may_remove_card(context: SlotDecisionInputs) -> bool:
    """Return whether the verdict is final, and the wait for a second stage or for a slot above is over."""
    card = context.slot.card
    above = (view for view in context.observation.port_views[1:] if view is not None and view.port.hotplug_capable)
    conditions = WaitConditions(
        Observer.HOTPLUG,
        card.symptom,
        may_get_second_stage=_may_get_second_stage(context),
        has_event_above=any(view.latched_changes for view in above),
    )
    return card.has_waited(conditions)


def _may_get_second_stage(context: SlotDecisionInputs) -> bool:
    """Return whether a failed recovery has left the same card unconfigured so recently that its lease may yet come."""
    age_s = context.observation.lease_list.failed_recovery_age_s
    checks = context.observation.identity_checks.values()
    if age_s is msgspec.UNSET or age_s >= context.delays.second_stage_wait_s:
        return False
    if Cause.SECOND_STAGE in context.observation.causes_since_comparison:  # the card has had it already
        return False
    is_same_card = not any(check.changed_fields for check in checks)
    return is_same_card and any(check.is_unconfigured for check in checks)


def _has_devices(slot: RememberedSlotState, observation: PortObservation) -> bool:
    """Return whether the slot has devices. The registry lacks them if NATS has lost its data."""
    if slot.is_occupied:
        return True
    is_in_kernel = bool(observation.topology.children(observation.port.address))
    return is_in_kernel and observation.is_taken_from_pciehp and slot.state not in TRANSITIONAL_STATES


def _describe_card(slot: RememberedSlotState, observation: PortObservation, recovery: Recovery) -> CardReading:
    """Add the port's registers and this actor's memory to the observation's reading."""
    view = observation.slot_view
    lease = observation.covering_lease(observation.port.address)
    is_reseated = view.pins.show_card and view.pins.was_reseated(slot.have_pins_shown_card)
    is_added_again = bool(view.latched_changes and view.link_up and observation.is_removed_by_kernel)
    may_write = lease is None and not observation.topology.locked_down
    has_fabric_enabled_interrupt = observation.is_taken_from_pciehp and may_write
    has_link_enable = view.register_value(reg.SLOT_CONTROL) & reg.SlotControl.LINK_STATE_CHANGED_ENABLE
    lacks_enable = not view.has_interrupt_enable or bool(observation.lease_list.has_link_enable and not has_link_enable)
    observed = observation.slot_reading
    reading = observed._replace(
        is_link_up=view.link_up,
        is_held_down=bool(observation.held_down_reasons),
        is_held_by_software=view.in_reset or view.link_disabled,
        is_hotplug_disabled=has_fabric_enabled_interrupt and lacks_enable,
        is_present=observation.has_card,
        have_pins_shown_card=view.in_band_presence_disabled and bool(slot.have_pins_shown_card),
        was_reseated=is_reseated or is_added_again,
        has_cleared_event=observed.has_cleared_event or slot.is_change_unconfirmed,
        recovery=recovery,
        recovery_id="" if lease is None else lease.id,
    )
    return describe_card(reading, tuple(observation.functions.values()))

"""Handle slot events other than link and presence: attention button, MRL, power faults, power requests.

Each handler returns the decision for its kind of event, or None if there was none. Handlers are called only while no
recovery affects the slot.
"""

from typing import Final

import msgspec

from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason, make_refusal
from holdfast.shared.protocol.events import SlotButton, SlotLatch, SlotPowerFault, SlotReconciled
from holdfast.shared.protocol.requests import SlotState

from .slot import PowerFaultState, SlotDecision, SlotDecisionInputs, SlotOperationKind, SwitchReason
from .slot_control import (
    clear_slot_status,
    clear_surprise_down,
    has_slot_capability,
    required_enable_bits,
    set_indicators_op,
    set_slot_control,
)
from .slot_tables import (
    BLINKING_STATES,
    DISABLEABLE_STATES,
    POWER_REQUEST_TABLE,
    PowerRequest,
    PowerRequestAction,
    PowerRequestConditions,
    SlotAction,
    SlotStateEvent,
)

_POWER_FAULT_SETTLE_S: Final = 0.02  # chosen by us: a persistent fault has latched again by then (CVE-2021-47617)
_STEADY_INDICATOR_BY_STATE: Final = {SlotState.ON: reg.Indicator.ON, SlotState.OFF: reg.Indicator.OFF}


def decide_enable(context: SlotDecisionInputs, why: str) -> SlotDecision:
    """Return the decision to bring the card up."""
    slot = context.slot.after_event(
        SlotStateEvent.ENABLE, off_reason=None, disable_reason=None, button_deadline=None, retry_time=None
    )
    return SlotDecision(slot, reason=why, operation=SlotOperationKind.ENABLE)


def decide_disable(context: SlotDecisionInputs, why: str) -> SlotDecision:
    """Return the decision to power the slot off. After a power fault it is treated as a surprise removal."""
    slot = context.slot.after_event(SlotStateEvent.DISABLE, disable_reason=why, button_deadline=None)
    operation = SlotOperationKind.REMOVE if why is SwitchReason.POWER_FAULT else SlotOperationKind.DISABLE
    return SlotDecision(slot, reason=why, operation=operation)


def restore_missing_enables(context: SlotDecisionInputs) -> SlotDecision | None:
    """Set the interrupt enables that are clear although no lease masks them; only once if they do not stick."""
    port = context.observation.port
    control = context.observation.slot_view.register_value(reg.SLOT_CONTROL)
    fault_blocks = context.slot.fault is PowerFaultState.PERSISTENT
    unwanted = reg.SlotControl.POWER_FAULT_ENABLE if fault_blocks else 0
    if context.observation.topology.has_kernel:  # the kernel owns the vector, so the fabric polls instead
        unwanted |= reg.SlotControl.HOTPLUG_INTERRUPT_ENABLE
    missing = required_enable_bits(port) & ~control & ~int(unwanted)
    to_set = missing & ~context.slot.unconfirmed_enables
    if not to_set:
        return None
    event = SlotReconciled(
        slot=port.slot_number,
        restored_bits=to_set,
        why="slot interrupt enable bits were clear, and no lease masks the slot",
    )
    slot = context.slot.with_fields(unconfirmed_enables=missing)
    return SlotDecision(writes=set_slot_control(port, mask=to_set, value=to_set), slot=slot, events=(event,))


def fix_blinking_indicator(context: SlotDecisionInputs) -> SlotDecision | None:
    """Stop a power indicator that an interrupted operation has left blinking."""
    port = context.observation.port
    indicator = context.observation.slot_view.register_value(reg.SLOT_CONTROL) & reg.POWER_INDICATOR
    blinks = (
        has_slot_capability(port, reg.SlotCapabilities.POWER_INDICATOR)
        and indicator >> reg.POWER_INDICATOR_SHIFT == reg.Indicator.BLINK
    )
    if not blinks or context.slot.state not in _STEADY_INDICATOR_BY_STATE:
        return None
    return SlotDecision(
        context.slot, writes=set_indicators_op(port, power=_STEADY_INDICATOR_BY_STATE[context.slot.state])
    )


def clear_stale_surprise_down(context: SlotDecisionInputs) -> SlotDecision | None:
    """Clear the Surprise Down error that a removed card has left."""
    port = context.observation.port
    status = context.observation.slot_view.register_value(reg.UNCORRECTABLE_STATUS)
    if context.slot.is_occupied or context.observation.topology.firmware_first:
        return None
    writes = clear_surprise_down(port, status)
    return SlotDecision(context.slot, writes=writes) if writes else None


def handle_attention_button(context: SlotDecisionInputs) -> SlotDecision | None:
    """Handle a press of the attention button."""
    port = context.observation.port
    pressed = reg.SlotStatus.ATTENTION_BUTTON_PRESSED
    if not (context.slot_status & pressed and has_slot_capability(port, reg.SlotCapabilities.ATTENTION_BUTTON)):
        return None
    decision = _decide_button_press(context)
    event = SlotButton(slot=port.slot_number, state=decision.slot.state)
    return msgspec.structs.replace(
        decision, writes=(clear_slot_status(port, pressed), *decision.writes), events=(event,)
    )


def _decide_button_press(context: SlotDecisionInputs) -> SlotDecision:
    """Start the button's grace period with a blinking indicator, or cancel a running one."""
    slot = context.slot.after_event(SlotStateEvent.BUTTON_PRESS, button_deadline=None)
    indicator = reg.Indicator.ON if slot.is_occupied else reg.Indicator.OFF
    if slot.state in BLINKING_STATES:
        slot = slot.with_fields(button_deadline=context.now + context.delays.button_grace_s)
        indicator = reg.Indicator.BLINK
    writes = set_indicators_op(context.observation.port, power=indicator, attention=reg.Indicator.OFF)
    return SlotDecision(writes=writes, slot=slot, reason=SwitchReason.BUTTON)


def handle_button_timeout(context: SlotDecisionInputs) -> SlotDecision | None:
    """Switch the slot once the button's grace period is over, unless the card has changed since (P4)."""
    slot = context.slot
    if slot.button_deadline is None or slot.state not in BLINKING_STATES or context.now < slot.button_deadline:
        return None
    if context.row.result in {SlotAction.REMOVE_AFTER_GRACE, SlotAction.REMOVE_NOW, SlotAction.REPLACE}:
        return None
    if slot.is_occupied:
        return decide_disable(context, SwitchReason.OFF_BUTTON)
    if context.observation.may_hold_card:
        return decide_enable(context, SwitchReason.BUTTON)
    writes = set_indicators_op(context.observation.port, power=reg.Indicator.OFF)
    return SlotDecision(
        writes=writes,
        slot=slot.after_event(SlotStateEvent.NO_DEVICES, button_deadline=None),
        reason=SwitchReason.BUTTON_EMPTY,
    )


def handle_power_fault(context: SlotDecisionInputs) -> SlotDecision | None:
    """Clear a power fault and check whether it asserts again. A persistent fault is handled only once."""
    port = context.observation.port
    slot = context.slot
    detected = reg.SlotStatus.POWER_FAULT_DETECTED
    asserted = context.slot_status & detected
    retry_at = context.now + context.delays.retry_delay_s
    is_retry_due = slot.fault is PowerFaultState.PERSISTENT and context.now >= slot.power_fault_retry_at
    if asserted and (slot.fault is PowerFaultState.NONE or is_retry_due):
        state = PowerFaultState.CLEARED if slot.fault is PowerFaultState.NONE else slot.fault
        new_slot = context.slot.with_fields(fault=state, power_fault_retry_at=retry_at)
        return SlotDecision(
            writes=(clear_slot_status(port, detected),), slot=new_slot, repeat_after_s=_POWER_FAULT_SETTLE_S
        )
    if slot.fault is PowerFaultState.NONE or (slot.fault is PowerFaultState.PERSISTENT and asserted):
        return None
    controller = has_slot_capability(port, reg.SlotCapabilities.POWER_CONTROLLER)
    event = SlotPowerFault(slot=port.slot_number, persistent=bool(asserted), power_controller=controller)
    if not asserted:
        return SlotDecision(context.slot.with_fields(fault=PowerFaultState.NONE), events=(event,))
    writes = (
        *set_slot_control(port, mask=reg.SlotControl.POWER_FAULT_ENABLE, value=0),
        *set_indicators_op(port, power=reg.Indicator.OFF, attention=reg.Indicator.ON),
    )
    reason = SwitchReason.POWER_FAULT if controller and slot.is_occupied else slot.disable_reason
    new_slot = context.slot.with_fields(
        fault=PowerFaultState.PERSISTENT, power_fault_retry_at=retry_at, disable_reason=reason
    )
    return SlotDecision(writes=writes, slot=new_slot, events=(event,))


def mask_power_fault(context: SlotDecisionInputs) -> SlotDecision | None:
    """Disable the interrupt of a latched power fault. The fault itself is handled after the quarantine."""
    port = context.observation.port
    enable = int(reg.SlotControl.POWER_FAULT_ENABLE)
    is_latched = context.slot_status & reg.SlotStatus.POWER_FAULT_DETECTED
    is_enabled = context.observation.slot_view.register_value(reg.SLOT_CONTROL) & enable
    if not (is_latched and is_enabled):
        return None
    return SlotDecision(context.slot, writes=set_slot_control(port, mask=enable, value=0))


def handle_mrl_change(context: SlotDecisionInputs) -> SlotDecision | None:
    """Publish a change of the retention latch (MRL).

    Its position is read only after the change bit is cleared, because it may move again in between.
    """
    port = context.observation.port
    if context.slot_status & reg.SlotStatus.MRL_CHANGED:
        return SlotDecision(
            writes=(clear_slot_status(port, reg.SlotStatus.MRL_CHANGED),),
            slot=context.slot.with_fields(mrl_change_pending=True),
        )
    if not context.slot.mrl_change_pending:
        return None
    is_open = bool(context.slot_status & reg.SlotStatus.MRL_OPEN)
    event = SlotLatch(slot=port.slot_number, open=is_open, state=context.slot.state)
    return SlotDecision(context.slot.with_fields(mrl_change_pending=False), events=(event,))


def handle_power_request(context: SlotDecisionInputs) -> SlotDecision | None:
    """Handle the oldest power request, or finish a power-off that a recovery has preempted."""
    is_still_on = context.slot.is_occupied or context.observation.has_switchable_power
    if context.observation.is_switched_off and is_still_on and context.slot.state in DISABLEABLE_STATES:
        # A power-off was interrupted after it removed functions. Finish it before any request, even in a successor. The
        # exception is a button press since then, which is about to switch the slot on again.
        return decide_disable(context, context.slot.disable_reason or SwitchReason.OFF_REQUEST)
    return handle_queued_power_request(context) or _resume_pending_disable(context)


def handle_queued_power_request(context: SlotDecisionInputs) -> SlotDecision | None:
    """Handle the oldest power request. It is answered as soon as the operation starts."""
    if not context.power_requests:
        return None
    request = context.power_requests[0]
    off_reason = SwitchReason.OFF_REQUEST if request is PowerRequest.OFF else context.slot.off_reason
    if request is PowerRequest.ON:
        context = context.with_slot_fields(disable_reason=None)  # the later request wins
    has_latch = has_slot_capability(context.observation.port, reg.SlotCapabilities.MRL_SENSOR)
    conditions = PowerRequestConditions(
        request=request,
        state=context.slot.state,
        latch_open=has_latch and bool(context.slot_status & reg.SlotStatus.MRL_OPEN),
        may_hold_card=context.observation.may_hold_card,
    )
    row = POWER_REQUEST_TABLE.evaluate(conditions)
    match row.result:
        case PowerRequestAction.REPORT_UNCHANGED:
            slot = context.slot.with_fields(off_reason=off_reason, retry_time=None)
            observation = context.observation
            # A card that was lost or removed through sysfs may still have power, and is now off on purpose.
            is_lost = slot.state is SlotState.OFF and observation.has_card and not observation.is_switched_off
            # Otherwise a client that repeats its request would postpone the rest of a power-off for ever.
            is_unfinished = slot.state is SlotState.OFF and slot.disable_reason is not None
            decision = SlotDecision(slot)
            if (is_lost or is_unfinished) and request is PowerRequest.OFF:
                decision = decide_disable(context.with_slot_fields(retry_time=None), SwitchReason.OFF_REQUEST)
        case PowerRequestAction.CANCEL_BUTTON_ACTION:
            decision = _decide_button_press(context.with_slot_fields(off_reason=off_reason, retry_time=None))
        case PowerRequestAction.ENABLE:
            decision = decide_enable(context, SwitchReason.ON_REQUEST)
        case PowerRequestAction.DISABLE:
            decision = decide_disable(context, SwitchReason.OFF_REQUEST)
        case Reason():
            return SlotDecision(context.slot, power_replies=(make_refusal(row.result, row.explanation),))
    return msgspec.structs.replace(decision, power_replies=(None,))


def _resume_pending_disable(context: SlotDecisionInputs) -> SlotDecision | None:
    """Finish a power-off that a recovery preempted, unless the slot has moved to another state."""
    reason = context.slot.disable_reason
    if reason is None:
        return None
    if context.slot.state in DISABLEABLE_STATES:
        return decide_disable(context, reason)
    return SlotDecision(context.slot.with_fields(disable_reason=None))

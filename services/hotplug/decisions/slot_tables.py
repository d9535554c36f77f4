"""The slot state machine, and the decision tables of the slot policy.

The states mean:

- OFF: no function of the slot is registered as present. The slot may be empty, switched off, or hold a card that did
  not come up.
- BLINKING_ON, BLINKING_OFF: like OFF and ON, after a press of the attention button. The power indicator blinks, and a
  second press within the grace period cancels.
- POWER_ON, POWER_OFF: a slot operation holds a lease on the port and is enabling or disabling the slot.
- ON: the functions of the card are registered as present.

An operation that a recovery preempts ends in the state that the registry then shows (DEVICES_FOUND or NO_DEVICES).
The slot is evaluated again after that recovery.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

import msgspec

from holdfast.shared.decisions.tables import DecisionRow, DecisionTable, when
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.requests import SlotState


class SlotStateEvent(StrEnum):
    """An input of the slot state machine."""

    BUTTON_PRESS = "press"
    ENABLE = "enable"  # a slot operation begins to bring the card up
    DISABLE = "disable"  # a slot operation begins to remove the card
    DEVICES_FOUND = "found"  # the registry has functions in the slot, at startup or after an operation
    NO_DEVICES = "empty"  # the registry has none


OCCUPIED_SLOT_STATES: Final = frozenset({SlotState.ON, SlotState.BLINKING_OFF})
BLINKING_STATES: Final = frozenset({SlotState.BLINKING_ON, SlotState.BLINKING_OFF})
TRANSITIONAL_STATES: Final = frozenset({SlotState.POWER_ON, SlotState.POWER_OFF})
DISABLEABLE_STATES: Final = OCCUPIED_SLOT_STATES | {SlotState.OFF}

# State -> event -> next state. An event without an entry is a bug: the lookup raises, and nothing changes.
SLOT_TRANSITIONS: Final[Mapping[SlotState, Mapping[SlotStateEvent, SlotState]]] = {
    SlotState.OFF: {
        SlotStateEvent.BUTTON_PRESS: SlotState.BLINKING_ON,
        SlotStateEvent.ENABLE: SlotState.POWER_ON,
        SlotStateEvent.DEVICES_FOUND: SlotState.ON,
        SlotStateEvent.NO_DEVICES: SlotState.OFF,
        # Finishes a power-off that a recovery preempted after the functions were removed.
        SlotStateEvent.DISABLE: SlotState.POWER_OFF,
    },
    SlotState.BLINKING_ON: {
        SlotStateEvent.BUTTON_PRESS: SlotState.OFF,
        SlotStateEvent.ENABLE: SlotState.POWER_ON,
        SlotStateEvent.DEVICES_FOUND: SlotState.ON,
        SlotStateEvent.NO_DEVICES: SlotState.OFF,
    },
    SlotState.POWER_ON: {SlotStateEvent.DEVICES_FOUND: SlotState.ON, SlotStateEvent.NO_DEVICES: SlotState.OFF},
    SlotState.ON: {
        SlotStateEvent.BUTTON_PRESS: SlotState.BLINKING_OFF,
        SlotStateEvent.DISABLE: SlotState.POWER_OFF,
        SlotStateEvent.DEVICES_FOUND: SlotState.ON,
        # An upstream switch card was removed, and this slot's functions with it.
        SlotStateEvent.NO_DEVICES: SlotState.OFF,
    },
    SlotState.BLINKING_OFF: {
        SlotStateEvent.BUTTON_PRESS: SlotState.ON,
        SlotStateEvent.DISABLE: SlotState.POWER_OFF,
        SlotStateEvent.DEVICES_FOUND: SlotState.BLINKING_OFF,
        SlotStateEvent.NO_DEVICES: SlotState.OFF,
    },
    SlotState.POWER_OFF: {SlotStateEvent.DEVICES_FOUND: SlotState.ON, SlotStateEvent.NO_DEVICES: SlotState.OFF},
}

# --- Link and presence ---


class IdentityMatch(StrEnum):
    """The result of comparing the slot's functions with the registry."""

    SAME = "same"
    DIFFERENT = "different"  # another device responds, or presence or config state shows a reseat
    NO_RESPONSE = "silent"  # a registered function does not respond (yet)


class SlotAction(StrEnum):
    """The action that follows from a slot's link state, presence and identities."""

    READ_AGAIN = "read again"
    DEFER = "defer"  # leave all events latched, and evaluate the slot after the recovery
    LEAVE_ALONE = "leave"  # until the quarantine ends, or the card that provides the slot is up
    KEEP_DEVICE = "keep"  # publish that the device was kept, and clear the change bits
    WAIT_FOR_DEVICE = "wait"  # the link is back but the device is not: replace it if that persists
    REMOVE_AFTER_GRACE = "remove"  # after the grace period
    REMOVE_NOW = "remove now"  # mode protect: without a grace period
    REPLACE = "replace"  # remove, then enable
    ENABLE = "enable"
    CLEAR_EVENTS = "clear"  # a change without lasting effect: publish it, and clear the change bits
    STAY_OFF = "stay off"  # the same, and the card in the slot is not switched on
    NOTHING = "nothing"


class SlotConditions(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs of the decision table."""

    quarantined: bool  # the port, or one above it, is held down until an operator releases it
    port_unregistered: bool  # the card that provides this slot is not up
    unresponsive: bool  # the port, or a bridge above it, reads all ones
    link_held_down: bool  # DPC Trigger Status, Link Disable or Secondary Bus Reset, here or above
    fatal_error_pending: bool  # a fatal error is pending, here or above
    under_lease: bool  # a lease on the port or above
    occupied: bool  # the registry shows functions in the slot
    link_up: bool
    stays_off: bool  # powered off, or out of retries: only a new change enables the slot
    card_present: bool  # Presence Detect State
    change_latched: bool  # PDC or DLLSC is latched
    identity: IdentityMatch
    # The slot is off on request, and only DLLSC is latched. A card with a second supply keeps its link for a while.
    is_late_link_event: bool = False


_IN_SERVICE: Final = when(quarantined=False, port_unregistered=False)
_RESPONDING: Final = _IN_SERVICE | when(unresponsive=False)
_UNDISTURBED: Final = _RESPONDING | when(link_held_down=False, fatal_error_pending=False, under_lease=False)
_OCCUPIED: Final = _UNDISTURBED | when(occupied=True)
_UNOCCUPIED: Final = _UNDISTURBED | when(occupied=False)
_CHANGED_WHILE_OFF: Final = _UNOCCUPIED | when(link_up=False, stays_off=True, card_present=True, change_latched=True)

# The guarantees behind the rows: H1 P9; H2 and H3 P3; H4 P6; H5 P3 and P10; H7, H10 and the rows that enable, P4. H8
# allows for a device that is slow to become ready, and H9 is left to the AER service. H19 and H20 depend on the
# fabric's ledger and the registry, not on registers.
SLOT_ACTION_TABLE: Final = DecisionTable(
    SlotConditions,
    DecisionRow("H1", _IN_SERVICE | when(unresponsive=True),
        SlotAction.READ_AGAIN, "the port or a bridge above it does not respond (reads return all ones)"),
    DecisionRow("H2", _RESPONDING | when(link_held_down=True), SlotAction.DEFER, "the link is held down"),
    DecisionRow("H3", _RESPONDING | when(link_held_down=False, fatal_error_pending=True),
        SlotAction.DEFER, "a fatal error is pending"),
    DecisionRow("H4", _RESPONDING | when(link_held_down=False, fatal_error_pending=False, under_lease=True),
        SlotAction.DEFER, "a lease covers the port"),
    DecisionRow("H5", _OCCUPIED | when(link_up=True, change_latched=True, identity=IdentityMatch.SAME),
        SlotAction.KEEP_DEVICE, "the same device responds"),
    DecisionRow("H6", _OCCUPIED | when(link_up=True, change_latched=False, identity=IdentityMatch.SAME),
        SlotAction.NOTHING, "nothing has changed"),
    DecisionRow("H7", _OCCUPIED | when(link_up=True, identity=IdentityMatch.DIFFERENT),
        SlotAction.REPLACE, "the card was replaced or reseated"),
    DecisionRow("H8", _OCCUPIED | when(link_up=True, change_latched=True, identity=IdentityMatch.NO_RESPONSE),
        SlotAction.WAIT_FOR_DEVICE, "the device does not respond yet"),
    DecisionRow("H9", _OCCUPIED | when(link_up=True, change_latched=False, identity=IdentityMatch.NO_RESPONSE),
        SlotAction.NOTHING, "the device does not respond, but no hotplug event is pending"),
    DecisionRow("H10", _OCCUPIED | when(link_up=False), SlotAction.REMOVE_AFTER_GRACE, "the link is down"),
    DecisionRow("H11", _UNOCCUPIED | when(link_up=True, stays_off=False), SlotAction.ENABLE, "the link is up"),
    DecisionRow("H12", _UNOCCUPIED | when(link_up=False, stays_off=False, card_present=True),
        SlotAction.ENABLE, "a card is present"),
    DecisionRow("H13", _UNOCCUPIED | when(link_up=False, stays_off=False, card_present=False, change_latched=True),
        SlotAction.CLEAR_EVENTS, "the slot is empty"),
    DecisionRow("H14", _UNOCCUPIED | when(link_up=False, stays_off=False, card_present=False, change_latched=False),
        SlotAction.NOTHING, "the slot is empty"),
    DecisionRow("H15", _UNOCCUPIED | when(stays_off=True, change_latched=False),
        SlotAction.NOTHING, "the slot is powered off"),
    DecisionRow("H16", _UNOCCUPIED | when(link_up=True, stays_off=True, change_latched=True),
        SlotAction.ENABLE, "the link came up"),
    DecisionRow("H17", _CHANGED_WHILE_OFF | when(is_late_link_event=False),
        SlotAction.ENABLE, "a card was inserted"),
    DecisionRow("H21", _CHANGED_WHILE_OFF | when(is_late_link_event=True),
        SlotAction.STAY_OFF, "the link has gone down after the power-off"),
    DecisionRow("H18", _UNOCCUPIED | when(link_up=False, stays_off=True, card_present=False, change_latched=True),
        SlotAction.CLEAR_EVENTS, "the card was removed"),
    DecisionRow("H19", when(quarantined=True), SlotAction.LEAVE_ALONE, "the port is quarantined"),
    DecisionRow("H20", when(quarantined=False, port_unregistered=True),
        SlotAction.LEAVE_ALONE, "the card that provides this slot is not enabled"),
)  # fmt: skip

# --- Requests to switch a slot on or off ---


class PowerRequest(StrEnum):
    """A request to switch a slot. Each value is the last token of the request's subject."""

    ON = "power_on"
    OFF = "power_off"


class PowerRequestAction(StrEnum):
    """The action for a power request that is not refused."""

    REPORT_UNCHANGED = "report"  # the slot is already in that state
    CANCEL_BUTTON_ACTION = "cancel"  # cancel the opposite action that the button requested, as a second press would
    ENABLE = "enable"
    DISABLE = "disable"


class PowerRequestConditions(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs of the power request table. No request is handled during a slot operation."""

    request: PowerRequest
    state: SlotState
    latch_open: bool
    may_hold_card: bool  # the link is up, or presence detect does not show an empty slot


_ON_REQUESTED_WHILE_OFF: Final = when(request=PowerRequest.ON, state={SlotState.OFF, SlotState.BLINKING_ON})

POWER_REQUEST_TABLE: Final = DecisionTable[PowerRequestConditions, PowerRequestAction | Reason](
    PowerRequestConditions,
    DecisionRow("P1", when(request=PowerRequest.ON, state={SlotState.ON, SlotState.POWER_ON, SlotState.POWER_OFF}),
        PowerRequestAction.REPORT_UNCHANGED),
    DecisionRow("P2", when(request=PowerRequest.ON, state=SlotState.BLINKING_OFF),
        PowerRequestAction.CANCEL_BUTTON_ACTION),
    DecisionRow("P3", _ON_REQUESTED_WHILE_OFF | when(latch_open=True),
        Reason.POLICY, "the latch (MRL) is open: close it first"),
    DecisionRow("P4", _ON_REQUESTED_WHILE_OFF | when(latch_open=False, may_hold_card=False),
        Reason.ABSENT, "no card is in the slot"),
    DecisionRow("P5", _ON_REQUESTED_WHILE_OFF | when(latch_open=False, may_hold_card=True), PowerRequestAction.ENABLE),
    DecisionRow("P6", when(request=PowerRequest.OFF, state={SlotState.OFF, SlotState.POWER_ON, SlotState.POWER_OFF}),
        PowerRequestAction.REPORT_UNCHANGED),
    DecisionRow("P7", when(request=PowerRequest.OFF, state=SlotState.BLINKING_ON),
        PowerRequestAction.CANCEL_BUTTON_ACTION),
    DecisionRow("P8", when(request=PowerRequest.OFF, state={SlotState.ON, SlotState.BLINKING_OFF}),
        PowerRequestAction.DISABLE),
)  # fmt: skip

# --- Card changes in a quarantined slot ---


class CardChangeAction(StrEnum):
    """The action that follows from out-of-band presence in a quarantined slot."""

    NOTHING = "nothing"
    CLEAR_EVENTS = "clear"  # so that the next change raises an interrupt again
    REQUEST_RELEASE = "ask for the release"


class CardChangeConditions(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs of the table for card changes in a quarantined slot."""

    card_present: bool
    presence_changed: bool  # PDC is latched
    was_seen_empty: bool  # the slot was seen without a card in this quarantine
    release_failed: bool  # a release was requested for this card, and led to this new quarantine


CARD_CHANGE_TABLE: Final = DecisionTable(
    CardChangeConditions,
    DecisionRow("Q1", when(card_present=False, presence_changed=False), CardChangeAction.NOTHING, "the slot is empty"),
    DecisionRow("Q2", when(card_present=False, presence_changed=True),
        CardChangeAction.CLEAR_EVENTS, "the card was removed"),
    DecisionRow("Q3", when(card_present=True, presence_changed=False, was_seen_empty=False),
        CardChangeAction.NOTHING, "the failed card is still in the slot"),
    DecisionRow("Q4", when(card_present=True, presence_changed=True, release_failed=True),
        CardChangeAction.CLEAR_EVENTS, "the release from quarantine failed"),
    DecisionRow("Q5", when(card_present=True, presence_changed=True, release_failed=False),
        CardChangeAction.REQUEST_RELEASE, "a new card was inserted"),
    DecisionRow("Q6", when(card_present=True, presence_changed=False, was_seen_empty=True),
        CardChangeAction.REQUEST_RELEASE, "a new card was inserted while the presence change was being cleared"),
)  # fmt: skip

"""The states of a slot, and the tables that decide what follows from a look at it.

What is true in each state:

- OFF: no function of the slot is registered as present. The slot may be empty, switched off, or hold a card that did
  not come up.
- BLINKING_ON, BLINKING_OFF: as OFF and ON, and the button was pressed: the power indicator blinks, and a second press
  within the button's grace cancels.
- POWER_ON, POWER_OFF: a slot operation holds a lease on the port and enables or disables the slot.
- ON: the functions of the card are registered as present.

An operation that a recovery absorbed ends in the state that the registry then shows (FOUND or EMPTY). The slot is
judged again after that lease.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

import msgspec

from shared.decision import Row, Table
from shared.protocol import Reason
from shared.protocol.requests import SlotState


class SlotEvent(StrEnum):
    """What changes the state of a slot."""

    PRESS = "press"  # the attention button
    ENABLE = "enable"  # a slot operation begins to bring the card up
    DISABLE = "disable"  # a slot operation begins to take the card away
    FOUND = "found"  # the registry shows functions in the slot: at start, or at the end of an operation
    EMPTY = "empty"  # the registry shows none


OCCUPIED: Final = frozenset({SlotState.ON, SlotState.BLINKING_OFF})
BLINKING: Final = frozenset({SlotState.BLINKING_ON, SlotState.BLINKING_OFF})
WORKING: Final = frozenset({SlotState.POWER_ON, SlotState.POWER_OFF})
CAN_BE_DISABLED: Final = OCCUPIED | {SlotState.OFF}

_S, _E = SlotState, SlotEvent
# State -> event -> state. An event that has no entry is a bug of ours: it raises, and nothing has changed.
SLOT_STATES: Final[Mapping[SlotState, Mapping[SlotEvent, SlotState]]] = {
    # Off, a slot is disabled to end what a recovery absorbed after the functions had left.
    _S.OFF:          {_E.PRESS: _S.BLINKING_ON,  _E.ENABLE:  _S.POWER_ON,  _E.FOUND: _S.ON,           _E.EMPTY: _S.OFF, _E.DISABLE: _S.POWER_OFF},
    _S.BLINKING_ON:  {_E.PRESS: _S.OFF,          _E.ENABLE:  _S.POWER_ON,  _E.FOUND: _S.ON,           _E.EMPTY: _S.OFF},
    _S.POWER_ON:     {                                                     _E.FOUND: _S.ON,           _E.EMPTY: _S.OFF},
    # On, it becomes empty when a switch card above is taken away, and this slot's functions with it.
    _S.ON:           {_E.PRESS: _S.BLINKING_OFF, _E.DISABLE: _S.POWER_OFF, _E.FOUND: _S.ON,           _E.EMPTY: _S.OFF},
    _S.BLINKING_OFF: {_E.PRESS: _S.ON,           _E.DISABLE: _S.POWER_OFF, _E.FOUND: _S.BLINKING_OFF, _E.EMPTY: _S.OFF},
    _S.POWER_OFF:    {                                                     _E.FOUND: _S.ON,           _E.EMPTY: _S.OFF},
}  # fmt: skip

# --- Link and presence ---


class Identities(StrEnum):
    """The functions of the slot against the registry."""

    SAME = "same"
    DIFFERENT = "different"  # another device answers, or the same one was out in between: presence or setup tell
    SILENT = "silent"  # a registered function does not answer (yet)


class SlotHandling(StrEnum):
    """What follows from link, presence and identities."""

    READ_AGAIN = "read again"
    DEFER = "defer"  # leave everything latched: after the recovery, the slot is judged
    LEAVE = "leave"  # until the quarantine has ended, or the card that the slot is on is up: then the slot is judged
    KEEP = "keep"  # say so, and clear the latch
    WAIT = "wait"  # the link is back, the device is not yet: replace it if it stays silent
    REMOVE = "remove"  # after a grace
    REMOVE_NOW = "remove now"  # mode protect: without a grace
    REPLACE = "replace"  # remove, then enable
    ENABLE = "enable"
    CLEAR = "clear"  # a change that left nothing behind: say so, and clear the latch
    NOTHING = "nothing"


class SlotConditions(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs of the table, in the order of its columns."""

    quarantined: bool  # the port, or one above it, is held down until an operator releases it
    unregistered: bool  # the port itself: the card that the slot is on is not up
    silent: bool  # the port, or a bridge above it, reads all ones
    contained: bool  # DPC Trigger Status, Link Disable or Secondary Bus Reset, here or above
    fatal: bool  # a fatal error is pending, here or above
    covered: bool  # a lease on the port or above
    occupied: bool  # the registry shows functions in the slot
    link: bool  # the link is up
    stays_off: bool  # switched off on purpose, or given up: only a new change enables the slot
    card: bool  # presence detect says that a card is there
    latched: bool  # PDC or DLLSC is latched
    identity: Identities


# What the reasons stand on: H1 P9; H2 and H3 P3; H4 P6; H5 P3 and P10; H7, H10 and the rows that enable P4; H8 is
# scenario 19 (readiness); H9 is aer's business. H19 and H20 need no register: the fabric's ledger says so, and the registry.
SLOT_TABLE: Final = Table(
    SlotConditions,
    #            quarantined
    #            | unregistered
    #            | | silent      covered  stays_off latched
    #            | | | contained |  occupied |      | identity
    #            | | | | fatal   |  | link|  card   |
    Row("H1",  " 0 0 1 -   -     -  - -   -  -      -  -         ", SlotHandling.READ_AGAIN, "the port or a bridge above it does not respond (reads return all ones)"),
    Row("H2",  " 0 0 0 1   -     -  - -   -  -      -  -         ", SlotHandling.DEFER, "the link is held down"),
    Row("H3",  " 0 0 0 0   1     -  - -   -  -      -  -         ", SlotHandling.DEFER, "a fatal error is pending"),
    Row("H4",  " 0 0 0 0   0     1  - -   -  -      -  -         ", SlotHandling.DEFER, "a lease covers the port"),
    Row("H5",  " 0 0 0 0   0     0  1 1   -  -      1  same      ", SlotHandling.KEEP, "the same device responds"),
    Row("H6",  " 0 0 0 0   0     0  1 1   -  -      0  same      ", SlotHandling.NOTHING, "nothing has changed"),
    Row("H7",  " 0 0 0 0   0     0  1 1   -  -      -  different ", SlotHandling.REPLACE, "the card was replaced or reseated"),
    Row("H8",  " 0 0 0 0   0     0  1 1   -  -      1  silent    ", SlotHandling.WAIT, "the device does not respond yet"),
    Row("H9",  " 0 0 0 0   0     0  1 1   -  -      0  silent    ", SlotHandling.NOTHING, "the device does not respond, but no hotplug event is pending"),
    Row("H10", " 0 0 0 0   0     0  1 0   -  -      -  -         ", SlotHandling.REMOVE, "the link is down"),
    Row("H11", " 0 0 0 0   0     0  0 1   0  -      -  -         ", SlotHandling.ENABLE, "the link is up"),
    Row("H12", " 0 0 0 0   0     0  0 0   0  1      -  -         ", SlotHandling.ENABLE, "a card is present"),
    Row("H13", " 0 0 0 0   0     0  0 0   0  0      1  -         ", SlotHandling.CLEAR, "the slot is empty"),
    Row("H14", " 0 0 0 0   0     0  0 0   0  0      0  -         ", SlotHandling.NOTHING, "the slot is empty"),
    Row("H15", " 0 0 0 0   0     0  0 -   1  -      0  -         ", SlotHandling.NOTHING, "the slot is powered off"),
    Row("H16", " 0 0 0 0   0     0  0 1   1  -      1  -         ", SlotHandling.ENABLE, "the link came up"),
    Row("H17", " 0 0 0 0   0     0  0 0   1  1      1  -         ", SlotHandling.ENABLE, "a card was inserted"),
    Row("H18", " 0 0 0 0   0     0  0 0   1  0      1  -         ", SlotHandling.CLEAR, "the card was removed"),
    Row("H19", " 1 - - -   -     -  - -   -  -      -  -         ", SlotHandling.LEAVE, "the port is quarantined"),
    Row("H20", " 0 1 - -   -     -  - -   -  -      -  -         ", SlotHandling.LEAVE, "the card that provides this slot is not enabled"),
)  # fmt: skip

# --- Requests to switch a slot on or off ---


class PowerRequest(StrEnum):
    """What is asked for; each value ends the subject of its requests."""

    ON = "power_on"
    OFF = "power_off"


class RequestHandling(StrEnum):
    """What follows from a power request that is not refused."""

    REPORT = "report"  # the slot is there already
    CANCEL = "cancel"  # the opposite, which the button asked for, has not begun: as a second press would
    ENABLE = "enable"
    DISABLE = "disable"


class RequestConditions(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs of the table. No request is handled while the slot works."""

    request: PowerRequest
    state: SlotState
    latch_open: bool
    card: bool  # the link is up, or presence detect does not say that the slot is empty


REQUEST_TABLE: Final = Table[RequestConditions, RequestHandling | Reason](
    RequestConditions,
    #         request   state                              latch_open card
    Row("P1", "power_on  on|power_on|power_off             -          - ", RequestHandling.REPORT),
    Row("P2", "power_on  blinking_off                      -          - ", RequestHandling.CANCEL),
    Row("P3", "power_on  off|blinking_on                   1          - ", Reason.POLICY, "the latch (MRL) is open: close it first"),
    Row("P4", "power_on  off|blinking_on                   0          0 ", Reason.ABSENT, "no card is in the slot"),
    Row("P5", "power_on  off|blinking_on                   0          1 ", RequestHandling.ENABLE),
    Row("P6", "power_off off|power_on|power_off            -          - ", RequestHandling.REPORT),
    Row("P7", "power_off blinking_on                       -          - ", RequestHandling.CANCEL),
    Row("P8", "power_off on|blinking_off                   -          - ", RequestHandling.DISABLE),
)  # fmt: skip

# --- Cards that come and go in quarantine ---


class SeatHandling(StrEnum):
    """What follows from out-of-band presence in quarantine."""

    NOTHING = "nothing"
    CLEAR = "clear"  # so that the next change is an event again
    ASK_RELEASE = "ask for the release"


class SeatConditions(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs of the table."""

    card: bool
    changed: bool  # PDC is latched
    was_empty: bool  # the slot was seen without a card in this quarantine
    failed: bool  # a release was asked for this card, and ended in this new quarantine


SEAT_TABLE: Final = Table(
    SeatConditions,
    #         card changed was_empty failed
    Row("Q1", "0    0       -         - ", SeatHandling.NOTHING, "the slot is empty"),
    Row("Q2", "0    1       -         - ", SeatHandling.CLEAR, "the card was removed"),
    Row("Q3", "1    0       0         - ", SeatHandling.NOTHING, "the failed card is still in the slot"),
    Row("Q4", "1    1       -         1 ", SeatHandling.CLEAR, "the release from quarantine failed"),
    Row("Q5", "1    1       -         0 ", SeatHandling.ASK_RELEASE, "a new card was inserted"),
    Row("Q6", "1    0       1         - ", SeatHandling.ASK_RELEASE, "a new card was inserted while the presence change was being cleared"),
)  # fmt: skip

"""Turn what was read of a slot and its card into a symptom. No I/O.

The hotplug service, the watchdog and the hand-over differ only in how they read. Each fills in a `SlotReading` and a
`FunctionReading` for every function, and calls `describe_card`. A reader leaves out what it cannot know.
"""

from collections.abc import Collection, Sequence
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple

from holdfast.shared.config_space.guard import Response
from holdfast.shared.decisions.tables import DecisionRow, DecisionTable, when

from .drive_place import DrivePlace

DRIVERS_WHOSE_UNBIND_MAY_HANG: Final = frozenset({"nvidia", "nvidia-nvswitch"})  # if the device is open
_DISK_CLASSES: Final = frozenset({0x01, 0x06})  # mass storage, and bridges
_ADAPTER_CLASSES: Final = frozenset({0x02, 0x0C})  # network; serial bus, such as USB and Fibre Channel


class Symptom(StrEnum):
    """What one reading shows of a card."""

    WORKING = "working"  # the same card, perhaps with new firmware, and configured
    OTHER_CARD = "other_card"  # by its identity, or because the pins have shown a pull
    UNCONFIGURED = "unconfigured"
    NOT_READY = "not_ready"  # Request Retry Status
    SILENT = "silent"  # it reads all ones
    NOT_READ = "not_read"
    LINK_DOWN = "link_down"
    HELD_DOWN = "held_down"  # by containment, a bus reset or Link Disable
    ABSENT = "absent"  # neither a link nor presence, which may be in-band
    PULLED = "pulled"  # the pins have shown the card, and no longer do


class Recovery(Enum):
    """Whether the kernel is recovering or resetting the slot."""

    NONE = auto()
    POSSIBLE = auto()  # at an unknown port, or that was not checked
    OUTWAITED = auto()  # the same, but the card has not worked for the delay of row K3
    RUNNING = auto()


class CardKind(Enum):
    """How long a card can be waited for."""

    DISK = auto()  # I/O stalls until it is removed
    ADAPTER = auto()  # its driver may restart its firmware, which leaves the link up
    ACCELERATOR = auto()  # its driver may also reset the bus, without the kernel's knowledge


def classify_card(class_codes: Collection[int], *, may_reset_bus: bool, carries_disk: bool = False) -> CardKind:
    """Return the kind of a card.

    `may_reset_bus`: False for VFIO, and if a lease has left the card as it is. `carries_disk`: the host's I/O may be
    waiting for the card, whatever its class. Only the watchdog knows that.
    """
    classes = {code >> 16 for code in class_codes}
    if carries_disk or classes & _DISK_CLASSES:
        return CardKind.DISK
    if not classes or classes & _ADAPTER_CLASSES or not may_reset_bus:
        return CardKind.ADAPTER
    return CardKind.ACCELERATOR


class FunctionReading(NamedTuple):
    """One function of a card."""

    class_code: int
    driver: str
    response: Response | None = None  # None if it was not read
    has_other_identity: bool = False  # new firmware alone normally does not count
    has_address: bool | None = True  # it has kept a BAR or its bus numbers; None if it never had one
    has_stopped_decoding: bool = False  # the host's driver had it decode memory before the event, and it does not now
    has_failed_reset: bool = False  # a user's reset has just failed for it

    @property
    def is_passed_through(self) -> bool:
        """Whether it is bound to a VFIO driver."""
        return "vfio" in self.driver


class SlotReading(NamedTuple):
    """A port, and what its reader knows of the time since the card was last judged."""

    is_link_up: bool = True
    is_held_down: bool = False
    is_held_by_software: bool = False  # see `CardReading`, also for the next two
    is_hotplug_disabled: bool = False
    has_presence_event: bool = False
    is_present: bool = True  # presence is detected, or the link is up
    have_pins_shown_card: bool = False  # see `CardReading`
    is_presence_late: bool = False  # likewise
    was_reseated: bool = False
    has_latched_event: bool = False  # of link or presence
    may_have_lost_event: bool = False  # a suspend, or the lease that is ending, may have cleared one
    has_cleared_event: bool = False  # the card responded then, but may have been reset again just before the write
    follows_lease: bool = False  # a lease has ended, and may have hidden a swap
    is_left_by_lease: bool = False  # that lease has left the card as it is, so no driver is going to restore it
    follows_kernel_reset: bool = False  # the kernel has reset the bus, or has recovered the port
    has_failed_recovery: bool = False
    follows_success: bool = False  # see `CardReading`
    carries_disk: bool = False  # see `classify_card`
    drives: DrivePlace = DrivePlace.NONE  # see `CardReading`
    recovery: Recovery = Recovery.POSSIBLE
    recovery_id: str = ""


class CardReading(NamedTuple):
    """The result of `describe_card`."""

    response: Symptom  # of the card alone
    is_link_up: bool = True
    is_held_down: bool = False
    is_present: bool = True  # presence is detected, or the link is up
    # The port declares pins, and they showed the card before Presence Detect Changed was latched. Any other presence
    # may be in-band, which a reset clears at a time that differs from port to port (contributing/ports.md).
    have_pins_shown_card: bool = False
    has_event: bool = True  # link or presence may have changed since the card was last judged
    recovery: Recovery = Recovery.POSSIBLE
    recovery_id: str = ""  # the lease of the running recovery, if the observer knows it
    kind: CardKind = CardKind.DISK
    is_held_by_software: bool = False  # by a bus reset or Link Disable
    # Another program has cleared an enable that the fabric has set in Slot Control. pciehp would ignore the slot now.
    is_hotplug_disabled: bool = False
    has_presence_event: bool = False  # Presence Detect Changed is latched
    drives: DrivePlace = DrivePlace.NONE  # only the watchdog knows that
    # The link has come up without presence, which is still clear. So it is in-band, and may be set in a containment.
    is_presence_late: bool = False
    follows_success: bool = False  # a recovery or a reset by the kernel explains the event, and has not failed

    @property
    def symptom(self) -> Symptom:
        """The symptom that the port and the card show together."""
        # A read of the card waits for a reset by the kernel, so a response is newer than the state of the port.
        if self.response not in {Symptom.SILENT, Symptom.NOT_READ}:
            return self.response
        if self.is_link_up and not self.is_held_down:
            return self.response
        if self.have_pins_shown_card and not self.is_present:
            return Symptom.PULLED
        if self.is_held_down:
            return Symptom.HELD_DOWN
        return Symptom.LINK_DOWN if self.is_present else Symptom.ABSENT


def describe_card(slot: SlotReading, functions: Sequence[FunctionReading]) -> CardReading:
    """Return what a port and the functions of its card show. The functions must have been read after the port."""
    response = _find_response(slot, functions)
    has_event = (
        slot.has_latched_event
        or slot.may_have_lost_event
        or (slot.has_cleared_event and response is not Symptom.SILENT)
        or (slot.follows_lease and response is Symptom.OTHER_CARD)
    )
    class_codes = [function.class_code for function in functions]
    is_passed_through = any(function.is_passed_through for function in functions)
    may_reset_bus = not (slot.is_left_by_lease or is_passed_through)
    kind = classify_card(class_codes, may_reset_bus=may_reset_bus, carries_disk=slot.carries_disk)
    if is_passed_through and slot.follows_kernel_reset and not slot.carries_disk:
        kind = CardKind.ACCELERATOR  # its link may take longer than the kernel has waited, and no I/O of the host waits
    return CardReading(
        response,
        is_link_up=slot.is_link_up,
        is_held_down=slot.is_held_down,
        is_present=slot.is_present,
        have_pins_shown_card=slot.have_pins_shown_card,
        has_event=has_event,
        recovery=slot.recovery,
        recovery_id=slot.recovery_id,
        kind=kind,
        is_held_by_software=slot.is_held_by_software,
        is_hotplug_disabled=slot.is_hotplug_disabled,
        has_presence_event=slot.has_presence_event,
        drives=slot.drives,
        is_presence_late=slot.is_presence_late,
        follows_success=slot.follows_success,
    )


def _find_response(slot: SlotReading, functions: Sequence[FunctionReading]) -> Symptom:
    """Return how the card responds. One configured function shows that it has not been reset (P3)."""
    # The old driver configures a card that was swapped during a recovery, so its BARs do not show the swap.
    if slot.was_reseated or any(function.has_other_identity for function in functions):
        return Symptom.OTHER_CARD
    responses = {function.response for function in functions if function.response is not None}
    if not responses:
        return Symptom.NOT_READ
    if Response.READY not in responses:
        return Symptom.NOT_READY if Response.NOT_READY in responses else Symptom.SILENT
    telling = [item for item in functions if item.response is Response.READY and item.has_address is not None]
    unconfigured = [function for function in telling if is_unconfigured(function, slot)]
    if any(function.has_failed_reset and function.driver for function in unconfigured):
        return Symptom.UNCONFIGURED
    return Symptom.UNCONFIGURED if unconfigured and len(unconfigured) == len(telling) else Symptom.WORKING


def is_unconfigured(function: FunctionReading, slot: SlotReading) -> bool:
    """Return whether a function that responds has been reset, and counts as unconfigured."""
    if function.has_address is not False and not _was_restored_wrongly(function, slot):
        return False
    conditions = BlankFunctionConditions(
        is_passed_through=function.is_passed_through,
        may_hang_in_unbind=function.driver in DRIVERS_WHOSE_UNBIND_MAY_HANG,
        has_latched_event=slot.has_latched_event,
        has_failed_recovery=slot.has_failed_recovery,
        is_explained=slot.follows_kernel_reset or slot.follows_lease,
    )
    return not BLANK_FUNCTION_TABLE.evaluate(conditions).result


def _was_restored_wrongly(function: FunctionReading, slot: SlotReading) -> bool:
    """Return whether an accelerator has its BARs, but has stopped decoding at an event that no lease explains.

    If the kernel resets a function whose link is down, it cannot save its state, and may restore the one from before
    the driver's probe.
    """
    is_accelerator = classify_card([function.class_code], may_reset_bus=bool(function.driver)) is CardKind.ACCELERATOR
    return is_accelerator and function.has_stopped_decoding and slot.has_latched_event and not slot.follows_lease


# --- Functions that have been reset ---


class BlankFunctionConditions(NamedTuple):
    """The inputs of `BLANK_FUNCTION_TABLE`."""

    is_passed_through: bool
    may_hang_in_unbind: bool  # its driver is one of DRIVERS_WHOSE_UNBIND_MAY_HANG
    has_latched_event: bool
    # Only hotplug knows this. It then clears the event, after which row B3 gives every observer the same result.
    has_failed_recovery: bool = False
    is_explained: bool = False  # by a reset, a recovery or a lease


_MAY_HANG: Final = when(is_passed_through=False, may_hang_in_unbind=True)

# The result is whether the function counts as configured, which keeps its card.
BLANK_FUNCTION_TABLE: Final = DecisionTable[BlankFunctionConditions, bool](
    BlankFunctionConditions,
    DecisionRow("B1", when(is_passed_through=True, has_latched_event=True, is_explained=True),
        True, "the VM knows of that reset, and vfio-pci leaves the restore to it"),
    DecisionRow("B6", when(is_passed_through=True, has_latched_event=True, is_explained=False),
        False, "its user does not know that it was reset, and only a removal asks that user to release it"),
    DecisionRow("B7", when(is_passed_through=True, has_latched_event=False),
        True, "pciehp would not act either, or row B1 has applied before the event was cleared"),
    DecisionRow("B2", _MAY_HANG | when(has_latched_event=True, has_failed_recovery=True),
        True, "only the second stage may unbind this driver, because it checks for users first"),
    DecisionRow("B3", _MAY_HANG | when(has_latched_event=False),
        True, "without an event, pciehp would not risk the unbind either"),
    DecisionRow("B4", _MAY_HANG | when(has_latched_event=True, has_failed_recovery=False),
        False, "the card was reset or reseated, and pciehp would remove it too"),
    DecisionRow("B5", when(is_passed_through=False, may_hang_in_unbind=False),
        False, "its driver does not know that it was reset"),
)  # fmt: skip

"""Decide whether the card of a slot without pciehp has left, has failed or was swapped. No I/O.

Theory of operation
-------------------
The hotplug service, the watchdog and the hand-over each describe what they have read as a `CardReading`, and add it to a
`CardHistory`. `CARD_TABLE` gives the verdict, and for how long its symptom must last. Only time in which a symptom was
observed counts: not a stall of the observer, and not a recovery.

Presence Detect State may follow the link (PCIe r6.2 §7.5.3.11), so it proves a pull only if it comes from pins.
"""

from collections.abc import Collection
from enum import Enum, StrEnum, auto
from math import inf
from typing import Final, NamedTuple

from holdfast.shared.decision import DecisionRow, DecisionTable, when

SETTLE_S: Final = 0.3  # firmware may release a port before it notifies the kernel, and one recovery may follow another
RESPONSE_S: Final = 1.1  # §6.6.1: from link-up until a card completes a request
LINK_RECOVERY_S: Final = 4.0  # pciehp waits this long for DPC (pci_dpc_recovered), which includes retraining a link
DRIVER_RESET_S: Final = 6.0  # XRT waits 1 s for the link, and then up to 5 s for its card
READY_S: Final = 60.0  # the kernel repeats a request for this long (PCIE_RESET_READY_POLL_MS)
MAX_UNATTRIBUTED_WAIT_S: Final = 120.0  # for a recovery that may be at another port
_PINS_AFTER_S: Final = 0.5  # in-band presence drops within milliseconds of the link
_FLAPPING_S: Final = 5.0  # is added to a delay if one symptom follows another
_MAX_GAP_S: Final = 1.0  # of the time between two readings, only this much counts
_DISK_CLASSES: Final = frozenset({0x01, 0x06})  # storage, bridge
_ADAPTER_CLASSES: Final = frozenset({0x02, 0x0C})  # network, serial bus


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
    ABSENT = "absent"  # neither a link nor presence, which may follow the link
    PULLED = "pulled"  # the pins show no card


class Verdict(Enum):
    """What has become of a card."""

    KEEP = auto()
    RECOVERING = auto()
    LEFT = auto()
    FAILED = auto()
    SWAPPED = auto()


class Recovery(Enum):
    """Whether the kernel is recovering or resetting the slot."""

    NONE = auto()
    POSSIBLE = auto()  # at an unknown port, or that was not checked
    RUNNING = auto()


class CardKind(Enum):
    """How long a card can be waited for."""

    DISK = auto()  # I/O stalls until it is removed
    ADAPTER = auto()  # its driver may restart its firmware, which leaves the link up
    ACCELERATOR = auto()  # its driver may also reset the bus. It silences pciehp, which leaves no trace here.


def classify_card(class_codes: Collection[int], *, may_reset_bus: bool) -> CardKind:
    """Return the kind of a card. `may_reset_bus`: False for VFIO, and if a lease has left the card as it is."""
    classes = {code >> 16 for code in class_codes}
    if classes & _DISK_CLASSES:
        return CardKind.DISK
    return CardKind.ACCELERATOR if may_reset_bus and classes and not classes & _ADAPTER_CLASSES else CardKind.ADAPTER


class CardReading(NamedTuple):
    """One reading of a port, and after it of its card."""

    response: Symptom  # of the card alone
    is_link_up: bool = True
    is_held_down: bool = False
    is_present: bool = True
    has_pins: bool = False
    has_event: bool = True  # link or presence may have changed since the card was last judged
    recovery: Recovery = Recovery.POSSIBLE
    kind: CardKind = CardKind.DISK

    @property
    def symptom(self) -> Symptom:
        """The symptom. A read of the card waits for a reset by the kernel, so a response is the newer evidence."""
        if self.response not in {Symptom.SILENT, Symptom.NOT_READ} or (self.is_link_up and not self.is_held_down):
            return self.response
        if self.has_pins and not self.is_present:
            return Symptom.PULLED
        return Symptom.HELD_DOWN if self.is_held_down else Symptom.LINK_DOWN if self.is_present else Symptom.ABSENT


class CardConditions(NamedTuple):
    """The inputs of the table."""

    symptom: Symptom
    has_event: bool
    recovery: Recovery
    kind: CardKind


_S: Final = Symptom
_GONE: Final = frozenset({_S.PULLED, _S.ABSENT})
_UNREAD_OR_FAILED: Final = [{_S.NOT_READ, item} for item in (_S.OTHER_CARD, _S.UNCONFIGURED, _S.NOT_READY, _S.SILENT)]
_IDLE: Final = when(recovery=Recovery.NONE)
_AFTER_EVENT: Final = _IDLE | when(has_event=True)
_ACCELERATOR, _NO_ACCELERATOR = when(kind=CardKind.ACCELERATOR), when(kind={CardKind.DISK, CardKind.ADAPTER})

# Each result is a verdict, and the seconds for which the symptom must last.
CARD_TABLE: Final = DecisionTable[CardConditions, tuple[Verdict, float]](
    CardConditions,
    DecisionRow("K1", when(symptom=_S.PULLED), (Verdict.LEFT, 0.0), "the card was removed"),
    DecisionRow("K2", when(symptom={*_S} - _GONE, recovery=Recovery.RUNNING),
        (Verdict.RECOVERING, inf), "the kernel is recovering the port"),
    DecisionRow("K3", when(symptom={*_S} - _GONE, recovery=Recovery.POSSIBLE),
        (Verdict.RECOVERING, inf), "the kernel may be recovering the port"),
    DecisionRow("K4", _IDLE | when(symptom=_S.HELD_DOWN),
        (Verdict.FAILED, LINK_RECOVERY_S), "the link stays down and the kernel is not recovering the port"),
    DecisionRow("K5", when(symptom=_S.ABSENT, recovery={Recovery.POSSIBLE, Recovery.RUNNING}),
        (Verdict.LEFT, LINK_RECOVERY_S), "the card was removed"),
    DecisionRow("K6", _IDLE | _ACCELERATOR | when(symptom=_S.ABSENT),
        (Verdict.LEFT, LINK_RECOVERY_S), "the card was removed"),
    DecisionRow("K7", _IDLE | _NO_ACCELERATOR | when(symptom=_S.ABSENT), (Verdict.LEFT, 0.0), "the card was removed"),
    DecisionRow("K8", _IDLE | _ACCELERATOR | when(symptom=_S.LINK_DOWN),
        (Verdict.FAILED, DRIVER_RESET_S), "the link is down"),
    DecisionRow("K9", _IDLE | _NO_ACCELERATOR | when(symptom=_S.LINK_DOWN), (Verdict.FAILED, SETTLE_S), "the link is down"),
    DecisionRow("K10", _IDLE | when(symptom={_S.WORKING, _S.NOT_READ}), (Verdict.KEEP, inf), "the same device responds"),
    DecisionRow("K11", _IDLE | when(symptom={_S.OTHER_CARD, _S.UNCONFIGURED, _S.NOT_READY, _S.SILENT}, has_event=False),
        (Verdict.KEEP, inf), "no hotplug event is pending"),
    DecisionRow("K12", _AFTER_EVENT | when(symptom=_S.OTHER_CARD),
        (Verdict.SWAPPED, SETTLE_S), "the card was replaced or reseated"),
    DecisionRow("K13", _AFTER_EVENT | _ACCELERATOR | when(symptom=_S.UNCONFIGURED),
        (Verdict.FAILED, DRIVER_RESET_S), "the card was reset or reseated"),
    DecisionRow("K14", _AFTER_EVENT | _NO_ACCELERATOR | when(symptom=_S.UNCONFIGURED),
        (Verdict.FAILED, SETTLE_S), "the card was reset or reseated"),
    DecisionRow("K15", _AFTER_EVENT | when(symptom=_S.NOT_READY), (Verdict.FAILED, READY_S), "the card does not become ready"),
    DecisionRow("K16", _AFTER_EVENT | when(symptom=_S.SILENT, kind=CardKind.DISK),
        (Verdict.FAILED, RESPONSE_S), "the card does not respond"),
    DecisionRow("K17", _AFTER_EVENT | when(symptom=_S.SILENT, kind={CardKind.ADAPTER, CardKind.ACCELERATOR}),
        (Verdict.FAILED, DRIVER_RESET_S), "the card does not respond"),
)  # fmt: skip


class CardHistory(NamedTuple):
    """One observer's readings of a card. Times are those of one monotonic clock."""

    row: DecisionRow[tuple[Verdict, float]] = CARD_TABLE.rows[2]  # for the last reading
    grace_s: float = 0.0  # HOLDFAST_REMOVAL_GRACE_S
    symptom: Symptom = Symptom.NOT_READ
    has_pins: bool = False  # presence was seen not to follow the link
    is_event_old: bool = False  # the card has worked since the latched event
    has_lost_link: bool = False  # while the kernel was idle, so nothing is going to restore a disk
    read_at: float = inf  # so that the first reading adds no time
    failed_at: float = inf  # when it stopped working, or its own recovery ended
    recovering_at: float = -inf
    present_s: float = 0.0  # while the link is held down
    symptom_s: float = 0.0
    failing_s: float = 0.0  # with any symptom
    unready_s: float = 0.0  # since the link was last down

    @property
    def verdict(self) -> Verdict:
        """The verdict, which is only a suspicion until it `is_final`."""
        return self.row.result[0]

    @property
    def overdue_s(self) -> float:
        """For how long the verdict has been final; negative if it is not."""
        verdict, delay_s = self.row.result
        if verdict is Verdict.LEFT:
            return self.symptom_s - delay_s
        # pci_dev_wait() doubles its pause, so the kernel may restore a card as late again as it became ready.
        delay_s += self.grace_s + self.unready_s * (self.symptom is Symptom.UNCONFIGURED)
        observed_s = max(self.symptom_s, self.failing_s - _FLAPPING_S)
        return min(observed_s - delay_s, self.read_at - self.recovering_at - SETTLE_S)

    @property
    def is_final(self) -> bool:
        """Whether the card must be removed."""
        return self.overdue_s >= 0

    def find_symptom(self, reading: CardReading) -> Symptom:
        """Return the symptom of a reading, given what earlier ones have shown of the slot."""
        return reading._replace(has_pins=reading.has_pins or self.has_pins).symptom

    def has_outwaited_recovery(self, now: float) -> bool:
        """Return whether a recovery that may be at another port no longer explains the symptom."""
        return now - self.failed_at >= MAX_UNATTRIBUTED_WAIT_S

    def after(self, reading: CardReading, now: float, grace_s: float = 0.0) -> "CardHistory":
        """Return the history with one more reading."""
        symptom, recovery = self.find_symptom(reading), reading.recovery
        if recovery is Recovery.POSSIBLE and self.has_outwaited_recovery(now):
            recovery = Recovery.NONE
        is_event_old = reading.has_event and (symptom is Symptom.WORKING or (self.is_event_old and reading.is_link_up))
        conditions = CardConditions(symptom, reading.has_event, recovery, reading.kind)
        if reading.kind is CardKind.DISK and is_event_old:  # it may hide a new one, but a driver is more likely at work
            conditions = conditions._replace(kind=CardKind.ADAPTER)
        elif reading.kind is CardKind.DISK and self.has_lost_link and symptom is Symptom.NOT_READY:
            conditions = conditions._replace(symptom=Symptom.SILENT)
        row = CARD_TABLE.evaluate(conditions)
        is_excused = symptom is Symptom.WORKING or (recovery is Recovery.RUNNING and symptom not in _GONE)
        new = self._add_time(reading._replace(recovery=recovery), row.result[0], now)
        if is_excused or row.result[0] is Verdict.KEEP:
            new = new._replace(has_lost_link=False, failed_at=inf, symptom_s=0.0, failing_s=0.0, unready_s=0.0)
        return new._replace(row=row, grace_s=grace_s, symptom=symptom, is_event_old=is_event_old, read_at=now)

    def _add_time(self, reading: CardReading, verdict: Verdict, now: float) -> "CardHistory":
        symptom, is_idle = self.find_symptom(reading), reading.recovery is Recovery.NONE
        is_same = symptom is self.symptom or {symptom, self.symptom} in _UNREAD_OR_FAILED
        gap_s = min(max(now - self.read_at, 0.0), _MAX_GAP_S)
        suspect_s = gap_s * {self.verdict, verdict}.isdisjoint({Verdict.KEEP, Verdict.RECOVERING})
        present_s = self.present_s + gap_s if is_same and symptom is Symptom.HELD_DOWN and reading.is_present else 0.0
        was_unready = self.symptom in {Symptom.NOT_READY, Symptom.SILENT}
        return self._replace(
            has_pins=self.has_pins or present_s >= _PINS_AFTER_S,
            has_lost_link=is_idle and (self.has_lost_link or symptom is Symptom.LINK_DOWN),
            failed_at=min(self.failed_at, now),
            recovering_at=self.recovering_at if is_idle else now,
            present_s=present_s,
            symptom_s=self.symptom_s + suspect_s if is_same else 0.0,
            failing_s=self.failing_s + suspect_s * (is_idle and symptom is not Symptom.NOT_READY),
            unready_s=self.unready_s + suspect_s * was_unready if reading.is_link_up else 0.0,
        )

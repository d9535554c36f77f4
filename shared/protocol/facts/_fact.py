"""The kinds of facts, and what all have in common: an envelope that says what happened and where, and data."""

from __future__ import annotations

import re
from datetime import datetime
from enum import StrEnum
from typing import Any, ClassVar, Final, TypeVar

import msgspec

from shared.pcie import Address
from shared.protocol._base import Message, Reason
from shared.protocol._codec import ProtocolError, from_builtins


class What(StrEnum):
    """The name of an event, which is also the end of its subject."""

    # link.*, slot.* and device.*: hotplug
    LINK_DOWN = "link.down"
    LINK_UP = "link.up"
    SLOT_CHANGED = "slot.state"  # from, to, why
    SLOT_DEFERRED = "slot.deferred"  # events left latched for the lease that covers the slot
    SLOT_IGNORED = "slot.ignored"  # events that changed nothing: reason, why
    SLOT_BUTTON = "slot.button"
    SLOT_POWER_FAULT = "slot.power_fault"
    SLOT_LATCH = "slot.latch"  # MRL opened or closed
    SLOT_NOT_READY = "slot.not_ready"  # a bring-up failed: why
    SLOT_RECONCILED = "slot.reconciled"  # enables set again that no lease holds back
    DEVICE_ADDED = "device.added"
    DEVICE_REMOVED = "device.removed"
    DEVICE_KEPT = "device.kept"  # judged after a lease or a flap: the same device answers
    DEVICE_REBOUND = "device.rebound"
    DEVICE_CHANNEL = "device.channel"
    # error.*: aer (and dpc for the port's own)
    ERROR_CORRECTABLE = "error.correctable"
    ERROR_NONFATAL = "error.nonfatal"
    ERROR_FATAL = "error.fatal"
    ERROR_IGNORED = "error.ignored"
    # containment.*: dpc; released: coordinator
    CONTAINMENT_ENTERED = "containment.entered"
    CONTAINMENT_IGNORED = "containment.ignored"
    CONTAINMENT_RELEASED = "containment.released"
    # lease.*: fabric
    LEASE_OPENED = "lease.opened"
    LEASE_MASKED = "lease.masked"  # per slot: saved enables, what was written
    LEASE_EXECUTED = "lease.executed"  # operations that wrote, with their values
    LEASE_REFUSED = "lease.refused"
    LEASE_ABSORBED = "lease.absorbed"
    LEASE_ADOPTED = "lease.adopted"
    LEASE_UNMASKED = "lease.unmasked"  # per slot: cleared or left latched, restored enables
    LEASE_CLOSED = "lease.closed"  # outcomes
    LEASE_ACKNOWLEDGED = "lease.acknowledged"  # error status cleared for aer
    LEASE_ORPHANED = "lease.orphaned"  # a slot is masked, and no lease explains it
    LEASE_FIRMWARE_ANSWERED = "lease.firmware_answered"  # firmware first: _OST, and with which status
    # quarantine.*: fabric
    QUARANTINE_ENTERED = "quarantine.entered"
    QUARANTINE_LIFTED = "quarantine.lifted"
    # recovery.*: coordinator
    RECOVERY_STARTED = "recovery.started"
    RECOVERY_JOINED = "recovery.joined"
    RECOVERY_WAITING = "recovery.waiting"  # for another lease
    RECOVERY_ESCALATED = "recovery.escalated"
    RECOVERY_STEP = "recovery.step"
    RECOVERY_VOTE = "recovery.vote"
    RECOVERY_PROGRESS = "recovery.progress"
    RECOVERY_ERRORS = "recovery.errors"  # error status read after the link returned
    RECOVERY_BROKEN = "recovery.broken"  # an operator ended it
    RECOVERY_CLOSED = "recovery.closed"  # outcome per function
    # finding.*: aer, or who speaks for the host's kernel
    FINDING_MADE = "finding.made"  # a kind of trouble whose evidence is complete


class Ignored(StrEnum):
    """Why an event was ignored: the `reason` of slot.ignored, error.ignored and containment.ignored."""

    SAME_DEVICE = "same_device"  # hotplug: the link came back, and the same device answers
    NOTHING_LEFT = "nothing_left"  # hotplug: a change that left an empty slot as it was
    CONTAINED = "contained"  # aer: the port or one above is contained, which is dpc's case
    PROVOKED = "provoked"  # aer: what a reset provokes, under its lease
    GONE = "gone"  # aer: a surprise removal, which is hotplug's case
    TRACELESS = "traceless"  # aer: a message that no function has the status of
    STALE = "stale"  # aer: older than the service
    SPURIOUS = "spurious"  # dpc: an interrupt status without a trigger
    REFUSED = "refused"  # aer, dpc: the coordinator will not recover it, asked again or not
    QUARANTINED = "quarantined"  # aer, dpc, hotplug: the port is in quarantine
    FIRMWARE = "firmware"  # aer: the firmware owns these registers now

    @classmethod
    def of(cls, refusal: Reason) -> Ignored:
        """Return the reason that a final refusal of the coordinator gives."""
        return cls.QUARANTINED if refusal is Reason.QUARANTINED else cls.REFUSED


_WORD: Final = re.compile(r"(?<!^)(?=[A-Z])")


class FactData(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The data of one kind of fact. A field that holds its default does not travel.

    A kind and its struct have the same name: a fact `What.LEASE_OPENED` carries `LeaseOpened`. A struct without such a
    kind says what several have in common.
    """

    what: ClassVar[What]

    def __init_subclass__(cls) -> None:
        name = _WORD.sub("_", cls.__name__).upper()
        if name in What.__members__:
            cls.what = What[name]
            DATA[cls.what] = cls


DATA: Final[dict[What, type[FactData]]] = {}

D = TypeVar("D", bound=FactData)


class Fact(Message, frozen=True):
    """An event, and the service that published it. `seq` counts up per publisher. `at` is informational and never used for decisions."""

    what: What
    host: str
    port: Address
    service: str
    seq: int
    at: datetime
    lease: str | None = None
    cause: str | None = None
    data: dict[str, Any] = msgspec.field(default_factory=dict)

    def read(self, kind: type[D]) -> D | None:
        """Return the data if the fact is of this kind; else None, as for data that is malformed or was left out."""
        if self.what is not kind.what:
            return None
        try:
            return from_builtins(self.data, kind)
        except ProtocolError:
            return None


class Interrupt(Message, frozen=True):
    """Interrupt notification from the fabric. The receiver reads the registers before it acts (P9)."""

    port: Address
    services: tuple[str, ...] = ()  # that it may concern; all, where none is named
    topology_changed: bool | msgspec.UnsetType = msgspec.UNSET  # functions below the port, or its owner, have changed

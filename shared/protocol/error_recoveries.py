"""Recognise the events of a recovery from an error, as opposed to those of a user's operation."""

from typing import Final

from . import events
from .events import Event
from .requests import Cause

ERROR_CAUSES: Final = frozenset({Cause.DPC, Cause.EDR, Cause.AER_FATAL, Cause.AER_NONFATAL})
_FABRIC_SERVICE: Final = "fabric"


def is_abandoned_recovery(event: Event) -> bool:
    """Return whether an event is the result of an error recovery that the fabric has ended alone. Another follows."""
    closed = event.read(events.RecoveryClosed)
    return bool(closed and closed.verdicts) and event.service == _FABRIC_SERVICE and event.cause in ERROR_CAUSES

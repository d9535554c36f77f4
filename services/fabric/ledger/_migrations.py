"""What earlier versions of the ledger wrote, as this one has it: a small step from each version to the next.

A step takes one entry as plain data. It names no type of today: those go on changing, and what was written does not.
What it does not know it leaves as it is, so the entries of a ledger that has lost its version can take every step.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, TypeAlias

import msgspec

Plain: TypeAlias = dict[str, Any]

_RENAMED_IN_2: Final = {
    "book": "checkpoint",
    "enumerated": "functions_seen",
    "found": "firmware_mode_seen",
    "took": "lease_granted",
    "saved": "slots_saved",
    "meant": "command_started",
    "did": "command_done",
    "passed": "holder_changed",
    "closing": "close_started",
    "retired": "lease_retired",
    "handed_over": "edr_opened",
    "decided": "edr_decided",
    "answered": "edr_answered",
    "said": "fact_recorded",
    "stored": "facts_published",
}


def _to_2(entry: Plain) -> Plain:
    """Give entries their new names; and the facts that a whole book holds, which are entries too."""
    entry = {**entry, "type": _RENAMED_IN_2.get(entry["type"], entry["type"])}
    if entry["type"] == "checkpoint" and (said := entry["book"].get("said")):
        entry["book"] = {**entry["book"], "said": [_to_2(fact) for fact in said]}
    return entry


def _to_3(entry: Plain) -> Plain:
    """Have the host say more of itself than whether its firmware handles errors first. Its boot was not known."""
    if entry["type"] != "firmware_mode_seen":
        return entry
    return {"type": "host_seen", "firmware_first": entry["firmware_first"], "boot": ""}


def _to_4(entry: Plain) -> Plain:
    """Nothing to do: there are new entries and new fields, and those of before are as they were."""
    return entry


def _to_5(entry: Plain) -> Plain:
    """Owe the drivers below a quarantine that they are bound again: which of them were taken off stood in a journal."""
    if entry["type"] == "checkpoint":
        return {**entry, "book": _owing(entry["book"], "owed")}
    return _owing(entry, "unpaid") if entry["type"] == "lease_retired" else entry


def _to_6(entry: Plain) -> Plain:
    """Return the entry unchanged: version 6 only adds the mode `protect`, which earlier releases cannot read."""
    return entry


def _owing(left: Plain, name: str) -> Plain:
    below = [function["address"] for quarantine in left.get("quarantines", ()) for function in quarantine["functions"]]
    return {name: {"unbind": below}, **left} if below else left


STEPS: Final[Mapping[int, Callable[[Plain], Plain]]] = {
    1: _to_2,
    2: _to_3,
    3: _to_4,
    4: _to_5,
    5: _to_6,
}  # by the version that each begins with


def migrated(entry: bytes, version: int) -> bytes:
    """Return an entry that `version` wrote as today's version would write it."""
    steps = [STEPS[since] for since in sorted(STEPS) if since >= version]
    if not steps:
        return entry
    plain = msgspec.json.decode(entry, type=Plain)
    for step in steps:
        plain = step(plain)
    return msgspec.json.encode(plain)

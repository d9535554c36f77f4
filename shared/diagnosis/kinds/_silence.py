"""Decide from its wording whether an unrecognised line suggests that a PCI function does not respond.

Most errors that drivers log are about something else: a job, a request, or a disk, cable or peer behind the function.
The function has to work in order to report those. The wordings are the rows of `silence.toml`.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum, StrEnum
from functools import cached_property
from pathlib import Path
from typing import Final

import msgspec

from holdfast.shared.kernel_log import compile_clues

from ._wording import names_vf_request, reports_error, reports_no_response

_TABLE_FILE: Final = Path(__file__).parents[1] / "silence.toml"
_CLAUSE_END_REGEX: Final = re.compile(r"[,;.!] | - ")
_MAX_NAME_CHARS: Final = 16  # between the name of a value and the value
_FAILURE_REGEX: Final = re.compile(r"fail|error|recover", re.IGNORECASE)
_EIO_REGEX: Final = re.compile(r"-5\b")


class Silence(IntEnum):
    """The evidence in a line that its function does not respond, weakest first."""

    NONE = 0
    TIMEOUT = 1  # one operation did not complete, and the next one may
    STATED = 2  # a read returned all ones, or the driver calls the function dead or gives up


class WordList(StrEnum):
    """A list of `silence.toml`, which describes each."""

    ALL_ONES = "all_ones"
    WILDCARD = "wildcard"
    ATTACHED = "attached"
    REBOOT = "reboot"
    PENDING_CHANGE = "pending_change"
    FUNCTION = "function"
    SETTING = "setting"
    PERIPHERAL = "peripheral"
    STATED = "stated"
    STOPPED = "stopped"
    CORE = "core"
    TIMEOUT = "timeout"


class SilenceRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A wording, with a message that needs it and the source file of that message."""

    pattern: str
    source: str
    message: str


class SilenceRules:
    """Rates messages, without their prefix, by the rows of a table."""

    def __init__(self, table: Mapping[WordList, Sequence[SilenceRow]]) -> None:
        self._patterns = {name: "|".join(row.pattern for row in rows) for name, rows in table.items()}

    @cached_property
    def _prefilters(self) -> dict[WordList, Callable[[str], bool]]:
        """For each list, whether it may match a text. `re` would take a hundred times longer to try all its rows."""
        return {
            name: compile_clues([rf"(?i)(?:^|[^a-z])(?:{pattern})(?:$|[^a-z])"])
            for name, pattern in self._patterns.items()
        }

    def _search(self, name: WordList, text: str) -> re.Match[str] | None:
        if not self._prefilters[name](text):
            return None
        # Whole words match, which may also be the parts of an identifier.
        return re.search(rf"(?<![a-z])(?:{self._patterns[name]})(?![a-z])", text, re.IGNORECASE)

    def matches(self, name: WordList, text: str) -> bool:
        """Return whether a row of one list matches."""
        return self._search(name, text) is not None

    def rate(self, message: str) -> Silence:
        """Return the evidence in a message that the function does not respond."""
        ones = self._search(WordList.ALL_ONES, message)
        if ones and not self.matches(WordList.WILDCARD, message[: ones.start()][-_MAX_NAME_CHARS:]):
            return Silence.STATED
        if self._states_silence(message):
            return Silence.STATED
        has_stopped = self.matches(WordList.STOPPED, message) and self.matches(WordList.CORE, message)
        is_timeout = (
            has_stopped or (not ones and reports_no_response(message)) or self.matches(WordList.TIMEOUT, message)
        )
        return Silence.TIMEOUT if is_timeout and not self.is_about_something_else(message) else Silence.NONE

    def is_about_something_else(self, message: str) -> bool:
        """Return whether a message names a setting, or something behind the function."""
        return any(self.matches(name, message) for name in (WordList.ATTACHED, WordList.PERIPHERAL, WordList.SETTING))

    def _states_silence(self, message: str) -> bool:
        if own := self._search(WordList.FUNCTION, message):
            return not self.matches(WordList.ATTACHED, _cut_after_clause(own))
        if self._asks_for_reboot(message):
            return not self.matches(WordList.ATTACHED, message)
        stated = self._search(WordList.STATED, message)
        if stated is None or self.matches(WordList.SETTING, message):
            return False
        return not self.is_about_something_else(_cut_after_clause(stated))

    def _asks_for_reboot(self, message: str) -> bool:
        """Return whether a driver needs a reboot, other than for new firmware or a new setting."""
        if not self.matches(WordList.REBOOT, message):
            return False
        return not self.matches(WordList.PENDING_CHANGE, message) or _FAILURE_REGEX.search(message) is not None


def _cut_after_clause(match: re.Match[str]) -> str:
    """Return a message up to the end of the clause that matched.

    A consequence may follow, such as one for the disks.
    """
    end = _CLAUSE_END_REGEX.search(match.string, match.end())
    return match.string if end is None else match.string[: end.start()]


SILENCE_TABLE: Final = msgspec.toml.decode(_TABLE_FILE.read_bytes(), type=dict[WordList, tuple[SilenceRow, ...]])
_RULES: Final = SilenceRules(SILENCE_TABLE)


def names_attached_device(message: str) -> bool:
    """Return whether a message is about a disk, an enclosure, a transceiver or a VF rather than the function itself."""
    return _RULES.matches(WordList.ATTACHED, message)


def is_about_peripheral(message: str) -> bool:
    """Return whether a message is about something behind the function, or about a setting, and not the function."""
    return _RULES.is_about_something_else(message) and _RULES.rate(message) is Silence.NONE


def reports_failed_vf_request(message: str) -> bool:
    """Return whether a request for virtual functions has failed, with no sign that the physical function is silent.

    EIO is no such sign here: the PCI core returns it if a VF does not appear (drivers/pci/iov.c).
    """
    if not (names_vf_request(message) and reports_error(message)):
        return False
    return _RULES.rate(_EIO_REGEX.sub("", message)) is Silence.NONE


def rate_silence(message: str) -> Silence:
    """Return the evidence in a message, without its prefix, that the function does not respond."""
    return _RULES.rate(message)

"""Distinguish the lines that a pager has cut from those that merely end with its mark."""

from collections import Counter
from typing import Final

from holdfast.shared.text.pasted import is_cut_by_pager

_MAX_MARKED_LINES: Final = 1000  # further ones count as cut
_COMPARED_CHARS: Final = 8  # a message that repeats has the same end


class ScreenEdge:
    """Compares the widths of lines. A pager cuts all at the same column, and leaves none that is longer."""

    def __init__(self) -> None:
        self._max_width_by_form = {False: 0, True: 0}  # the text around a pasted log has no timestamps
        self._marked: dict[int, tuple[bool, int]] = {}  # the form and the width, by line number
        self._ends: set[tuple[int, str]] = set()

    def add_plain_line(self, text: str) -> None:
        """Record a line that has a timestamp, and ends with neither a space nor a mark."""
        if len(text) > self._max_width_by_form[True]:  # noqa: PLR1730 - `max` is several times slower
            self._max_width_by_form[True] = len(text)

    def add_line(self, number: int, text: str, *, is_timed: bool) -> bool:
        """Record a line, and return whether it ends with the mark of a pager."""
        if len(text) > self._max_width_by_form[is_timed]:
            self._max_width_by_form[is_timed] = len(text.rstrip())
        if not is_cut_by_pager(text):
            return False
        line = text.rstrip()
        if len(self._marked) < _MAX_MARKED_LINES:
            self._marked[number] = is_timed, len(line)
            self._ends.add((len(line), line[-_COMPARED_CHARS:]))
        return True

    def list_whole_lines(self) -> set[int]:
        """Return the marked lines that are not cut: another is longer, and no other message ends in their column."""
        message_counts = Counter(width for width, _ in self._ends)
        return {
            number
            for number, (is_timed, width) in self._marked.items()
            if width < self._max_width_by_form[is_timed] and message_counts[width] == 1
        }

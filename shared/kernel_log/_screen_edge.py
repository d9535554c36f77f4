"""Distinguish the lines that a pager has cut from those that merely end with its mark."""

from typing import Final

from holdfast.shared.text.pasted import is_cut_by_pager

_MAX_LINES_PER_WIDTH: Final = 200
_COMPARED_CHARS: Final = 8  # a message that repeats has the same end


class ScreenEdge:
    """Compares the widths of lines. A pager cuts all at the same column, and leaves none that is longer."""

    def __init__(self) -> None:
        self._max_width_by_form = {False: 0, True: 0}  # the text around a pasted log has no timestamps
        self._marked_lines: dict[tuple[bool, int], list[int]] = {}  # the first ones, by their form and width
        self._ends_by_width: dict[int, set[str]] = {}  # two at most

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
        if len(numbers := self._marked_lines.setdefault((is_timed, len(line)), [])) < _MAX_LINES_PER_WIDTH:
            numbers.append(number)
        if len(ends := self._ends_by_width.setdefault(len(line), set())) <= 1:
            ends.add(line[-_COMPARED_CHARS:])
        return True

    def list_cut_lines(self) -> list[int]:
        """Return the marked lines that are cut. One is not if another is longer, and no other ends in its column."""
        return sorted(
            number
            for (is_timed, width), numbers in self._marked_lines.items()
            if width >= self._max_width_by_form[is_timed] or len(self._ends_by_width[width]) > 1
            for number in numbers
        )

"""Search a line for hundreds of regular expressions at once. RE2 does that in one pass, whatever their number."""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Final, TypeAlias

import re2

# A regular expression, or several that must all match.
Clue: TypeAlias = str | tuple[str, ...]

_LOOKAROUND_START_REGEX: Final = re.compile(r"\(\?<?[=!]")
_CONTROL_CHARACTER_PATTERN: Final = r"[\x00-\x08\x0a-\x1f]"
_CACHED_COMBINATIONS: Final = 1024
_NO_GROUPS: Final[frozenset[str]] = frozenset()


class Prefilter:
    """Finds the groups of clues that a line may match. It may find too many, but never misses one that `re` would."""

    def __init__(self, clues_by_group: Mapping[str, Iterable[Clue]]) -> None:
        self._patterns = re2.Set.SearchSet()
        self._all_groups = frozenset(clues_by_group)
        self._control_character = self._add(_CONTROL_CHARACTER_PATTERN)
        self._clues = [(group, self._add(clue)) for group, clues in clues_by_group.items() for clue in clues]
        self._patterns.Compile()
        self._select_groups = lru_cache(_CACHED_COMBINATIONS)(self._select_groups_uncached)

    def find_groups(self, line: str) -> frozenset[str]:
        """Return the groups of which a clue may match."""
        if not line.isascii():  # the two libraries disagree on letters, digits and spaces outside printable ASCII
            return self._all_groups
        matches = self._patterns.Match(line.encode())
        return _NO_GROUPS if matches is None else self._select_groups(*matches)

    def _add(self, clue: Clue) -> frozenset[int]:
        # RE2 has no lookarounds. As an optional group, one matches wherever it did before.
        patterns = (clue,) if isinstance(clue, str) else clue
        return frozenset(self._patterns.Add(_LOOKAROUND_START_REGEX.sub("(?:|", pattern)) for pattern in patterns)

    def _select_groups_uncached(self, *matches: int) -> frozenset[str]:
        matched = frozenset(matches)
        if self._control_character <= matched:
            return self._all_groups
        return frozenset(group for group, patterns in self._clues if patterns <= matched)

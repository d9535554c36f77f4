"""Search a line for hundreds of regular expressions at once.

Rust's regex library does that in one pass, whatever their number. pydantic-core makes it available with wheels for
every platform, which need no C++ runtime.
"""

import re
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from pydantic_core import CoreSchema, SchemaValidator, core_schema

# A regular expression, or several that must all match. Of those, the last one should match the fewest lines.
Clue: TypeAlias = str | tuple[str, ...]

# The two libraries disagree on letters, digits and spaces outside printable ASCII, so such lines always pass.
_UNPRINTABLE_PATTERN: Final = r"[^\t -~]"
_TOKEN_REGEX: Final = re.compile(r"\\.|\(\?<?[=!]|\(\?P<\w+>")
_ASCII_CLASS_BY_ESCAPE: Final = {  # Unicode classes are slow to compile and to match
    r"\b": r"(?-u:\b)",
    r"\d": "[0-9]",
    r"\s": r"[\t ]",
    r"\S": "[!-~]",
    r"\w": "[[:word:]]",
}


def compile_clues(clues: Iterable[Clue]) -> Callable[[str], bool]:
    """Return a test of whether a line may match a clue. It may pass too many, but passes all that `re` would."""
    clues = list(clues)
    single_patterns = [clue for clue in clues if isinstance(clue, str)]
    choices = [_build_search("|".join(f"(?:{pattern})" for pattern in [_UNPRINTABLE_PATTERN, *single_patterns]))]
    choices += [core_schema.chain_schema(list(map(_build_search, clue))) for clue in clues if not isinstance(clue, str)]
    matches = SchemaValidator(
        core_schema.union_schema([*choices], mode="left_to_right", auto_collapse=True)
    ).isinstance_python
    return lambda line: matches(line) or not line.isascii()  # the library rejects lone surrogates


def _build_search(pattern: str) -> CoreSchema:
    return core_schema.str_schema(pattern=_TOKEN_REGEX.sub(_translate_token, pattern))


def _translate_token(match: re.Match[str]) -> str:
    token = match[0]
    if token.startswith("\\"):
        return _ASCII_CLASS_BY_ESCAPE.get(token, token)
    # Names must be unique, and Rust has no lookarounds. As an optional group, one matches wherever it did before.
    return "(?:" if token.startswith("(?P") else "(?:|"

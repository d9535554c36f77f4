"""Reads the pages, and the commands in them.

A block ```console has commands after `$ `, and what they print: `…` stands for any text. A block ```python is one program.
`<!-- needs: X -->` above a block says what it cannot run without.
"""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).parents[2]
PAGES: Final = (
    ROOT / "README.md",
    ROOT / "CONTRIBUTING.md",
    ROOT / "CHANGELOG.md",
    *sorted((ROOT / "docs").glob("*.md")),
)
_BLOCK: Final = re.compile(r"(?:<!-- needs: ([^>]+) -->\n)?^```(console|python)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_PROMPT: Final = re.compile(r"^\$ ", re.MULTILINE)
_BETWEEN_COMMANDS: Final = frozenset("|&;()<>")


class Command(NamedTuple):
    """What is typed, and what is shown below it."""

    typed: str
    shown: str


class Block(NamedTuple):
    """Commands that are typed one after the other. `needs`: a tool or a place, if not every machine has it."""

    needs: str | None
    commands: tuple[Command, ...]


def blocks(page: Path) -> Iterator[Block]:
    for needs, kind, text in _BLOCK.findall(page.read_text()):
        if kind == "python":
            yield Block(needs or None, (Command(f"python - <<'END'\n{text}END", ""),))
        else:
            before, *typed = _PROMPT.split(text)
            assert not before.strip(), f"{page.name}: a block must begin with a command: {before}"
            yield Block(needs or None, tuple(Command(*_halves(one)) for one in typed))


def _halves(text: str) -> tuple[str, str]:
    typed, _, shown = text.partition("\n")
    return typed, shown


def of_holdfast(typed: str) -> Iterator[list[str]]:
    """Yield the arguments of each `holdfast` in a line."""
    words = shlex.shlex(typed.partition("\n")[0], posix=True, punctuation_chars=True)
    words.whitespace_split = True
    arguments: list[str] | None = None
    for word in words:
        if set(word) <= _BETWEEN_COMMANDS:
            if arguments is not None:
                yield arguments
            arguments = None
        elif arguments is not None:
            arguments.append(word)
        elif word == "holdfast":
            arguments = []
    if arguments is not None:
        yield arguments

"""Read the documentation pages and the commands in them.

A ```console block has commands after `$ `, each followed by its output, in which `…` matches any text. A ```python
block is one program. `<!-- needs: X -->` above a block names a prerequisite.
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
    *sorted((ROOT / "docs").rglob("*.md")),
    *sorted((ROOT / "contributing").glob("*.md")),
)
_BLOCK: Final = re.compile(r"(?:<!-- needs: ([^>]+) -->\n)?^```(console|python)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_PROMPT: Final = re.compile(r"^\$ ", re.MULTILINE)
_SHELL_OPERATORS: Final = frozenset("|&;()<>")


class Command(NamedTuple):
    """A command line, and the output that the page shows below it."""

    line: str
    output: str


class Block(NamedTuple):
    """Commands that run one after another. `needs` names a tool or an environment that not every machine has."""

    needs: str | None
    commands: tuple[Command, ...]


def read_blocks(page: Path) -> Iterator[Block]:
    for needs, kind, text in _BLOCK.findall(page.read_text()):
        if kind == "python":
            yield Block(needs or None, (Command(f"python - <<'END'\n{text}END", ""),))
        else:
            before, *entries = _PROMPT.split(text)
            assert not before.strip(), f"{page.name}: a block must begin with a command: {before}"
            yield Block(needs or None, tuple(Command(*_split_command(entry)) for entry in entries))


def _split_command(text: str) -> tuple[str, str]:
    line, _, output = text.partition("\n")
    return line, output


def holdfast_invocations(line: str) -> Iterator[list[str]]:
    """Yield the arguments of each `holdfast` command in a shell line."""
    words = shlex.shlex(line.partition("\n")[0], posix=True, punctuation_chars=True)
    words.whitespace_split = True
    arguments: list[str] | None = None
    for word in words:
        if set(word) <= _SHELL_OPERATORS:
            if arguments is not None:
                yield arguments
            arguments = None
        elif arguments is not None:
            arguments.append(word)
        elif word == "holdfast":
            arguments = []
    if arguments is not None:
        yield arguments


def page_id(page: Path) -> str:
    return str(page.relative_to(ROOT))

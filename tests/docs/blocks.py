"""Read the documentation pages and the commands in them.

A ```console block has commands after `$ `, each followed by its output, in which `…` matches any text. A command
must succeed, unless it ends with `# exits with N`. A line that ends with `&&` or `|` continues on the next.
A ```python block is one program. `<!-- needs: X -->` above a
block names a prerequisite. A block in a numbered step is indented.
"""

import re
import shlex
import textwrap
from collections.abc import Iterator
from enum import StrEnum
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
TOUR_PAGE: Final = ROOT / "docs/tour.md"
RACES_PAGE: Final = ROOT / "docs/races.md"
TASK_PAGES: Final = tuple(page for page in PAGES if page.parent == ROOT / "docs")
_BLOCK: Final = re.compile(
    r"(?:<!-- needs: ([^>]+) -->\n)?^ *```(console|python)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL
)
_EXIT_CODE: Final = re.compile(r"# exits with (\d+)$")
_COMMAND_END: Final = re.compile(r"(?<![|])(?<!&&)\n")
_PROMPT: Final = re.compile(r"^\$ ", re.MULTILINE)
_SHELL_OPERATORS: Final = frozenset("|&;()<>")


class GuestNeed(StrEnum):
    """The prerequisites of the task pages' blocks that tests/guest/test_docs.py runs."""

    NO_SERVICES = "a real host without the services"
    FIRMWARE_FIRST = "a firmware-first host without the services"
    PULLED_NIC = "a real host whose NIC was pulled"
    SERVICES = "a real host"


class KeysNeed(StrEnum):
    """The prerequisites of the blocks that tests/docs/test_keys_and_hub.py runs."""

    KEYS = "the keys of a host"
    ADMIN = "the admin key"
    NEW_HUB = "a new hub"
    HUB = "a hub"
    JOINED_HOST = "a host that has joined"


class ReleaseNeed(StrEnum):
    """The prerequisites of the blocks that tests/deploy/test_projects.py runs."""

    UPGRADE = "a Compose stack of an earlier release"
    ROLLBACK = "a Compose stack to roll back"


class Command(NamedTuple):
    """A command line, and the output that the page shows below it."""

    line: str
    output: str

    @property
    def exit_code(self) -> int:
        return int(comment[1]) if (comment := _EXIT_CODE.search(self.line)) else 0

    @property
    def shows_output(self) -> bool:
        return bool(self.output.replace("…", "").strip())


class Block(NamedTuple):
    """Commands that run one after another. `needs` names a tool or an environment that not every machine has."""

    needs: str | None
    commands: tuple[Command, ...]


def read_blocks(page: Path) -> Iterator[Block]:
    for needs, kind, indented in _BLOCK.findall(page.read_text()):
        text = textwrap.dedent(indented)
        if kind == "python":
            yield Block(needs or None, (Command(f"python - <<'END'\n{text}END", ""),))
        else:
            before, *entries = _PROMPT.split(text)
            assert not before.strip(), f"{page.name}: a block must begin with a command: {before}"
            yield Block(needs or None, tuple(Command(*_split_command(entry)) for entry in entries))


def commands_that_need(need: str, *pages: Path) -> list[Command]:
    """Return the commands of the blocks with this prerequisite, in the order of the pages."""
    return [
        command for page in pages for block in read_blocks(page) if block.needs == need for command in block.commands
    ]


def _split_command(text: str) -> tuple[str, str]:
    line, *output = _COMMAND_END.split(text, maxsplit=1)
    return line, "".join(output)


def holdfast_invocations(line: str) -> Iterator[list[str]]:
    """Yield the arguments of each `holdfast` command in a shell line."""
    words = shlex.shlex(line.partition("\n")[0], posix=True, punctuation_chars=True)
    words.whitespace_split = True
    arguments: list[str] | None = None
    for word in words:
        if word == "()":  # the definition of a shell function, whose body passes on arguments that are not known here
            return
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

"""Every command in README.md and docs/ works as written."""

import re
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

import pytest
from _pytest.mark import ParameterSet

from holdfast.services.console.app import app
from tests.docs.blocks import (
    PAGES,
    RACES_PAGE,
    ROOT,
    TASK_PAGES,
    Block,
    Command,
    GuestNeed,
    KeysNeed,
    ReleaseNeed,
    holdfast_invocations,
    page_id,
    read_blocks,
)
from tests.docs.simulator_shell import SimulatorShell
from tests.docs.simulator_shell import bench as bench  # noqa: PLC0414 - a fixture

# Tools that only some machines have, each with a command that detects it. tests/deploy runs the blocks that need
# Docker. For other blocks only the options are checked. A stand-in for `nats` is next to this file.
TOOLS: Final = {"dmesg": "dmesg | grep -q .", "lspci": "lspci", "nats": "true"}
# Situations on the simulator, each with the commands that cause it. The page's own commands must end it.
SITUATIONS: Final = {
    "a failed driver": (
        "holdfast inject driver 03:00.0 --driver slot_reset=disconnect",
        "holdfast inject dpc slot:1",
        "until holdfast doctor | grep 'has failed'; do :; done",
        "holdfast inject driver 03:00.0 --driver slot_reset=recovered",
    ),
    "a quarantine": (
        "holdfast inject unstable_link slot:2 --count 0",
        "holdfast inject dpc slot:2",
        "until holdfast quarantine list | grep 02:01.0; do :; done",
        "holdfast inject unstable_link slot:2 --count 1",  # ends the fault: the link drops at most once more
    ),
    "a hold": (
        "holdfast hold 5e:00.0 -- sh -c 'touch held; exec sleep 600' > /dev/null 2>&1 &",
        "until [ -e held ]; do sleep 0.1; done",
    ),
}
ALWAYS_RUN: Final = frozenset({"simulator.md", "troubleshooting.md", "nats.md", "python.md"})  # others: `make campaign`


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_every_command_and_every_option_exists(page: Path) -> None:
    lines = [command.line for block in read_blocks(page) for command in block.commands]
    if page in TASK_PAGES:  # steps also have commands in their text
        pattern = r"`(holdfast [^`]+)`" if page.name == "alerts.md" else r"\b[Rr]un\s+`(holdfast [^`]+)`"
        lines += re.findall(pattern, page.read_text().replace("HOST", "lab"))
    for line in lines:
        for arguments in holdfast_invocations(line):
            context = app.make_context("holdfast", arguments)
            while hasattr(context.command, "resolve_command"):  # a group
                words = [*context._protected_args, *context.args]
                name, subcommand, rest = context.command.resolve_command(context, words)
                context = subcommand.make_context(name, rest, parent=context)


def test_most_examples_of_the_task_pages_show_their_output() -> None:
    blocks = [block for page in TASK_PAGES for block in read_blocks(page)]
    commands = [command for block in blocks for command in block.commands]
    assert 2 * sum(command.shows_output for command in commands) > len(commands)
    assert 2 * sum(any(command.shows_output for command in block.commands) for block in blocks) > len(blocks)


def test_every_output_on_a_task_page_is_compared_by_some_test() -> None:
    assert not [
        command.line
        for page in TASK_PAGES
        for block in read_blocks(page)
        if not can_run(block) and block.needs not in {*GuestNeed, *KeysNeed, *ReleaseNeed, "Docker"}
        for command in block.commands
        if command.shows_output
    ]


def test_every_troubleshooting_heading_is_a_message() -> None:
    """It is in an output that the page shows, and so in a real run, or in a string of the source."""
    page = ROOT / "docs/troubleshooting.md"
    shown = "".join(command.output for block in read_blocks(page) for command in block.commands)
    source = "".join(path.read_text() for name in ("services", "shared") for path in (ROOT / name).rglob("*.py"))
    headings = re.findall(r"^## (.*)$", page.read_text(), re.MULTILINE)
    assert headings

    def is_in_a_string(message: str) -> bool:
        lines = re.findall(rf"{re.escape(message)}.*", source)
        return any('"' in line and '"""' not in line for line in lines)

    messages = [heading.strip("`") for heading in headings]
    assert not [message for message in messages if message not in shown and not is_in_a_string(message)]


@cache
def is_available(need: str | None) -> bool:
    """Return whether this machine has a block's prerequisite."""
    if need not in TOOLS:
        return True
    return subprocess.run(["bash", "-c", TOOLS[need]], capture_output=True, check=False).returncode == 0


def can_run(block: Block) -> bool:
    return block.needs is None or block.needs in TOOLS or block.needs in SITUATIONS


def pages() -> Iterator[ParameterSet]:
    # Its `doctor` and `audit` need a healthy host, and other pages pull cards.
    for page in sorted(PAGES, key=lambda page: page.name != "troubleshooting.md"):
        marks = () if page.name in ALWAYS_RUN else (pytest.mark.campaign,)
        if page != RACES_PAGE and any(map(can_run, read_blocks(page))):  # test_races.py runs it on a fresh simulator
            yield pytest.param(page, id=page_id(page), marks=marks)


@pytest.mark.parametrize("page", tuple(pages()))
@pytest.mark.system
def test_commands_run_as_documented(page: Path, bench: SimulatorShell) -> None:
    commands = [
        command
        for block in read_blocks(page)
        if can_run(block) and is_available(block.needs)
        for command in (*(Command(line, "") for line in SITUATIONS.get(block.needs, ())), *block.commands)
    ]
    up_commands = [command for command in commands if command.line.startswith("holdfast up")]
    bench.start(up_commands[0].line if up_commands else "holdfast up")
    bench.run_commands(command for command in commands if command not in up_commands)

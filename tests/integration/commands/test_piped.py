"""Every command writes plain text to a pipe."""

from pathlib import Path
from typing import Final

import pytest

from holdfast.services.console.app import COMMANDS
from tests.integration.bench import Bench, simulated_stack_fixture
from tests.integration.cli import Cli
from tests.simulated import simulated
from tests.topologies import slot

pytestmark = simulated("module")

bench = simulated_stack_fixture(slot(1) + slot(2))

CARD: Final = "0000:01:00.0"
UNIT_TEST_DIR: Final = Path(__file__).parents[2] / "unit" / "console"
# The arguments of each command, which runs after a reset so that it has something to report. `--help` is checked for
# all commands.
ARGUMENTS: Final[dict[str, tuple[str, ...]]] = {
    "status": (),
    "topology": (),
    "lease list": (),
    "quarantine list": (),
    "doctor": (),
    "audit": ("--lspci", str(UNIT_TEST_DIR / "audit" / "dumps" / "server-slot-off.txt")),
    "history": (),
    "logs": (),
    "timeline": (),
    "reset": (CARD, "--dry-run"),
    "explain": (str(UNIT_TEST_DIR / "dmesg" / "08.txt"),),
    "asyncapi": (),
}


@pytest.mark.parametrize("command", COMMANDS)
async def test_piped_output_has_no_colours_and_no_trailing_whitespace(
    bench: Bench, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")  # as CI sets it
    invocations = [(*command.split(), "--help")]
    if command in ARGUMENTS:
        code, _, err = await Cli(bench).run("reset", CARD)
        assert code == 0, err
        invocations.append((*command.split(), *ARGUMENTS[command]))
    for arguments in invocations:
        _, out, err = await Cli(bench).run(*arguments)
        assert out or err
        assert "\x1b" not in out + err
        assert [line for line in (out + err).splitlines() if line != line.rstrip()] == []

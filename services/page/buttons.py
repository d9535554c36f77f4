"""The buttons that act on the simulator. Each runs a `holdfast` command, and shows that command to the user."""

import asyncio
import os
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from holdfast.shared.base.errors import ExitCode, Failure, UsageError
from holdfast.shared.client import Session, list_instances
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.health.remedies import RemedyTarget
from holdfast.shared.pcie import Address, AddressError
from holdfast.shared.processes.process import ChildProcess
from holdfast.shared.protocol.routes import User

_CLI_ARGUMENTS: Final = ("-P", "-m", "holdfast.services.console")
_MAX_CONCURRENT_COMMANDS: Final = 8
_COMMAND_TIMEOUT_S: Final = 150.0  # a reset waits 60 s for a card, and then for its driver
# Includes the directory of the `holdfast` command.
_COMMAND_SEARCH_PATH: Final = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', os.defpath)}"
_LOAD_BITSTREAM_SCRIPT: Final = str(DATA_DIRECTORY / "load-bitstream.sh")

# The name of each command, and its arguments. `{port}` and `{card}` are filled in with addresses.
BUTTON_COMMANDS: Final[Mapping[str, tuple[str, ...]]] = {
    "error": ("inject", "error", "{card}", "--name", "MalfTLP", "--severity", "fatal"),
    "reset": ("reset", "{card}", "--escalate", "--yes"),
    "hold": ("hold", "{port}", "--", _LOAD_BITSTREAM_SCRIPT, "{card}"),
    "drop": ("inject", "link_flap", "{card}", "--for", "3"),
    "pull": ("inject", "remove", "{port}"),
    "insert": ("inject", "insert", "{port}"),
    "power_on": ("power on", "{port}"),
    "release": ("quarantine release", "{port}", "--yes"),
}


class ButtonRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A button press, with the host, port and card that it applies to."""

    host: str
    button: str
    port: str
    card: str


class ButtonResult(msgspec.Struct, frozen=True):
    """The command line that a button ran, its exit code and its output."""

    command: str
    exit_code: int
    output: tuple[str, ...]


class ButtonRunner:
    """Runs the commands of buttons, with a limit on concurrency."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT_COMMANDS)

    async def run(self, session: Session, request: ButtonRequest) -> ButtonResult:
        """Run a button's command. Raises Failure if the request is invalid, or the host is not simulated."""
        if request.button not in BUTTON_COMMANDS:
            raise UsageError(f"unknown button {request.button!r}")
        try:
            addresses = {"port": str(Address.parse(request.port)), "card": str(Address.parse(request.card))}
        except AddressError as error:
            raise UsageError(str(error)) from error
        if not await list_instances(session, User.MACHINE):
            raise Failure(
                ExitCode.POLICY, f"{request.host} is not a simulated host; the buttons work only on the simulator"
            )
        if self._slots.locked():
            raise Failure(ExitCode.HELD, "too many commands are running; try again in a moment")
        target = RemedyTarget(request.host)  # always: the reader's terminal may address any host
        command = target.make_command(*(word.format_map(addresses) for word in BUTTON_COMMANDS[request.button]))
        output: list[str] = []
        last_words: tuple[str, ...] = ()
        async with self._slots:
            process = await ChildProcess.start(
                "holdfast",
                (sys.executable, *_CLI_ARGUMENTS, *shlex.split(command)[1:]),
                {**_command_environment(), "PATH": _COMMAND_SEARCH_PATH, "HOLDFAST_HOST": request.host},
                on_line=lambda _, line: output.append(target.qualify(line)),
                is_ready=lambda _: False,
            )
            try:
                async with asyncio.timeout(_COMMAND_TIMEOUT_S):
                    code = await process.wait_exited()
            except TimeoutError:
                code = ExitCode.UNREACHABLE
                last_words = (f"stopped after {_COMMAND_TIMEOUT_S:g} s without a result",)
            finally:
                await process.stop(1.0)
        return ButtonResult(command, code, (*output, *last_words))


def _command_environment() -> dict[str, str]:
    """Return this process's environment without the variables of an enclosing hold, which buttons must not join."""
    return {name: value for name, value in os.environ.items() if not name.startswith("HOLDFAST_LEASE")}

"""Record a release's exit codes and exceptions for a pulled, a dead, a busy and an unknown device.

    python -m tests.releases.make_exit_codes RELEASE/.venv/bin/python tests/releases/exit_codes/RELEASE.json

The release runs its own services, commands and Python API, on its simulator.
"""

import asyncio
import contextlib
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from holdfast.services.laboratory.stack.subprocess_stack import SIMULATOR_SERVICES
from holdfast.shared.protocol.events import EventType
from tests.integration.cli import Cli, wait_for_command
from tests.integration.conftest import LONG_TIMEOUTS
from tests.side_by_side.mixed_stack import start_mixed_stack
from tests.topologies import card, port
from tests.unit.console.audit import audit_images
from tests.unit.console.sysfs_tree import add_function

from . import PREVIOUS_COMMIT

RECORDED = json.loads((Path(__file__).parent / f"exit_codes/{PREVIOUS_COMMIT}.json").read_text())
STATES: Final = ("pulled", "dead", "busy", "unknown")
CHECK: Final = "check --for slurm"
PORT, DRIVE = "0000:00:03.0", "0000:03:00.0"
# A drive bay: it has presence pins, and a removal causes no error.
_SLOT: Final = {"number": 3, "out_of_band_presence": True, "suppresses_surprise_down": True}
_TOPOLOGY: Final = port(3, dpc=True, slot=_SLOT) + card(3, flr=True)
_NAMES: Final = {"ADDRESS": DRIVE, "SLOT": "slot:3", "SERIAL": "00-11-22-33-44-55-03-00"}
_UNKNOWN_NAMES: Final = {"ADDRESS": "0000:77:00.0", "SLOT": "slot:77", "SERIAL": "00-11-22-33-44-55-77-00"}
_CALL_API: Final = Path(__file__).parent / "programs/call_api.py"
# Those that change nothing come first.
CALLS: Final = (
    CHECK,
    "status ADDRESS",
    "api status ADDRESS",
    "hold ADDRESS --dry-run",
    "reset ADDRESS --dry-run",
    "reset ADDRESS --dry-run --json",
    "reset ADDRESS --dry-run --method bus",
    "reset ADDRESS --dry-run --method flr",
    "reset SLOT --dry-run",
    "reset ADDRESS --yes --method flr",
    "reset ADDRESS --yes --json",
    "reset SLOT --yes",
    "api reset ADDRESS",
    "api reset SLOT",
    "api reset_async SERIAL",
    "api reset_checked ADDRESS",
    "hold ADDRESS -- true",
    "api hold ADDRESS",
)


class Host:
    """A running stack, and the clients of one release."""

    def __init__(self, bench, python, names, directory):
        self.bench, self._python, self._names = bench, python, names
        # `check` must get its findings from the services, and not from the machine that runs the test.
        add_function(directory / "bus", audit_images.port(), driver="pcieport")
        add_function(directory / "bus", audit_images.drive(), driver="nvme")
        self._sources = ("--sysfs", directory / "bus", "--ledger", directory / "no.ledger", "--nats", bench.stack.url)

    async def start(self, call):
        words = [self._names.get(word, word) for word in call.split()]
        program = (_CALL_API, *words[1:]) if words[0] == "api" else ("-m", "holdfast", *words)
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        sources = self._sources if call == CHECK else ()
        return await asyncio.create_subprocess_exec(
            self._python, "-P", *program, *sources, env=Cli(self.bench).environment, **pipes
        )

    async def run(self, call):
        """Return how a command or a call of the API has ended."""
        code, out, err = await wait_for_command(await self.start(call))
        print(f"{call}: {code} {out} {err}")  # noqa: T201 - captured by pytest
        assert "Traceback" not in err, err
        return out if call.startswith("api") else f"exits {code}"

    async def run_all(self):
        return {call: await self.run(call) for call in CALLS}


@contextlib.asynccontextmanager
async def start_host(state, directory, *, services=sys.executable, clients=sys.executable):
    """Yield a host whose drive is in a state. `services` and `clients` are the interpreters of their releases."""
    old = () if services == sys.executable else SIMULATOR_SERVICES
    async with start_mixed_stack(_TOPOLOGY, directory, services, old, environment=LONG_TIMEOUTS) as bench:
        await bench.await_startup_events()
        host, since = Host(bench, clients, _UNKNOWN_NAMES if state == "unknown" else _NAMES, directory), bench.mark()

        async def is_idle():
            return not (await bench.leases()).leases or None

        if state in {"pulled", "dead"}:
            await bench.inject("remove" if state == "pulled" else "link_down", PORT)
            await bench.wait_event(EventType.DEVICE_REMOVED, PORT, since=since)
            if state == "dead":  # hotplug tries to enable the slot again, and has no lease just before that
                await bench.wait_event(EventType.SLOT_NOT_READY, PORT, since=since)
            await bench.eventually(is_idle, "hotplug has finished")
        holder = await host.start("hold ADDRESS -- cat") if state == "busy" else None
        try:
            if holder is not None:
                await bench.wait_event(EventType.LEASE_MASKED, PORT, since=since)
            yield host
        finally:
            if holder is not None:
                holder.stdin.close()
                await wait_for_command(holder)


async def record(python):
    """Return the result of each call in each state."""

    async def record_state(state):
        with tempfile.TemporaryDirectory() as directory:
            async with start_host(state, Path(directory), services=python, clients=python) as host:
                return state, await host.run_all()

    return dict(await asyncio.gather(*map(record_state, STATES)))


if __name__ == "__main__":
    Path(sys.argv[2]).write_text(json.dumps(asyncio.run(record(sys.argv[1])), indent=2) + "\n")

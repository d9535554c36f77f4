"""Record a release's exit codes, output streams and JSON entries for hosts with a fault. Copy it to a checkout of it:

PYTHONPATH=. python tests/releases/make_outputs.py | xz > PATH/outputs/RELEASE.json.xz
"""

import asyncio
import contextlib
import json
import sys

from holdfast.services.laboratory.simulation.simulate import run_in_virtual_time
from holdfast.services.laboratory.stack.simulated_stack import capture_command_output
from holdfast.shared.protocol.fabric import Mode
from tests.simulation.escalation.rig import CARD, start_rig

HELD = "held card"  # the commands run during a hold
# The seat of the card, and the injection.
FAULTS = {
    "hung switch": ("switch", "hang", "00:01.0", {"reason": "all_ones"}),
    "switch without a link": ("switch", "link_down", "00:01.0", {}),
    "silent card with two functions": ("functions", "hang", CARD, {"reason": "all_ones"}),
    "dead card without presence pins": ("in_band", "hang", CARD, {"reason": "link_down"}),
    "dead card that has lost its presence": ("in_band", "remove", CARD, {}),  # the registers are the same
    "pulled card": ("pins", "remove", CARD, {}),
    "failed driver": ("power", "hang", CARD, {}),
    HELD: ("functions", "link_up", CARD, {}),
}
_COMMANDS = (
    "status", "hosts", "doctor", "audit", "topology", "lease list", "quarantine list",
    f"reset {CARD} --dry-run", f"reset {CARD} --escalate --dry-run", f"hold {CARD} --dry-run",
)  # fmt: skip
_IDENTIFYING_KEYS = ("name", "component", "function", "address", "port", "service", "check", "step")


def list_entries(value, path=""):
    """Yield the path of each key and of each entry of a list. An entry is named as a script would select it."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield f"{path}.{key}"
            yield from list_entries(item, f"{path}.{key}")
    for item in value if isinstance(value, list) else ():
        if isinstance(item, dict):
            yield from list_entries(
                item, f"{path}[{' '.join(str(item[key]) for key in _IDENTIFYING_KEYS if key in item)}]"
            )


def record(fault):
    """Return for each command its exit code, the streams that it writes to, and the entries of its JSON."""
    seat, what, target, fields = FAULTS[fault]

    async def run(_):
        results = {}
        async with start_rig(seat, Mode.OWN) as rig, contextlib.AsyncExitStack() as stack:
            rig.inject(what, target, **fields)
            await asyncio.sleep(100)
            if fault == HELD:
                await stack.enter_async_context(rig.connect().hold(CARD, drivers="keep"))
            for command in (f"{command}{option}" for command in _COMMANDS for option in ("", " --json")):
                code, out, err = await rig.stack.run_cli(*command.split())
                entries = list_entries([*map(json.loads, out.splitlines())]) if "--json" in command else ()
                results[command] = sorted({f"exits {code}", f"stdout: {bool(out)}", f"stderr: {bool(err)}", *entries})
        return results

    with capture_command_output():
        return run_in_virtual_time(run)


if __name__ == "__main__":
    json.dump({fault: record(fault) for fault in FAULTS}, sys.stdout)

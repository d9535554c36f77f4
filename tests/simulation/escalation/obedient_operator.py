"""An operator who does exactly what Holdfast prints: commands through the command line, the rest on the simulator."""

import asyncio
import json
import re
import shlex

from tests.simulation.escalation.rig import SETTLE_S

_PHYSICAL_STEPS = {
    "reseat the card|reseat or replace|seated|seating": "reseat",
    "off and on|host is off": "cold boot",
    "reboot": "reboot",
}


class ObedientOperator:
    """`steps` has what was done. `uses` is the list that the kernel model reports, and `stop_command` ends a use."""

    def __init__(self, rig, uses):
        self.steps, self.transcript = [], []
        self.suggested = []  # the physical steps in the last lines of its commands
        self._rig, self._uses = rig, uses

    async def run(self, *argv):
        code, out, err = await self._rig.stack.run_cli(*argv)
        self.transcript.append(
            f"$ holdfast {shlex.join(argv)}\n{err}{out if '--json' not in argv else ''}exit code {code}"
        )
        return code, out, err

    async def read_advice(self):
        """Return the lines of `doctor` about devices and links."""
        checks = map(json.loads, (await self.run("doctor", "--json"))[1].splitlines())
        printed = (check for check in checks if "part_of" not in check)
        advice = [check["says"] for check in printed if check["name"].startswith(("devices of", "link of"))]
        self.transcript += advice
        return advice

    async def obey(self, advice):
        """Perform the first step that a text names, and return it."""
        patterns = {"`([^`]+)`": None, **_PHYSICAL_STEPS}
        matches = [(match, step) for pattern, step in patterns.items() if (match := re.search(pattern, advice))]
        assert matches, "the advice names no step"
        match, step = min(matches, key=lambda pair: pair[0].start())
        step = step or match[1]
        assert step not in self.steps, "the remedy is repeated"
        self.steps.append(step)
        if "stop using it" in advice or "stop all GPU jobs" in advice:
            self._uses.clear()
        if step == "reseat":
            await self.replace_card(re.search(r"port (\S+)\)", advice)[1])
        elif step not in _PHYSICAL_STEPS.values():
            for command in step.split(" && "):
                await self._type(shlex.split(command))
        await asyncio.sleep(SETTLE_S)
        return step

    async def _type(self, argv):
        if argv[0] != "holdfast":
            self._uses.remove(next(use for use in self._uses if list(use.stop_command) == argv))
            return
        if argv[1] == "hold":  # no vendor's tool exists for the simulator
            argv.insert(2, "--dry-run")
        code, out, err = await self.run(*argv[1:])
        assert code in {0, 5, 7}, "the remedy was refused"
        assert not code or "next: " in out + err, "it has failed without a next step"
        last_line = (out + err).partition("next: ")[2].partition(";")[0]
        self.suggested += (step for pattern, step in _PHYSICAL_STEPS.items() if re.search(pattern, last_line))

    async def replace_card(self, port):
        if self._rig.find(port).children:
            self._rig.inject("remove", target=port)
            await asyncio.sleep(SETTLE_S)
        self._rig.find(port).port.link.limit_rate()  # the bad contact leaves with the card
        self._rig.inject("insert", target=port)

    async def find_slot_to_switch_off(self, port):
        """Return the port whose `power` file a refused `power off` names; None if Holdfast does that itself."""
        _, _, err = await self.run("power", "off", port, "--yes")
        if (match := re.search(r"/slots/(\d+)(?:-(\d+))?/power", err)) is None:
            return None
        functions = sorted(self._rig.host.machine.board.iter_functions(), key=lambda item: item.address)
        sharers = [item.address for item in functions if item.spec.slot and item.spec.slot.number == int(match[1])]
        return str(sharers[int(match[2] or 0)])

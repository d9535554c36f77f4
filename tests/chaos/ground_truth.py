"""The ground truth for each function. The simulator's process prints it, and the test reads those lines."""

import json
from datetime import UTC, datetime
from typing import Final

from holdfast.services.laboratory.simulation.invariants.results import list_successful_resets
from holdfast.shared.protocol.requests import DriverStep
from tests.patching import load, patch

_PREFIX: Final = "ground truth "
_RESET: Final = "reset"
_STARTING_STEPS: Final = {DriverStep.SLOT_RESET, DriverStep.RESET_DONE, DriverStep.BIND}


def print_ground_truth():
    """Make this process print each driver call, and each reset no later than the next write or call."""
    machine_class = load("services.machine.machine").Machine
    write, call_driver = machine_class.write, machine_class.call_driver
    counts = {}

    def report(function, what):
        print(_PREFIX + json.dumps([str(function), what, datetime.now(UTC).isoformat()]), flush=True)  # noqa: T201

    def report_resets(machine):
        for function in machine.board.iter_functions():
            count = function.config_space.reset_count
            if count != counts.get(function, 0) and function.spec.driver is not None:
                report(function.address, _RESET)
            counts[function] = count

    def write_and_report(machine, *arguments):
        write(machine, *arguments)
        report_resets(machine)

    async def report_and_call(machine, call):
        report_resets(machine)
        report(call.function, call.step)
        return await call_driver(machine, call)

    patch(machine_class, "write", write_and_report)
    patch(machine_class, "call_driver", report_and_call)


class GroundTruth:
    """The lines of `print_ground_truth`, and the rules of P13 that need them."""

    def __init__(self):
        self.lines = []

    def note_line(self, line):
        if line.startswith(_PREFIX):
            self.lines.append(json.loads(line.removeprefix(_PREFIX)))

    def list_violations(self, events):
        """Check a host that has settled, so that no device is failed."""
        resets = [(function, datetime.fromisoformat(at)) for function, what, at in self.lines if what == _RESET]
        violations = [
            f"P13: {lease} reports success, but {target} was not reset"
            for target, lease, start, end in list_successful_resets(events)
            if not any(function == str(target) and start <= at <= end for function, at in resets)
        ]
        last = {function: what for function, what, _ in self.lines if what == _RESET or what in _STARTING_STEPS}
        untold = (function for function, what in last.items() if what == _RESET)
        return violations + [f"P13: {function} was reset, but its driver was not told" for function in untold]

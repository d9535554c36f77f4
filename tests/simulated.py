"""Run tests in virtual time: the services of a stack run in the test's own event loop, and sleeping is free.

A module sets `pytestmark = simulated("module")` to get a simulated stack for each test. With FLEETS=processes in the
environment, the same tests run against real processes and share the stack of their module or session. SEED=1 selects
another order for simultaneous callbacks.
"""

import os
import random
from typing import Final, Literal

import pytest

from holdfast.services.laboratory.simulation.loop import SimulatedLoop
from holdfast.services.laboratory.simulation.simulate import fails_run, simulation_environment
from holdfast.services.laboratory.stack.simulated_stack import capture_command_output

Scope = Literal["function", "module", "session"]

SIMULATED: Final = "simulated"
ON_PROCESSES: Final = os.environ.get("FLEETS") == "processes"
_SEED: Final = int(os.environ.get("SEED", "0"))


def simulated(shared: Scope = "function") -> pytest.MarkDecorator:
    """Mark tests as simulated. `shared` is the scope of the stack if it runs as real processes."""
    return on_processes(shared) if ON_PROCESSES else pytest.mark.asyncio(loop_factories=[SIMULATED])


def on_processes(shared: Scope) -> pytest.MarkDecorator:
    """Mark tests that always use a stack of real processes, with the scope `shared`."""
    return pytest.mark.asyncio(loop_scope=shared)


def is_simulated(test: pytest.Item) -> bool:
    """Return whether a test is marked as simulated."""
    marker = test.get_closest_marker("asyncio")
    return marker is not None and SIMULATED in marker.kwargs.get("loop_factories", ())


class _CheckedLoop(SimulatedLoop):
    """A loop that fails its test if anything has crashed in it. A test that causes crashes calls `take_crashes`."""

    def close(self) -> None:
        crashes = self.take_crashes()
        super().close()
        assert not crashes, "\n".join(crashes)


class ExactLoop(_CheckedLoop):
    """An event loop whose clock advances only when idle, so that timeouts are exact to the microsecond."""

    def __init__(self) -> None:
        super().__init__(step_s=0.0)


class TestLoop(_CheckedLoop):
    """The event loop of one test. While it runs, wall clock, random IDs, logs and command output are simulated."""

    __test__ = False

    def __init__(self) -> None:
        super().__init__(_SEED)
        self._ids = random.Random(_SEED)  # noqa: S311 - to repeat a run

    def run_forever(self) -> None:
        with simulation_environment(self, self._ids, self._on_log_line), capture_command_output():
            super().run_forever()

    def _on_log_line(self, name: str, line: str) -> None:
        print(f"{name}: {line}")  # noqa: T201 - captured by pytest, which shows it when the test fails
        if fails_run(line):
            self.record_crash(self.current_node, f"{name}: {line}")

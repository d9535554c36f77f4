"""The scenario files, and helpers that run one as a test."""

from pathlib import Path
from typing import Final

import pytest
from _pytest.mark import ParameterSet

from holdfast.services.laboratory.scenario.loader import load_scenario
from holdfast.services.laboratory.scenario.run import run_scenario
from holdfast.services.laboratory.stack.experiment import ExperimentFactory, start_experiment
from holdfast.services.laboratory.stack.simulated_stack import run_simulated
from holdfast.shared.history.printing import format_event_verbose
from holdfast.shared.protocol.events import Event

HERE: Final = Path(__file__).parent
FILES: Final = tuple(sorted(HERE.glob("*.toml")))
# These also run on a real kernel (tests/guest/test_scenarios.py), so they use only injections that work on both.
HOST_FILES: Final = tuple(f"host/{file.name}" for file in sorted((HERE / "host").glob("*.toml")) if file.stem != "host")
STARTS_PROCESSES: Final = frozenset({"06-removal-deadlocks-with-reset", "switch-returns-after-hold"})
# Every other scenario runs in virtual time. All run on real processes in `make campaign`, and these always do:
# a recovery with a slow driver, one whose commands start processes, and one on a firmware-first host.
ALWAYS_ON_PROCESSES: Final = frozenset(
    {"02-late-presence-change-after-dpc", "06-removal-deadlocks-with-reset", "firmware-first"}
)


def simulated_params() -> list[ParameterSet]:
    """Return the names of the files that run in virtual time."""
    return [pytest.param(file.name, id=file.stem) for file in FILES if file.stem not in STARTS_PROCESSES]


def process_params() -> list[ParameterSet]:
    """Return the names of all files, with a mark on those that run only in a campaign."""
    campaign = (pytest.mark.campaign,)
    return [
        pytest.param(file.name, id=file.stem, marks=() if file.stem in ALWAYS_ON_PROCESSES else campaign)
        for file in FILES
    ]


async def assert_passes(name: str, factory: ExperimentFactory = start_experiment) -> None:
    """Assert that a scenario passes. Its events are printed, so that pytest shows them if it fails."""
    result = await run_scenario(load_scenario(HERE / name), start=factory, report=print, on_event=_print_event)
    assert result.passed, "\n".join((f"{name}: {result.title}", *result.failures))


def assert_passes_simulated(name: str, seed: int) -> None:
    """Assert that a scenario passes in virtual time."""
    run_simulated(lambda lab: assert_passes(name, lab), seed=seed)


def _print_event(event: Event) -> None:
    print(format_event_verbose(event))  # noqa: T201 - captured by pytest, which shows it when the test fails

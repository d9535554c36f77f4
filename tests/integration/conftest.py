"""Fixtures for running stacks: a private one for tests that kill a process, and shared ones for the rest."""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import pytest

from tests.integration.bench import LONG_TIMEOUTS, Bench, make_bench, stack_fixture  # noqa: F401 - re-exported for tests/side_by_side
from tests.integration.disk import disk  # noqa: F401 - a fixture
from tests.simulated import is_simulated

StartStack = Callable[..., Awaitable[Bench]]

TOPOLOGIES: Final = Path(__file__).parent / "topologies"


@pytest.fixture
async def start_stack(tmp_path: Path) -> AsyncIterator[StartStack]:
    """Start stacks from topology text: `await start_stack(text, environment={"HOLDFAST_ALLOWED_S": "1"})`."""
    async with contextlib.AsyncExitStack() as exit_stack:
        count = 0

        async def start_one(topology: str, **options: Any) -> Bench:
            nonlocal count
            count += 1
            directory = tmp_path / f"fleet-{count}"
            directory.mkdir()
            return await exit_stack.enter_async_context(make_bench(topology, directory, **options))

        yield start_one


# For tests that each use their own port of `bench.toml`. The timeouts are long, because tests delay drivers and links,
# and may be slow to inject the cause of a link down.
_BENCH_SETTINGS: Final = {"driver_s": 30, "link_s": 2, "vendor_id_s": 10, "removal_grace_s": 0.3, "button_s": 2}
# For fault injection on the ports of `attack.toml`: it reconciles often.
_ATTACKED_SETTINGS: Final = {"driver_s": 3, "reconcile_s": 2}


def _make_fixtures(name: str, **settings: object) -> tuple[Any, Any]:
    """Return two fixtures: a stack of processes that all tests share, and a simulated stack for each test."""
    text = (TOPOLOGIES / f"{name}.toml").read_text()
    # The errors that earlier tests have injected must not make a shared card unstable.
    shared = stack_fixture(text, scope="session", unstable_outages=10**6, unstable_correctable=10**6, **settings)
    return shared, stack_fixture(text, scope="function", **settings)


bench_of_processes, simulated_bench = _make_fixtures("bench", **_BENCH_SETTINGS)
switch_of_processes, simulated_switch = _make_fixtures("switch")
attacked_of_processes, simulated_attacked = _make_fixtures("attack", **_ATTACKED_SETTINGS)


@pytest.fixture
def bench(request: pytest.FixtureRequest) -> Bench:
    """A stack for tests that each use their own port of `bench.toml`."""
    return _select_stack(request, "bench")


@pytest.fixture
def switch(request: pytest.FixtureRequest) -> Bench:
    """A stack for tests of the slots below a switch."""
    return _select_stack(request, "switch")


@pytest.fixture
def attacked(request: pytest.FixtureRequest) -> Bench:
    """A stack for fault-injection tests."""
    return _select_stack(request, "attacked")


def _select_stack(request: pytest.FixtureRequest, name: str) -> Bench:
    fixture_name = f"simulated_{name}" if is_simulated(request.node) else f"{name}_of_processes"
    stack: Bench = request.getfixturevalue(fixture_name)
    return stack

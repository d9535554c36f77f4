"""Known failures of Linux do not occur with Holdfast."""

import pytest

from tests.scenarios.files import HOST_FILES, assert_passes, assert_passes_simulated, process_params, simulated_params


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.system) for seed in (1, 2))])
@pytest.mark.parametrize("name", simulated_params())
def test_scenario_passes_in_simulation(name: str, seed: int) -> None:
    assert_passes_simulated(name, seed)


@pytest.mark.parametrize("name", HOST_FILES)
def test_real_kernel_scenario_also_passes_in_simulation(name: str) -> None:
    assert_passes_simulated(name, seed=0)


@pytest.mark.parametrize("name", process_params())
@pytest.mark.system
async def test_scenario_passes_on_real_processes(name: str) -> None:
    await assert_passes(name)

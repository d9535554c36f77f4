"""The injection files that 0.8.0 accepted are still injected. Each has a table that depends on an earlier one."""

import pytest

from holdfast.shared.examples import RACES_DIRECTORY
from tests.integration.bench import simulated_stack_fixture
from tests.integration.cli import Cli
from tests.simulated import simulated
from tests.topologies import slot

pytestmark = simulated("module")

bench = simulated_stack_fixture(slot(1))
mixed_bench = simulated_stack_fixture((RACES_DIRECTORY.parent / "everything.toml").read_text())
RESEAT = ('what = "remove"\ntarget = "01:00.0"', 'what = "insert"\ntarget = "00:01.0"')


@pytest.fixture
def inject(tmp_path):
    async def run(bench, *tables):
        file = tmp_path / "faults.toml"
        file.write_text("".join(f"[[inject]]\n{table}\n" for table in tables))
        code, _, err = await Cli(bench).run("inject", "--file", str(file))
        assert (code, err.count("injected")) == (0, len(tables)), err

    return run


async def test_a_card_is_reseated_while_the_fabric_is_down(bench, inject):
    bench.kill("fabric")
    await inject(bench, *RESEAT)
    await bench.restart("fabric")


async def test_a_card_is_pulled_by_a_device_below_its_pci_bridge(mixed_bench, inject):
    await inject(mixed_bench, 'what = "remove"\ntarget = "02:00.0"', RESEAT[1])


async def test_a_swap_is_valid_only_after_an_earlier_one(bench, inject):
    swap = 'what = "swap"\ntarget = "00:01.0"\ncard = {{0 = {{{}}}}}'.format
    await inject(bench, swap("msi_x = 4"))  # MSI-X needs a BAR
    await inject(bench, swap("msi_x = 0"), swap("bars = []"))

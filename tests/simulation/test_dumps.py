"""An audit of a host's dump agrees with the host."""

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.health_rules.image import PROTECTED_MARK
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.fabric import Mode
from tests.simulated import simulated
from tests.simulation.holds.host import start_host
from tests.simulation.holds.shapes import Shape
from tests.topologies import card, port

pytestmark = simulated()
PORT = "0000:00:01.0"
SLOT = {"number": 1, "command_completed": True}
SHAPE = Shape(port(1, dpc=True, slot=SLOT) + card(1, "ice", **{"class": 0x020000}), PORT, "0000:01:00.0")


@pytest.mark.parametrize(("mode", "is_masked"), [(Mode.PROTECT, False), (Mode.GUARD, True)])
async def test_dump_distinguishes_a_protected_slot_from_a_masked_one(tmp_path, mode, is_masked):
    async with start_host(SHAPE, mode) as host:
        host.devices.modify_register(Address.parse(PORT), r.SLOT_CONTROL, r.MASKED_SLOT_ENABLES if is_masked else 0, 0)
        _, text, _ = await host.stack.run_cli("dump")
        (tmp_path / "dump").write_text(text)
        code, output = await host.run("audit", "--lspci", str(tmp_path / "dump"))
        assert (code == ExitCode.OK, "hotplug is masked" in output) == (not is_masked, is_masked), output


@pytest.mark.parametrize("link_enable", [0, r.SlotControl.LINK_STATE_CHANGED_ENABLE], ids=["INTx", "MSI"])
@pytest.mark.parametrize("source", ["holdfast dump", "lspci -k"])
async def test_protected_slot_is_not_half_masked_either(tmp_path, link_enable, source):
    async with start_host(SHAPE, Mode.PROTECT) as host:
        host.devices.modify_register(Address.parse(PORT), r.SLOT_CONTROL, r.MASKED_SLOT_ENABLES, link_enable)
        _, text, _ = await host.stack.run_cli("dump")
        if source == "lspci -k":
            text = text.replace(PROTECTED_MARK, "\n\tKernel driver in use: pcieport")
        (tmp_path / "dump").write_text(text)
        code, output = await host.run("audit", "--lspci", str(tmp_path / "dump"))
        assert (code, "masked" in output) == (ExitCode.OK, False), output

"""A card that reads all ones while its link is up can be leased, even if the fabric has never seen it respond."""

import pytest

from holdfast.services.fabric.linux.kernel import LinuxKernel
from holdfast.shared.linux import PciSysfs
from holdfast.shared.pcie import Identity
from holdfast.shared.protocol.requests import Injection

from .fake_hardware import OTHER, OTHER_CARD, FabricRig
from .kernel_host import KernelHost

IDENTITY = Identity(vendor=0x144D, device=0xA824, class_code=0x010802, revision=3, subsystem=0x0801_144D)


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_link_up", [True, False])
async def test_silent_card_is_in_the_topology_only_while_its_link_is_up(tmp_path, is_link_up):
    host = KernelHost()
    host.kernel.read_enumerated_identity = lambda _: IDENTITY
    if is_link_up:
        host.silence(OTHER_CARD)
    else:
        host.inject(Injection.LINK_DOWN, OTHER)
    rig = await FabricRig(tmp_path / "ledger", host).start()
    snapshot = rig.ledger.state.snapshot_of(OTHER_CARD)
    found = snapshot and (snapshot.function.identity, snapshot.function.parent, snapshot.registers)
    assert found == ((IDENTITY, OTHER, ()) if is_link_up else None)


def test_identity_is_read_from_the_attributes_that_the_kernel_has_cached(tmp_path):
    files = PciSysfs(tmp_path)
    kernel, directory = LinuxKernel(files, {}, frozenset), files.function_directory(OTHER_CARD)
    assert kernel.read_enumerated_identity(OTHER_CARD) is None
    directory.mkdir(parents=True)
    names = ("vendor", "device", "class", "revision", "subsystem_vendor", "subsystem_device")
    for name, value in zip(names, (0x144D, 0xA824, 0x010802, 3, 0x144D, 0x0801), strict=True):
        (directory / name).write_text(f"{value:#x}\n")
    assert kernel.read_enumerated_identity(OTHER_CARD) == IDENTITY
    (directory / "physfn").mkdir()
    assert kernel.read_enumerated_identity(OTHER_CARD) is None

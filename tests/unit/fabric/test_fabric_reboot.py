"""A hold that was open when a real host rebooted."""

from pathlib import Path

import pytest

from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Close, Open, Priority

from .fake_hardware import CARD, DOWN, FabricRig
from .kernel_host import KernelHost

pytestmark = pytest.mark.virtual_time


async def open_hold(rig: FabricRig, lease: str) -> Close:
    """Open a hold, and return the request that closes it."""
    opened = await rig.send(Open(id=lease, port=DOWN, priority=Priority.HOLD, cause="hold", holder="h"))
    return Close(token=opened.lease.token)


@pytest.mark.parametrize(("boot", "replaced"), [("first", [(DOWN, HandOverAction.REPLACE_POWERED)]), ("second", [])])
async def test_new_firmware_is_removed_only_if_kernel_knows_the_old_identity(
    tmp_path: Path, boot: str, replaced: list[object]
) -> None:
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    close = await open_hold(rig, "x-1")
    if boot != hardware.machine.boot_id:
        rig.hardware = hardware = KernelHost(boot_id=boot)
    hardware.set(CARD, reg.DEVICE_ID, 0x4242)
    await rig.restart()
    await rig.send(close)
    assert (hardware.removed, hardware.handed_over) == ([], replaced)
    assert DOWN in hardware.slots_with_pciehp()
    if not replaced:
        await rig.send(await open_hold(rig, "x-2"))
        assert hardware.handed_over == [], "the next hold knows the new identity"

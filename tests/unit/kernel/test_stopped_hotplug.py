"""Mode protect while the hotplug service restarts: a slot with an event does not wait for it."""

import asyncio
import signal

import pytest

from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import Inject, Injection
from tests.simulated import simulated

from .rig import OTHER_PORT, PORT, KernelRig, has_pciehp, wait_until

pytestmark = simulated()


@pytest.mark.parametrize(("number", "is_returned"), [(signal.SIGTERM, True), (signal.SIGKILL, False)])
async def test_only_the_slot_whose_link_drops_returns_to_pciehp_before_the_timeout(tmp_path, number, is_returned):
    rig = KernelRig(tmp_path, mode=Mode.PROTECT)
    rig.host.enable_kernel_model(Mode.PROTECT, protects_drives=True)
    await rig.start()
    hotplug = rig.host.launch_service("hotplug")
    await wait_until(lambda: not (has_pciehp(rig) or has_pciehp(rig, OTHER_PORT)))
    hotplug.send_signal(number)
    await hotplug.wait_exited()
    rig.host.inject(Inject(what=Injection.LINK_FLAP, target=PORT))
    await asyncio.sleep(4)
    assert (has_pciehp(rig), has_pciehp(rig, OTHER_PORT)) == (is_returned, False)
    rig.host.launch_service("hotplug")
    await wait_until(lambda: not has_pciehp(rig))
    asyncio.get_running_loop().begin_shutdown()

"""In mode protect, the services hotplug and kernel both receive a request for a slot's status."""

import asyncio

import pytest

from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import SlotReply, SlotReport, SlotRequest
from holdfast.shared.runtime.bus.memory._connection import _MemoryRequest
from tests.simulated import simulated

from .rig import OTHER_PORT, PORT, KernelRig, has_pciehp, wait_until

pytestmark = simulated()


@pytest.mark.parametrize("port", [PORT, OTHER_PORT], ids=["protected", "left with pciehp"])
async def test_one_service_replies_and_the_other_leaves_the_request_to_it(tmp_path, monkeypatch, port):
    left = []
    monkeypatch.setattr(_MemoryRequest, "leave_to_other_service", lambda request: left.append(request.subject))
    rig = KernelRig(tmp_path, mode=Mode.PROTECT, own=(str(PORT),))
    rig.host.enable_kernel_model(Mode.PROTECT, protects_drives=True)
    await rig.start()
    rig.host.launch_service("hotplug")
    await wait_until(lambda: not has_pciehp(rig))
    await asyncio.sleep(65)  # the rig sends no uevent for the unbind, so wait for the kernel service's rescan
    assert has_pciehp(rig, OTHER_PORT)
    report = await rig.send_request(f"{port.token}.slot.status", SlotRequest(), SlotReply)
    await asyncio.sleep(1)
    assert isinstance(report, SlotReport)
    assert len(left) == 1
    asyncio.get_running_loop().begin_shutdown()

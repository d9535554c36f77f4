"""The kernel service on a host in mode guard (`rig`), and in mode protect with hotplug (`protected`)."""

import asyncio

import msgspec
import pytest

from holdfast.services.laboratory.simulation.hardware import SimulatedHardware
from holdfast.shared.protocol.fabric import Mode

from .rig import OTHER_PORT, PORT, KernelRig, has_pciehp, wait_until
from .switch_rig import make_switch_rig


def pretend_mode_guard(monkeypatch):
    read_host_info = SimulatedHardware.read_host_info

    async def read_info_of_real_host(hardware):
        return msgspec.structs.replace(await read_host_info(hardware), mode=Mode.GUARD, owned_ports=())

    monkeypatch.setattr(SimulatedHardware, "read_host_info", read_info_of_real_host)


@pytest.fixture
async def stopped_rig(tmp_path, monkeypatch):
    """A host on which no service runs yet."""
    pretend_mode_guard(monkeypatch)
    yield KernelRig(tmp_path, mode=Mode.GUARD)
    asyncio.get_running_loop().begin_shutdown()


@pytest.fixture
async def switch_rig(tmp_path, monkeypatch):
    pretend_mode_guard(monkeypatch)
    rig = make_switch_rig(tmp_path)
    await rig.start()
    await asyncio.sleep(2)
    yield rig
    asyncio.get_running_loop().begin_shutdown()


@pytest.fixture
async def rig(stopped_rig):
    await stopped_rig.start()
    return stopped_rig


@pytest.fixture
async def protected(tmp_path):
    rig = KernelRig(tmp_path, mode=Mode.PROTECT)
    rig.host.enable_kernel_model(Mode.PROTECT, protects_drives=True)
    await rig.start()
    await rig.host.launch_service("hotplug").wait_ready()
    await wait_until(lambda: not (has_pciehp(rig) or has_pciehp(rig, OTHER_PORT)))
    rig.messages.send_service_uevent("unbind", PORT)
    await asyncio.sleep(1)
    rig.events.clear()
    yield rig
    asyncio.get_running_loop().begin_shutdown()

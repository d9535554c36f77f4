"""A process that keeps a driver from unbinding is named, whichever function of the card it uses."""

import asyncio

import pytest

from holdfast.services.kernel.drivers import SysfsDriverBinder
from holdfast.shared.client import read_host
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.requests import DriverCall, DriverReply, DriverResult, DriverStep, Vote
from tests.simulated import simulated

from .rig import CARD, OTHER_CARD, recover

pytestmark = simulated()
VF = Address.parse("01:00.1")


@pytest.fixture
def busy(monkeypatch):
    """The functions whose call has timed out, and that the kernel is still executing."""
    functions = []

    async def time_out(_self, call):
        functions.append(call.function)
        return DriverResult(vote=Vote.DISCONNECT)

    async def run_here(function, *arguments):  # virtual time does not wait for threads
        return function(*arguments)

    monkeypatch.setattr(SysfsDriverBinder, "handle_call", time_out)
    monkeypatch.setattr(SysfsDriverBinder, "busy_functions", property(lambda _: tuple(functions)))
    monkeypatch.setattr(asyncio, "to_thread", run_here)
    return functions


def open_node(rig, node):
    directory = rig.sysfs_dir(CARD).resolve().with_name(str(VF))
    directory.mkdir()
    rig.sysfs_dir(VF).symlink_to(directory)
    (directory / "iommu_group").symlink_to("../../iommu_groups/9")
    (rig.sysfs_dir(OTHER_CARD) / "iommu_group").symlink_to("../../iommu_groups/10")
    (rig.root / f"proc/driver/nvidia/gpus/{VF}").mkdir(parents=True)
    (rig.root / f"proc/driver/nvidia/gpus/{VF}/information").write_text("Device Minor: \t 3\n")
    (rig.root / "proc/312/fd").mkdir(parents=True)
    (rig.root / "proc/312/comm").write_text("qemu\n")
    (rig.root / "proc/312/fd/7").symlink_to(f"/dev/{node}")


async def unbind_and_read_problems(rig):
    call = DriverCall(function=CARD, step=DriverStep.UNBIND)
    await rig.bus.request(subjects.driver("lab", CARD), call, DriverReply, timeout_s=2.0)
    await asyncio.sleep(5)
    return (await read_host(rig.session)).assess().problems


@pytest.mark.parametrize(
    ("node", "is_named"),
    [("vfio/9", True), ("vfio/devices/vfio0 (deleted)", True), ("nvidia3", True), ("vfio/10", False)],
)
async def test_advice_for_a_failed_card_is_no_reset_while_its_unbind_is_blocked(rig, busy, node, is_named):
    await recover(rig)
    open_node(rig, node)
    (problem,) = await unbind_and_read_problems(rig)
    assert (problem.health, "qemu (312)" in problem.reason, "holdfast reset" in problem.reason) == (
        "failed",
        is_named,
        False,
    )
    busy.clear()
    (problem,) = (await read_host(rig.session)).assess().problems
    assert "holdfast reset" in problem.reason


@pytest.mark.usefixtures("busy")
@pytest.mark.parametrize(("vf_driver", "expected"), [(None, ["degraded"]), ("vfio-pci", [])])
async def test_slow_unbind_is_a_problem_only_if_a_process_blocks_it(rig, vf_driver, expected):
    open_node(rig, "vfio/9")
    if vf_driver:
        rig.bind(VF, vf_driver)
    assert [problem.health for problem in await unbind_and_read_problems(rig)] == expected

"""The health of a host whose kernel has the slots and the drivers, as the commands read it through NATS."""

# ruff: noqa: F811 - the fixture `rig` is imported

import asyncio
import signal
from types import SimpleNamespace

import msgspec
import pytest

from holdfast.services.kernel.drivers import SysfsDriverBinder
from holdfast.services.kernel.events import KernelEvent, KernelEventType
from holdfast.shared.client import Session, _hosts, read_device_problems, read_host, summarize_host
from holdfast.shared.failures import Failure
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.fabric import LeaseList, Quarantine
from holdfast.shared.target import BusTarget
from tests.simulated import simulated

from .test_kernel_host import CARD, PORT, _fabric_reports_a_real_host, rig  # noqa: F401 - fixtures

pytestmark = simulated()


def open_session(host):
    return Session(host.bus, BusTarget("memory", "lab"))


async def list_problems(host):
    findings = (await read_host(open_session(host))).evaluation.findings
    return [(finding.function, finding.check) for finding in findings if finding.severity != "note"]


async def emit(host, *kinds, address=CARD):
    for kind in kinds:
        host.emit_event(KernelEvent(kind=kind, address=address))
        await asyncio.sleep(0.5)


async def fail_recovery(host):
    await emit(host, KernelEventType.RECOVERY_BEGUN)
    await emit(host, KernelEventType.RECOVERY_FAILED, address=PORT)


async def stop_kernel_service(host):
    host.process.send_signal(signal.SIGTERM)
    await host.process.wait_exited()


def bind_anew(host):
    """Replace the `driver` link with one that has another inode, as in sysfs."""
    (host.sysfs_dir(CARD) / "new").symlink_to("../../drivers/nvme")
    (host.sysfs_dir(CARD) / "new").replace(host.sysfs_dir(CARD) / "driver")


@pytest.mark.parametrize("is_observed", [True, False])
async def test_failure_that_a_new_probe_has_ended_does_not_return_with_the_next_unbind(rig, is_observed):
    await fail_recovery(rig)
    assert await list_problems(rig) == [(str(CARD), "driver_failed")]
    if is_observed:
        bind_anew(rig)
        await emit(rig, KernelEventType.DRIVER_UNBOUND, KernelEventType.DEVICES_CHANGED)
    else:
        await stop_kernel_service(rig)
        bind_anew(rig)
        await rig.start_kernel_service()
    (rig.sysfs_dir(CARD) / "driver").unlink()
    await emit(rig, KernelEventType.DRIVER_UNBOUND)
    assert await list_problems(rig) == []


async def test_unbinding_a_failed_driver_does_not_end_its_failure(rig):
    await fail_recovery(rig)
    (rig.sysfs_dir(CARD) / "driver").unlink()
    await emit(rig, KernelEventType.DRIVER_UNBOUND, KernelEventType.DEVICES_CHANGED)
    assert await list_problems(rig) == [(str(CARD), "driver_failed")]


async def test_record_of_a_vmd_device_from_mode_observe_is_no_problem(rig):
    vmd_drive = Address.parse("10000:e1:00.0")
    card = (await open_session(rig).devices())[CARD]
    record = msgspec.structs.replace(card, function=vmd_drive, port=Address.parse("10000:e0:06.0"))
    await stop_kernel_service(rig)
    rig.sysfs_dir(vmd_drive).mkdir()
    await rig.bus.put(subjects.device_key("lab", vmd_drive), record, revision=0)
    await rig.start_kernel_service()
    assert await list_problems(rig) == []


async def test_recorded_failure_is_reported_while_the_drivers_cannot_be_queried(rig):
    await fail_recovery(rig)
    await stop_kernel_service(rig)  # an earlier release does not answer either
    assert await list_problems(rig) == [(str(CARD), "driver_failed")]


# --- What `check` learns from the services ---


async def test_drivers_that_cannot_be_queried_are_not_taken_for_working_ones(rig):
    await stop_kernel_service(rig)
    with pytest.raises(Failure):
        await read_device_problems(open_session(rig))


async def test_driver_that_was_left_unbound_is_a_problem_once_no_lease_accounts_for_it(rig, monkeypatch):
    monkeypatch.setattr(SysfsDriverBinder, "stopped_functions", (CARD,))
    (rig.sysfs_dir(CARD) / "driver").unlink()
    problems = await read_device_problems(open_session(rig))
    assert [(item.function, item.check) for item in problems] == [(str(CARD), "driver_stopped")]
    await emit(rig, KernelEventType.CONTAINED, address=PORT)
    assert await read_device_problems(open_session(rig)) == ()


# --- What a hub learns ---


async def test_summary_has_a_quarantine_and_a_lost_card(rig, monkeypatch):
    session = open_session(rig)
    card, boot_id = (await session.devices())[CARD], (await session.topology()).boot_id

    async def read_devices():
        return {CARD: msgspec.structs.replace(card, present=False, outage_boot_id=boot_id)}

    async def read_leases():
        return LeaseList(leases=(), quarantines=(Quarantine(port=PORT, why="storm", lease="r-1"),))

    async def no_services(_session):
        return SimpleNamespace(assessments=(), services=(SimpleNamespace(service="fabric", alive=True, version="0"),))

    monkeypatch.setattr(_hosts, "report_services", no_services)
    assert (await summarize_host(session)).problems == ()
    session.devices, session.leases = read_devices, read_leases
    first, second = (await summarize_host(session)).problems
    assert (first.health, first.reason) == ("failed", "quarantined (storm)")
    assert (second.health, "disappeared" in second.reason) == ("degraded", True)

"""The kernel service publishes the kernel's events on NATS, and mirrors its devices and slots."""

import asyncio
import signal

import msgspec
import pytest

from holdfast.shared.pcie import parse_function
from holdfast.shared.pcie.registers import LINK_CONTROL, LinkControl
from holdfast.shared.protocol import Refused, subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Priority, Role, Verdict, hash_client_key
from holdfast.shared.protocol.records import Device
from holdfast.shared.protocol.requests import (
    Accepted,
    AcceptReply,
    Cause,
    Hold,
    Inject,
    Injection,
    SlotReply,
    SlotReport,
    SlotReports,
    SlotRequest,
    SlotState,
    SlotStatusReply,
)
from tests.simulated import simulated

from .rig import CARD, CONTAINED, FAILED, FATAL, PORT, RECOVERED, KernelRig

pytestmark = simulated()
LINK_TRACE = f"irq/51-pciehp-88 [001] ..... 381.5: pcie_link_event: {PORT} type:4, reason:4, cur_bus_speed:20"
HOLD = Hold(port=PORT, client=hash_client_key("key"), overrides=("hotplug",))  # no pciehp is bound here


async def test_registry_mirrors_the_kernels_devices_and_drivers(rig: KernelRig) -> None:
    entry = await rig.bus.get(subjects.device_key("lab", CARD))
    device = None if entry is None else entry.decode_as(Device)
    assert device is not None
    assert (device.port, device.present, device.driver, device.generation) == (PORT, True, "nvme", 1)
    rig.remove()
    await asyncio.sleep(0.1)
    assert [event.data["function"] for event in rig.events_of(EventType.DEVICE_REMOVED)] == [str(CARD)]


@pytest.mark.parametrize(
    ("before", "is_lost"),
    [
        ((), False),
        ((CONTAINED,), True),
        ((CONTAINED, FAILED), True),
        ((CONTAINED, RECOVERED), False),
    ],
    ids=["no error", "during a recovery", "after a failed recovery", "after a successful recovery"],
)
async def test_removed_device_keeps_the_boot_of_an_unfinished_outage(rig, before, is_lost):
    for line in before:
        rig.log(line)
        await asyncio.sleep(0.1)
    rig.remove()
    await asyncio.sleep(0.1)
    device = (await rig.bus.get(subjects.device_key("lab", CARD))).decode_as(Device)
    assert (device.present, device.outage_boot_id is not msgspec.UNSET) == (False, is_lost)


async def test_service_exits_cleanly_on_sigterm(rig: KernelRig) -> None:
    rig.process.send_signal(signal.SIGTERM)
    assert await rig.process.wait_exited() == 0
    assert rig.loop.take_crashes() == []


async def test_driver_rebind_is_a_new_generation_of_the_same_device(rig: KernelRig) -> None:
    rig.messages.send_uevent("unbind", CARD)
    await asyncio.sleep(0.1)
    assert rig.events_of(EventType.DEVICE_REBOUND) == []
    rig.messages.send_uevent("bind", CARD)
    await asyncio.sleep(0.1)
    ((event),) = rig.events_of(EventType.DEVICE_REBOUND)
    assert (event.data["generation"], event.data["driver"]) == (2, "nvme")


async def test_device_removed_and_added_before_its_events_arrive_is_new(rig: KernelRig) -> None:
    """As after a containment on a busy host: sysfs already shows the new device when the old one's removal arrives."""
    for action in ("unbind", "remove", "add"):
        rig.messages.send_uevent(action, CARD)
    await asyncio.sleep(0.5)
    assert rig.events_of(EventType.DEVICE_REBOUND) == []
    (added,) = (event for event in rig.events_of(EventType.DEVICE_ADDED) if event.data["generation"] == 2)
    assert added.data["driver"] == "nvme"


async def test_slot_status_follows_registers_and_power_requests_are_refused(rig: KernelRig) -> None:
    report = await rig.send_request(f"{PORT.token}.slot.status", SlotRequest(), SlotReply)
    assert report == SlotReport(port=PORT, slot_number=1, state=SlotState.ON, devices=(CARD,))
    all_slots = await rig.send_request("all.slot.status", SlotRequest(), SlotStatusReply)
    assert isinstance(all_slots, SlotReports)
    assert all_slots.slots[0] == report
    assert [slot_report.slot_number for slot_report in all_slots.slots] == [1, 2]
    refused = await rig.send_request(f"{PORT.token}.slot.power_off", SlotRequest(), SlotReply)
    assert isinstance(refused, Refused)
    assert "no hotplug driver" in refused.message  # the tree has no entry in `slots`, so no file may be advised
    assert "/power" not in refused.message


async def test_p6_kernel_recovery_holds_a_lease_that_blocks_ours(rig: KernelRig) -> None:
    rig.log(FATAL, function=CARD)
    await asyncio.sleep(20.0)
    (lease,) = (await rig.fabric.list_leases()).leases
    assert (lease.port, lease.role, lease.holder, lease.priority) == (PORT, Role.KERNEL, "kernel", Priority.RECOVERY)
    refused = await rig.send_request("hold", HOLD, AcceptReply)
    assert isinstance(refused, Refused)
    assert "kernel" in refused.message
    rig.log(RECOVERED)
    await asyncio.sleep(0.5)
    assert (await rig.fabric.list_leases()).leases == ()
    (closed,) = rig.events_of(EventType.RECOVERY_CLOSED)
    assert (closed.service, closed.lease, closed.cause) == ("kernel", lease.id, "aer_fatal")
    assert closed.data["verdicts"] == {str(CARD): Verdict.KEPT}


async def test_p10_kernel_recovery_under_our_lease_is_reported_as_inside_it(rig: KernelRig) -> None:
    accepted = await rig.send_request("hold", HOLD, AcceptReply)
    assert isinstance(accepted, Accepted)
    rig.log(CONTAINED)
    await asyncio.sleep(0.5)
    (started,) = (event for event in rig.events_of(EventType.RECOVERY_STARTED) if event.service == "kernel")
    assert started.data["inside"] == accepted.lease
    assert [event.service for event in rig.events_of(EventType.CONTAINMENT_ENTERED)] == ["kernel"]


async def test_p10_kernel_reset_under_our_lease_is_reported_as_inside_it(rig: KernelRig) -> None:
    accepted = await rig.send_request("hold", HOLD, AcceptReply)
    assert isinstance(accepted, Accepted)
    rig.log("resetting", "reset done", function=CARD)
    await asyncio.sleep(0.5)
    started, ended = (event for event in rig.events if event.service == "kernel" and event.cause == Cause.USER_RESET)
    assert (started.what, started.data["functions"], started.data["inside"]) == (
        EventType.RECOVERY_STARTED,
        [str(CARD)],
        accepted.lease,
    )
    assert (ended.what, ended.data["verdicts"]) == (EventType.RECOVERY_CLOSED, {str(CARD): Verdict.KEPT})


async def test_error_flood_is_published_once_a_second_and_fully_counted(rig: KernelRig) -> None:
    for _ in range(1000):
        rig.messages.trace_error(CARD, "Corrected", "Receiver Error")
    await asyncio.sleep(3.0)
    events = rig.events_of(EventType.ERROR_CORRECTABLE)
    assert [event.data["counts"]["RxErr"] for event in events] == [1, 1000]
    assert events[1].data["held_back"] == 998


async def test_driver_log_message_becomes_a_finding(rig: KernelRig) -> None:
    rig.messages.printk(f"NVRM: Xid (PCI:{str(CARD)[:-2]}): 79, pid=1, name=x, GPU has fallen off the bus.")
    await asyncio.sleep(1.5)
    (event,) = rig.events_of(EventType.FINDING_MADE)
    assert (event.port, event.data["kind"]) == (CARD, "gpu_fell_off_the_bus")


async def test_p2_lease_left_by_a_killed_service_is_closed_after_restart(rig: KernelRig) -> None:
    rig.log(CONTAINED)
    await asyncio.sleep(0.5)
    (lease,) = (await rig.fabric.list_leases()).leases
    rig.process.send_signal(signal.SIGKILL)
    rig.log(RECOVERED)
    await rig.start_kernel_service()
    await asyncio.sleep(1)
    assert (await rig.fabric.list_leases()).leases == ()
    assert lease.id in {retired.lease.id for retired in (await rig.fabric.list_leases()).retired}


async def test_errors_are_published_while_the_fabric_is_down(stopped_rig: KernelRig) -> None:
    rig = stopped_rig
    await rig.watch_events()
    process = rig.spawn_kernel_service()
    await asyncio.sleep(10.0)
    rig.messages.trace_error(CARD, "Corrected", "Receiver Error")
    await asyncio.sleep(10.0)
    assert len(rig.events_of(EventType.ERROR_CORRECTABLE)) == 1
    assert not process.is_ready
    await rig.host.launch_service("fabric").wait_ready()
    await process.wait_ready()
    assert {event.data["at_startup"] for event in rig.events_of(EventType.DEVICE_ADDED)} == {True}


def degrade_link(rig: KernelRig, speed: int | None = 1) -> None:
    """Retrain the link of the first port, limited to this speed."""
    machine = rig.host.machine
    machine.inject(Inject(what=Injection.DEGRADED_LINK, target=PORT, speed=speed))
    port = parse_function(PORT, machine.read(PORT, 0, 4096), None)
    assert port is not None
    machine.write(PORT, port.register_offset(LINK_CONTROL), int(LinkControl.RETRAIN_LINK).to_bytes(2, "little"))


async def test_degraded_link_is_reported_once_after_two_checks(rig: KernelRig) -> None:
    await asyncio.sleep(1.0)
    degrade_link(rig)
    rig.messages.trace.append(LINK_TRACE)
    await asyncio.sleep(12.0)
    assert rig.events_of(EventType.FINDING_MADE) == []
    await asyncio.sleep(200.0)
    (event,) = rig.events_of(EventType.FINDING_MADE)
    assert (event.port, event.data["kind"], event.data["devices"]) == (CARD, "link_lost_rate", [str(CARD)])


async def test_recovered_link_or_suspended_device_is_not_reported(rig: KernelRig) -> None:
    await asyncio.sleep(1.0)
    degrade_link(rig)
    rig.messages.trace.append(LINK_TRACE)
    await asyncio.sleep(12.0)
    degrade_link(rig, speed=None)
    await asyncio.sleep(60.0)
    (rig.sysfs_dir(CARD) / "power").mkdir()
    (rig.sysfs_dir(CARD) / "power/runtime_status").write_text("suspended\n")
    degrade_link(rig)
    await asyncio.sleep(200.0)
    assert rig.events_of(EventType.FINDING_MADE) == []


async def test_events_behind_intel_vmd_are_ignored_if_the_fabric_does_not_read_that_domain(rig: KernelRig) -> None:
    for port in ("10000:e0:06.0", PORT):
        rig.log(CONTAINED, function=port)
    await asyncio.sleep(0.5)
    assert [event.port for event in rig.events_of(EventType.CONTAINMENT_ENTERED)] == [PORT]

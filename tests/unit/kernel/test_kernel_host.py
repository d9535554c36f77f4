"""The kernel service with a real fabric and coordinator, in virtual time: kernel events are published on NATS."""

import asyncio
import random
import signal
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest

from holdfast.services.kernel.__main__ import serve_kernel
from holdfast.services.kernel.events import KernelEvent, KernelEventType, parse_log_line
from holdfast.services.kernel.linux_host import LinuxHost
from holdfast.services.laboratory.simulation.hardware import SimulatedHardware
from holdfast.services.laboratory.simulation.host import SimulatedHost
from holdfast.services.laboratory.simulation.loop import SimulatedLoop
from holdfast.services.laboratory.simulation.process import SimulatedProcess
from holdfast.shared.linux import PciSysfs
from holdfast.shared.pcie import Address, parse_function
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.pcie.registers import LINK_CONTROL, LinkControl
from holdfast.shared.protocol import Refused, subjects
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.fabric import Mode, Priority, Role, hash_client_key
from holdfast.shared.protocol.records import Device, Verdict
from holdfast.shared.protocol.requests import (
    Accepted,
    AcceptReply,
    Cause,
    DriverStatesReply,
    Hold,
    Inject,
    Injection,
    ListDrivers,
    SlotReply,
    SlotReport,
    SlotReports,
    SlotRequest,
    SlotState,
    SlotStatusReply,
)
from holdfast.shared.runtime import MemoryBus, MemoryServer, Settings
from holdfast.shared.runtime.ports import FabricReader
from tests.simulated import simulated
from tests.topologies import slot

pytestmark = simulated()
PORT, CARD = Address.parse("00:01.0"), Address.parse("01:00.0")
HOLD = Hold(port=PORT, client=hash_client_key("key"), overrides=("hotplug",))  # no pciehp is bound here


class KernelRig:
    """A host without the hotplug, aer and dpc services. The test plays the kernel, which does their work."""

    def __init__(self, root: Path, **settings_fields: Any) -> None:
        self.root = root
        loop = cast("SimulatedLoop", asyncio.get_running_loop())
        self.server = MemoryServer()
        settings = Settings(hosts=("lab",), run_dir=root / "run", **settings_fields)
        self.host = SimulatedHost(loop, slot(1) + slot(2), self.server, settings, random.Random(0))  # noqa: S311
        self.bus = MemoryBus(self.server, {"instance": "test", "hosts": "lab"})
        self.fabric = FabricReader(self.bus, "lab")
        self.events: list[Event] = []
        self.emit_event: Callable[[KernelEvent], object] = print
        self.write_log: Callable[[str], object] = print  # writes a line to the kernel log
        for function in (PORT, CARD, Address.parse("00:02.0"), Address.parse("02:00.0")):
            self.sysfs_dir(function).mkdir(parents=True)
        (self.sysfs_dir(CARD) / "driver").symlink_to("../../drivers/nvme")
        kernel = LinuxHost(settings, PciSysfs(root))
        kernel.listen = self._capture_listeners
        runner = partial(serve_kernel, kernel=kernel)
        self.spawn_kernel_service = partial(SimulatedProcess, loop, self.server, "kernel", settings, runner)

    def sysfs_dir(self, function: Address) -> Path:
        return self.root / f"sys/bus/pci/devices/{function}"

    async def _capture_listeners(
        self, on_event: Callable[[KernelEvent], object], on_log_line: Callable[[str], object]
    ) -> None:
        self.emit_event, self.write_log = on_event, on_log_line

    async def start(self) -> None:
        for event_type in EventType:
            await self.bus.watch_events(subjects.event("lab", "*", event_type), self.events.append)
        for service in ("fabric", "coordinator"):
            await self.host.launch_service(service).wait_ready()
        await self.start_kernel_service()

    async def start_kernel_service(self) -> None:
        """Start the kernel service."""
        self.process = self.spawn_kernel_service()
        await self.process.wait_ready()

    def events_of(self, event_type: EventType) -> list[Event]:
        return [event for event in self.events if event.what is event_type]

    async def send_request(self, subject_suffix: str, message: Any, reply: Any) -> Any:
        return await self.bus.request(f"pcie.lab.{subject_suffix}", message, reply, timeout_s=2.0)


@pytest.fixture(autouse=True)
def _fabric_reports_a_real_host(monkeypatch):
    read_host_info = SimulatedHardware.read_host_info

    async def read_info_of_real_host(hardware):
        return msgspec.structs.replace(await read_host_info(hardware), mode=Mode.GUARD, owned_ports=())

    monkeypatch.setattr(SimulatedHardware, "read_host_info", read_info_of_real_host)


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[KernelRig]:
    rig = KernelRig(tmp_path)
    await rig.start()
    yield rig
    cast("SimulatedLoop", asyncio.get_running_loop()).begin_shutdown()


async def test_registry_mirrors_the_kernels_devices_and_drivers(rig: KernelRig) -> None:
    entry = await rig.bus.get(subjects.device_key("lab", CARD))
    device = None if entry is None else entry.decode_as(Device)
    assert device is not None
    assert (device.port, device.present, device.driver, device.generation) == (PORT, True, "nvme", 1)
    (rig.sysfs_dir(CARD) / "driver").unlink()
    rig.sysfs_dir(CARD).rmdir()
    rig.emit_event(KernelEvent(kind=KernelEventType.DEVICE_REMOVED, address=CARD))
    await asyncio.sleep(0.1)
    assert [event.data["function"] for event in rig.events_of(EventType.DEVICE_REMOVED)] == [str(CARD)]


@pytest.mark.parametrize(
    ("before", "is_lost"),
    [
        ((), False),
        ((KernelEventType.RECOVERY_BEGUN,), True),
        ((KernelEventType.RECOVERY_BEGUN, KernelEventType.RECOVERY_FAILED), True),
        ((KernelEventType.RECOVERY_BEGUN, KernelEventType.RECOVERED), False),
    ],
    ids=["no error", "during a recovery", "after a failed recovery", "after a successful recovery"],
)
async def test_removed_device_keeps_the_boot_of_an_unfinished_outage(rig, before, is_lost):
    for kind in before:
        rig.emit_event(KernelEvent(kind=kind, address=CARD))
        await asyncio.sleep(0.1)
    (rig.sysfs_dir(CARD) / "driver").unlink()
    rig.sysfs_dir(CARD).rmdir()
    rig.emit_event(KernelEvent(kind=KernelEventType.DEVICE_REMOVED, address=CARD))
    await asyncio.sleep(0.1)
    device = (await rig.bus.get(subjects.device_key("lab", CARD))).decode_as(Device)
    assert (device.present, device.outage_boot_id is not msgspec.UNSET) == (False, is_lost)


async def test_service_exits_cleanly_on_sigterm(rig: KernelRig) -> None:
    rig.process.send_signal(signal.SIGTERM)
    assert await rig.process.wait_exited() == 0
    assert cast("SimulatedLoop", asyncio.get_running_loop()).crashes == []


async def test_driver_rebind_is_a_new_generation_of_the_same_device(rig: KernelRig) -> None:
    rig.emit_event(KernelEvent(kind=KernelEventType.DRIVER_UNBOUND, address=CARD))
    await asyncio.sleep(0.1)
    assert rig.events_of(EventType.DEVICE_REBOUND) == []
    rig.emit_event(KernelEvent(kind=KernelEventType.DEVICES_CHANGED, address=CARD))
    await asyncio.sleep(0.1)
    ((event),) = rig.events_of(EventType.DEVICE_REBOUND)
    assert (event.data["generation"], event.data["driver"]) == (2, "nvme")


async def test_device_removed_and_added_before_its_events_arrive_is_new(rig: KernelRig) -> None:
    """As after a containment on a busy host: sysfs already shows the new device when the old one's removal arrives."""
    for kind in (KernelEventType.DRIVER_UNBOUND, KernelEventType.DEVICE_REMOVED, KernelEventType.DEVICES_CHANGED):
        rig.emit_event(KernelEvent(kind=kind, address=CARD))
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
    assert "echo 0 > /sys/bus/pci/slots/1/power" in refused.message


async def test_p6_kernel_recovery_holds_a_lease_that_blocks_ours(rig: KernelRig) -> None:
    rig.emit_event(
        KernelEvent(
            kind=KernelEventType.ERROR_TRACED,
            address=CARD,
            status_register=0x10,
            severity=Severity.FATAL,
            text="severity=Fatal",
        )
    )
    rig.emit_event(KernelEvent(kind=KernelEventType.RECOVERY_BEGUN, address=CARD))
    await asyncio.sleep(20.0)
    (lease,) = (await rig.fabric.list_leases()).leases
    assert (lease.port, lease.role, lease.holder, lease.priority) == (PORT, Role.KERNEL, "kernel", Priority.RECOVERY)
    refused = await rig.send_request("hold", HOLD, AcceptReply)
    assert isinstance(refused, Refused)
    assert "kernel" in refused.message
    rig.emit_event(KernelEvent(kind=KernelEventType.RECOVERED, address=CARD))
    await asyncio.sleep(0.5)
    assert (await rig.fabric.list_leases()).leases == ()
    (closed,) = rig.events_of(EventType.RECOVERY_CLOSED)
    assert (closed.service, closed.lease, closed.cause) == ("kernel", lease.id, "aer_fatal")
    assert closed.data["verdicts"] == {str(CARD): Verdict.KEPT}


async def test_p10_kernel_recovery_under_our_lease_is_reported_as_inside_it(rig: KernelRig) -> None:
    accepted = await rig.send_request("hold", HOLD, AcceptReply)
    assert isinstance(accepted, Accepted)
    rig.emit_event(
        KernelEvent(kind=KernelEventType.CONTAINED, address=PORT, status_register=0x1F01, text="DPC: containment event")
    )
    await asyncio.sleep(0.5)
    (started,) = (event for event in rig.events_of(EventType.RECOVERY_STARTED) if event.service == "kernel")
    assert started.data["inside"] == accepted.lease
    assert [event.service for event in rig.events_of(EventType.CONTAINMENT_ENTERED)] == ["kernel"]


async def test_p10_kernel_reset_under_our_lease_is_reported_as_inside_it(rig: KernelRig) -> None:
    accepted = await rig.send_request("hold", HOLD, AcceptReply)
    assert isinstance(accepted, Accepted)
    for text in ("resetting", "reset done"):
        kernel_event = parse_log_line(f"vfio-pci {CARD}: {text}")
        assert kernel_event is not None
        rig.emit_event(kernel_event)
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
        rig.emit_event(
            KernelEvent(
                kind=KernelEventType.ERROR_TRACED,
                address=CARD,
                status_register=0x1,
                severity=Severity.CORRECTABLE,
                text="RxErr",
            )
        )
    await asyncio.sleep(3.0)
    events = rig.events_of(EventType.ERROR_CORRECTABLE)
    assert [event.data["counts"]["RxErr"] for event in events] == [1, 1000]
    assert events[1].data["held_back"] == 998


async def test_driver_log_message_becomes_a_finding(rig: KernelRig) -> None:
    rig.write_log(f"NVRM: Xid (PCI:{str(CARD)[:-2]}): 79, pid=1, name=x, GPU has fallen off the bus.")
    await asyncio.sleep(1.5)
    (event,) = rig.events_of(EventType.FINDING_MADE)
    assert (event.port, event.data["kind"]) == (CARD, "gpu_fell_off_the_bus")


async def test_p2_lease_left_by_a_killed_service_is_closed_after_restart(rig: KernelRig) -> None:
    rig.emit_event(KernelEvent(kind=KernelEventType.RECOVERY_BEGUN, address=CARD))
    await asyncio.sleep(0.5)
    (lease,) = (await rig.fabric.list_leases()).leases
    rig.process.send_signal(signal.SIGKILL)
    await rig.start_kernel_service()
    assert (await rig.fabric.list_leases()).leases == ()
    assert lease.id in {retired.lease.id for retired in (await rig.fabric.list_leases()).retired}


async def test_errors_are_published_while_the_fabric_is_down(tmp_path: Path) -> None:
    rig = KernelRig(tmp_path)
    for event_type in EventType:
        await rig.bus.watch_events(subjects.event("lab", "*", event_type), rig.events.append)
    process = rig.spawn_kernel_service()
    await asyncio.sleep(10.0)
    rig.emit_event(
        KernelEvent(
            kind=KernelEventType.ERROR_TRACED,
            address=CARD,
            status_register=0x1,
            severity=Severity.CORRECTABLE,
            text="RxErr",
        )
    )
    await asyncio.sleep(10.0)
    assert len(rig.events_of(EventType.ERROR_CORRECTABLE)) == 1
    assert not process.is_ready
    await rig.host.launch_service("fabric").wait_ready()
    await process.wait_ready()
    assert {event.data["why"] for event in rig.events_of(EventType.DEVICE_ADDED)} == {"found at start"}
    cast("SimulatedLoop", asyncio.get_running_loop()).begin_shutdown()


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
    rig.emit_event(KernelEvent(kind=KernelEventType.LINK_CHANGED, address=PORT))
    await asyncio.sleep(12.0)
    assert rig.events_of(EventType.FINDING_MADE) == []
    await asyncio.sleep(200.0)
    (event,) = rig.events_of(EventType.FINDING_MADE)
    assert (event.port, event.data["kind"], event.data["devices"]) == (CARD, "link_lost_rate", [str(CARD)])


async def test_recovered_link_or_suspended_device_is_not_reported(rig: KernelRig) -> None:
    await asyncio.sleep(1.0)
    degrade_link(rig)
    rig.emit_event(KernelEvent(kind=KernelEventType.LINK_CHANGED, address=PORT))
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
        rig.emit_event(parse_log_line(f"pcieport {port}: DPC: containment event, status:0x1f01 source:0x0000"))
    await asyncio.sleep(0.5)
    assert [event.port for event in rig.events_of(EventType.CONTAINMENT_ENTERED)] == [PORT]


async def test_failed_recovery_outlasts_the_service_until_the_driver_is_bound_again(rig):
    async def failed():
        return (await rig.send_request("drivers", ListDrivers(), DriverStatesReply)).failed

    for line in ("DPC: containment event, status:0x1f01 source:0x0000", "AER: device recovery failed"):
        rig.emit_event(parse_log_line(f"pcieport {PORT}: {line}"))
        await asyncio.sleep(0.1)
    assert await failed() == (CARD,), "although its driver caused no uevent"
    await rig.process.stop(10)
    await rig.start_kernel_service()
    assert await failed() == (CARD,)

    await rig.process.stop(10)
    link = rig.sysfs_dir(CARD) / "driver"
    link.rename(rig.root / "old")  # kept, so that its inode is not reused
    link.symlink_to("../../drivers/nvme")
    await rig.start_kernel_service()
    assert await failed() == ()


async def test_failure_that_is_handled_late_is_not_charged_to_a_new_driver(rig):
    for line in ("DPC: containment event, status:0x1f01 source:0x0000", "AER: device recovery failed"):
        rig.emit_event(parse_log_line(f"pcieport {PORT}: {line}"))
    link = rig.sysfs_dir(CARD) / "driver"
    link.rename(rig.root / "old")
    link.symlink_to("../../drivers/nvme")
    await asyncio.sleep(1)
    assert len(rig.events_of(EventType.RECOVERY_CLOSED)) == 1
    assert (await rig.send_request("drivers", ListDrivers(), DriverStatesReply)).failed == ()

"""The kernel service with a real fabric and coordinator, in virtual time. The test plays the kernel."""

import asyncio
import errno
import random
import shutil
import signal
from functools import partial

from holdfast.services.kernel.__main__ import serve_kernel
from holdfast.services.kernel.linux_host import LinuxHost
from holdfast.services.laboratory.simulation.host import SimulatedHost
from holdfast.services.laboratory.simulation.kernel.messages import BufferReader, KernelMessages
from holdfast.services.laboratory.simulation.process import SimulatedProcess
from holdfast.shared.client import Session, read_host
from holdfast.shared.linux import PciSysfs
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.requests import DriverStatesReply, ListDrivers
from holdfast.shared.runtime import MemoryBus, MemoryServer, Settings
from holdfast.shared.runtime.ports import FabricReader
from holdfast.shared.settings.target import BusTarget
from tests.topologies import slot

PORT, CARD = Address.parse("00:01.0"), Address.parse("01:00.0")
OTHER_PORT, OTHER_CARD = Address.parse("00:02.0"), Address.parse("02:00.0")
CONTAINED = "DPC: containment event, status:0x0005 source:0x0100"
FATAL = "PCIe Bus Error: severity=Uncorrected (Fatal), type=Inaccessible, (Unregistered Agent ID)"
RECOVERED, FAILED = "AER: device recovery successful", "AER: device recovery failed"
RECOVERY_S = 0.42


class InlineCalls:
    """A simulation has no threads."""

    async def run(self, _key, call, **_options):
        return call()


class ScriptedLinux(LinuxHost):
    """Linux with a sysfs tree on disk, and with ring buffers for its streams."""

    def __init__(self, settings, rig):
        super().__init__(settings, PciSysfs(rig.root))
        self._rig, self._calls = rig, InlineCalls()
        self.drivers.read_device = self._read_device_without_thread

    async def _read_device_without_thread(self, function):
        return self.drivers._read_facts(function)

    def uptime_s(self):
        return self._rig.messages.clock()

    def open_log(self):
        if self._rig.log_error:
            raise self._rig.log_error
        return BufferReader(self._rig.messages.kmsg, from_oldest=True)

    def open_uevents(self):
        return BufferReader(self._rig.messages.uevents)

    def open_trace(self):
        if self._rig.messages.trace.arrivals and self._rig.is_trace_exclusive:
            raise OSError(errno.EBUSY, "Device or resource busy", "trace_pipe")
        return BufferReader(self._rig.messages.trace)

    async def is_recovering(self):
        return self._rig.is_recovering


class KernelRig:
    """A host with two slots, without the hotplug, aer and dpc services."""

    def __init__(self, root, topology="", **settings_fields):
        self.root = root
        self.loop = loop = asyncio.get_running_loop()
        self.server = MemoryServer()
        self.settings = Settings(hosts=("lab",), run_dir=root / "run", ledger=root / "ledger", **settings_fields)
        topology = topology or slot(1) + slot(2)
        self.host = SimulatedHost(loop, topology, self.server, self.settings, random.Random(0))  # noqa: S311
        self.bus = MemoryBus(self.server, {"instance": "test", "hosts": "lab"})
        self.session = Session(self.bus, BusTarget("memory", "lab"))
        self.fabric = FabricReader(self.bus, "lab")
        self.events = []
        self.log_error = None  # raised when the log is opened
        self.is_trace_exclusive = False  # as in Linux; but here a killed process keeps its streams
        self.is_recovering = True  # as the kernel's threads show it
        self.boot("first")
        for port, card in ((PORT, CARD), (OTHER_PORT, OTHER_CARD)):
            self._add_slot(port, card)
        self.bind()

    def boot(self, boot_id):
        """Start new streams."""
        started = self.loop.now
        self.messages = KernelMessages(lambda: self.loop.now - started)
        (self.root / "proc/sys/kernel/random").mkdir(parents=True, exist_ok=True)
        (self.root / "proc/sys/kernel/random/boot_id").write_text(boot_id)

    def _add_slot(self, port, card):
        directory, bus = self.root / f"sys/devices/pci0000:00/{port}", str(card).rpartition(":")[0]
        root_bus = self.root / "sys/devices/pci0000:00/pci_bus/0000:00"
        for link, target in (
            (self.sysfs_dir(port), directory),
            (self.sysfs_dir(card), directory / str(card)),
            (self.root / "sys/class/pci_bus" / bus, directory / "pci_bus" / bus),
            (self.root / "sys/class/pci_bus/0000:00", root_bus),
        ):
            target.mkdir(parents=True, exist_ok=True)
            link.parent.mkdir(parents=True, exist_ok=True)
            if not link.exists():
                link.symlink_to(target)

    def sysfs_dir(self, function):
        return self.root / f"sys/bus/pci/devices/{function}"

    def add_drive(self):
        """Give the card the files of a live NVMe drive, and return its directory."""
        directory = self.sysfs_dir(CARD)
        (directory / "nvme/nvme0").mkdir(parents=True)
        for name, value in {
            "vendor": "0x144d",
            "device": "0xa80a",
            "class": "0x010802",
            "nvme/nvme0/state": "live",
        }.items():
            (directory / name).write_text(value)
        for function in (CARD, PORT):
            (self.sysfs_dir(function) / "config").write_bytes(b"\x4d\x14\x0a\xa8".ljust(64, b"\0"))
        return directory

    def bind(self, function=CARD, driver="nvme"):
        """Make a new `driver` link. As in sysfs, it never has the inode of an earlier one."""
        self.unbind(function)
        (self.sysfs_dir(function) / "driver").symlink_to(f"../../drivers/{driver}")

    def unbind(self, function=CARD):
        if (link := self.sysfs_dir(function) / "driver").is_symlink():
            link.rename(self.root / f"binding-{link.lstat().st_ino}")

    def remove(self, function=CARD):
        self.unbind(function)
        shutil.rmtree(self.sysfs_dir(function).resolve())
        self.sysfs_dir(function).unlink()
        self.messages.send_uevent("remove", function)

    def log(self, *texts, function=PORT):
        for text in texts:
            self.messages.log(function, text, "nvme" if function == CARD else "pcieport")

    async def watch_events(self):
        for event_type in EventType:
            await self.bus.watch_events(subjects.event("lab", "*", event_type), self.events.append)

    async def start(self):
        await self.watch_events()
        for service in ("fabric", "coordinator"):
            await self.host.launch_service(service).wait_ready()
        await self.start_kernel_service()

    def spawn_kernel_service(self):
        runner = partial(serve_kernel, kernel=ScriptedLinux(self.settings, self))
        self.process = SimulatedProcess(self.loop, self.server, "kernel", self.settings, runner)
        return self.process

    async def start_kernel_service(self):
        await self.spawn_kernel_service().wait_ready()

    def events_of(self, event_type):
        return [event for event in self.events if event.what is event_type]

    async def send_request(self, subject_suffix, message, reply):
        return await self.bus.request(f"pcie.lab.{subject_suffix}", message, reply, timeout_s=2.0)

    async def read_drivers(self):
        return await self.send_request("drivers", ListDrivers(), DriverStatesReply)

    async def read_health(self):
        problems = (await read_host(self.session)).assess().problems
        return "+".join(sorted({str(problem.health) for problem in problems})) or "healthy"


async def wait_until(condition):
    """Wait for at most a minute of virtual time."""
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - the kernel model signals nothing
            await asyncio.sleep(0.05)


def has_pciehp(rig, port=PORT):
    return rig.host.kernel.slots[port].is_bound


async def recover(rig, cause="dpc", result="failed", *, has_new_uevents=False):
    """Emit what pcie_do_recovery does for a driver that asks for a reset. `has_new_uevents`: as since Linux 6.18."""
    rig.log(CONTAINED) if cause == "dpc" else rig.log(FATAL, function=CARD)
    await asyncio.sleep(0.02)
    if has_new_uevents:
        rig.messages.send_uevent("change", CARD, ERROR_EVENT="BEGIN_RECOVERY")
    await asyncio.sleep(RECOVERY_S - 0.02)
    if result == "kept":
        rig.messages.send_uevent("change", CARD, ERROR_EVENT="SUCCESSFUL_RECOVERY")
    else:
        rig.messages.send_uevent("change", CARD if has_new_uevents else PORT, ERROR_EVENT="FAILED_RECOVERY")
    rig.log(RECOVERED if result == "kept" else FAILED)
    await asyncio.sleep(0.3)


async def reboot(rig, boot_id):
    rig.process.send_signal(signal.SIGTERM)
    await rig.process.wait_exited()
    rig.boot(boot_id)
    await rig.start_kernel_service()

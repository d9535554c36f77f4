"""A fake /sys and /proc tree with the layout of Linux, and a fake kernel that acts on writes to it."""

import asyncio
import contextlib
import errno
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.services.fabric.hardware.interface import ConfigSpan
from holdfast.services.fabric.ledger.discovery import build_topology, classify_by_response
from holdfast.services.fabric.linux import disk_claims, kernel, port_services, reset_inhibit, sysfs_changes
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware
from holdfast.shared.config_space import sysfs
from holdfast.shared.handover import execute
from holdfast.shared.linux import SysfsError, write_text
from holdfast.shared.pcie import Address, Topology
from holdfast.shared.pcie.registers import DeviceType
from holdfast.shared.protocol.fabric import Mode, Use, UseKind

from .fake_hardware import HOTPLUG, LINK_STATUS, ROOT, SLOT_STATUS, UP, make_config_space

PCIEHP, AER = "pcie004", "pcie002"
_DRIVER = {PCIEHP: "pciehp", AER: "aer"}
PCIEHP_BIND = "sys/bus/pci_express/drivers/pciehp/bind"
POWER = "sys/bus/pci/slots/1/power"
IDLE_STACK = "[<0>] irq_thread+0xca/0x300\n"
RECOVERY_STACK = "[<0>] msleep+0x2d/0x40\n[<0>] pcie_do_recovery+0x97/0x380\n"


class _WriterBlockedError(Exception):
    """A write of a hand-over would never return."""


class LinuxTree:
    """A fake Linux host whose `/` is the directory `root`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.written: list[tuple[str, str]] = []
        self.claimed: set[str] = set()  # block devices
        self.needs_pciehp: set[str] = set()  # reset methods that the kernel accepts only while pciehp is bound
        self.block_after_writes: int | None = None  # further writes never return
        self.enumerates = False  # whether a power-off removes the card, and a rescan or a power-on brings a new one
        for directory in (
            "sys/bus/pci/devices",
            "sys/class/block",
            "sys/class/net",
            "proc/1",
            "proc/sys/kernel/random",
        ):
            (root / directory).mkdir(parents=True)
        for driver in _DRIVER.values():
            for name in ("bind", "unbind"):
                self.file(f"sys/bus/pci_express/drivers/{driver}/{name}")
        self.file("proc/sys/kernel/random/boot_id", "5ca63771\n")

    def file(self, path: str, text: str = "") -> Path:
        file = self.root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return file

    def link(self, path: str, to: Path) -> None:
        link = self.root / path
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(os.path.relpath(to, link.parent))

    def add(self, function: Address, image: bytes, above: Address | None = None, driver: str | None = None) -> Path:
        """Register a function below another."""
        parent = self.root / "sys/devices/pci0000:00" if above is None else self.directory(above).resolve()
        device_dir = parent / str(function)
        device_dir.mkdir(parents=True)
        (device_dir / "config").write_bytes(image)
        (device_dir / "remove").write_text("")
        (device_dir / "reset").write_text("")
        self.link(f"sys/bus/pci/devices/{function}", device_dir)
        if driver is not None:
            self.bind(device_dir, driver)
        return device_dir

    def remove(self, function: Address) -> None:
        device_dir = self.directory(function).resolve()
        for below in [*(self.root / "sys/bus/pci/devices").iterdir()]:
            if below.resolve().is_relative_to(device_dir):
                below.unlink()
        device_dir.rename(tempfile.mkdtemp(dir=self.root))  # sysfs uses no inode twice

    def directory(self, function: Address) -> Path:
        return self.root / "sys/bus/pci/devices" / str(function)

    def add_service(self, port: Address, service: str, *, bound: bool = True) -> None:
        """Add a service device to a port."""
        device_dir = self.directory(port) / f"{port}:{service}"
        device_dir.mkdir()
        if bound:
            self.bind(device_dir, _DRIVER[service])

    def bind(self, device: Path, driver: str) -> None:
        (device / "driver").symlink_to(self.root / "sys/bus/any/drivers" / driver)

    def set_register(self, function: Address, offset: int, value: int, width: int = 2) -> None:
        with (self.directory(function) / "config").open("r+b") as config:
            config.seek(offset)
            config.write(value.to_bytes(width, "little"))

    @contextlib.contextmanager
    def blocked_config(self, function: Address) -> Iterator[None]:
        """Make a function's config file a FIFO without a writer, so that opening it blocks in the kernel."""
        config = self.directory(function) / "config"
        original = config.rename(config.with_name("original"))
        os.mkfifo(config)
        try:
            yield
        finally:
            fifo = config.rename(config.with_name("fifo"))
            original.rename(config)
            os.close(os.open(fifo, os.O_RDWR))

    def pull_card(self, port: Address) -> None:
        """Clear presence and link. The kernel keeps the card's devices."""
        self.set_register(port, SLOT_STATUS, 0)
        self.set_register(port, LINK_STATUS, 0)
        for function in self.directory(port).glob("????:??:??.?"):
            self.set_register(function.name, 0, 0xFFFF_FFFF, 4)

    def add_thread(self, pid: int, name: str, stack: str = IDLE_STACK, state: str = "S") -> None:
        """Add a kernel thread, or change one."""
        stat = f"{pid} ({name}) {state} 2{' 0' * 50}\n"
        for file, text in (("comm", f"{name}\n"), ("stack", stack), ("stat", stat)):
            self.file(f"proc/{pid}/{file}", text)

    def read_topology(self) -> Topology:
        devices = (self.root / "sys/bus/pci/devices").iterdir()
        images = {Address.parse(device.name): (device / "config").read_bytes() for device in sorted(devices)}
        return build_topology(classify_by_response(images).snapshots)

    def patch_kernel_calls(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Route the fabric's sysfs writes and disk probes to this fake kernel."""
        for module in (sysfs_changes, port_services):
            monkeypatch.setattr(module, "write_in_subprocess", self.write)
        monkeypatch.setattr(port_services, "write_in_order", self.write_in_order)
        monkeypatch.setattr(port_services, "unbind_after_resets", lambda file, service, _: self.write(file, service))
        monkeypatch.setattr(kernel, "unbind_and_remove", self.unbind_and_remove)
        monkeypatch.setattr(kernel, "run_in_own_thread", self.run_hand_over)
        monkeypatch.setattr(execute, "write_in_order", self.write_hand_over)
        monkeypatch.setattr(reset_inhibit, "write_text", self.apply_write)
        monkeypatch.setattr(disk_claims, "claim_block_device", self._claim)

    async def write_in_order(self, *writes: tuple[Path, str]) -> None:
        """Handle several writes of a writer process."""
        for file, text in writes:
            await self.write(file, text)

    async def run_hand_over(self, call):
        """Run a hand-over in its thread. One that blocks leaves no thread behind."""
        with contextlib.suppress(_WriterBlockedError):
            return await sysfs_changes.run_in_own_thread(call)
        return await asyncio.Event().wait()

    def _claim(self, node, _number):
        if node.name in self.claimed:
            raise OSError(errno.EBUSY, "claimed")
        return os.open(os.devnull, os.O_RDONLY)

    def write_hand_over(self, _slot, writes) -> None:
        """Handle the writes of a hand-over."""
        for file, text in writes:
            if len(self.written) == self.block_after_writes:
                raise _WriterBlockedError
            self.apply_write(self.root / POWER if file == execute.POWER_FILE else file, text)

    async def unbind_and_remove(self, unbinds, device: Path, confirm) -> None:
        """Act as the kernel does on the writes of a removal."""
        await self.write_in_order(*unbinds)
        if await confirm():
            await self.write(device / "remove", "1")

    async def write(self, file: Path, text: str) -> bool:
        """Handle one write of a writer process."""
        if len(self.written) == self.block_after_writes:
            await asyncio.Event().wait()
        return self.apply_write(file, text)

    def _set_methods(self, file: Path, text: str) -> bool:
        self.written.append((str(file.relative_to(self.root)), text.strip()))
        port = file.parent.resolve().parent
        if self.needs_pciehp & {*text.split()} and not (port / f"{port.name}:{PCIEHP}/driver").is_symlink():
            raise SysfsError(f"{file}: Invalid argument")
        file.write_text(f"{text.strip()}\n")
        return True

    def apply_write(self, file: Path, text: str) -> bool:
        """Apply a write, as the kernel does before the write returns."""
        if file.name == "reset_method" and file.exists():
            return self._set_methods(file, text)
        done = write_text(file, text)
        self.written.append((str(file.relative_to(self.root)), text))
        if file.parent.parent.name == "drivers":
            port, _, service = text.rpartition(":")
            is_service = service.startswith("pcie")
            device_dir = self.directory(Address.parse(port if is_service else text)) / (text if is_service else "")
            if file.name == "unbind":
                (device_dir / "driver").unlink()
            else:
                self.bind(device_dir, file.parent.name)
        if file.parent.name == "driver":
            file.parent.unlink()
        if done and file.name == "remove":
            self.remove(Address.parse(file.parent.name))
        if done and (file.name, text) == ("power", "0") and self.enumerates:
            self.remove(UP)
        if done and (file.name, text) in {("power", "1"), ("rescan", "1")} and self.enumerates:
            self.enumerate_card()
        return done

    def enumerate_card(self) -> None:
        """Give the slot of `populate_slot` a new device."""
        if self.directory(UP).exists():
            self.remove(UP)
        self.add(UP, make_config_space(DeviceType.ENDPOINT, serial=0x22).to_bytes(), above=ROOT)


def populate(tree: LinuxTree) -> None:
    """Add a root port with a slot, and a card in it."""
    tree.add(ROOT, make_config_space(DeviceType.ROOT_PORT, bus=(1, 1), slot=HOTPLUG).to_bytes(), driver="pcieport")
    tree.add(UP, make_config_space(DeviceType.ENDPOINT, serial=0x22).to_bytes(), above=ROOT, driver="nvme")


def populate_slot(tree: LinuxTree, *, bound: bool = False) -> None:
    """Add a root port whose slot belongs to pciehp, a card in it, and visible kernel threads."""
    populate(tree)
    tree.add_service(ROOT, PCIEHP, bound=bound)
    tree.file(f"sys/bus/pci/devices/{ROOT}/pci_bus/0000:01/rescan")
    tree.file("sys/bus/pci/slots/1/address", "0000:01:00\n")
    tree.file(POWER)
    tree.add_thread(2, "kthreadd", "[<0>] kthreadd+0x15c/0x180\n")


def make_guard_hardware(tree: LinuxTree) -> LinuxHardware:
    return LinuxHardware(Mode.GUARD, lambda: False, tree.root)


async def read(hardware: LinuxHardware, address: Address, offset: int, length: int) -> bytes:
    (data,) = await hardware.read(ConfigSpan(address, offset, length))
    return data


def device_path(function: Address) -> str:
    return f"pci0000:00/{function}"


async def find_uses(tree: LinuxTree, *functions: Address) -> list[tuple[Address, UseKind, str, str]]:
    uses: tuple[Use, ...] = await LinuxHardware(Mode.GUARD, lambda: False, tree.root).kernel.find_device_uses(functions)
    return [(use.function, use.kind, use.name, use.detail) for use in uses if use.kind is not UseKind.DRIVER_BOUND]


def add_disk(tree: LinuxTree, path: str, number: str, *, slaves: tuple[str, ...] = (), partition: bool = False) -> None:
    """Register a block device at `path` below /sys/devices."""
    directory = tree.root / "sys/devices" / path
    tree.file(f"sys/devices/{path}/dev", f"{number}\n")
    for name in slaves:
        tree.link(f"sys/devices/{path}/slaves/{name}", tree.root / "sys/class/block" / name)
    if partition:
        tree.file(f"sys/devices/{path}/partition", "1\n")
    tree.link(f"sys/class/block/{directory.name}", directory)


def set_mounts(tree: LinuxTree, *lines: str) -> None:
    tree.file("proc/1/mountinfo", "".join(f"{index} 1 {line}\n" for index, line in enumerate(lines)))


def record_reads(monkeypatch, before_read=lambda _function: None):
    """Return a list that grows by the function, the offset and the length of each read of a config file."""
    read_raw, reads = sysfs.read_raw, []

    def read(file, ranges):
        if Path(file).name == "config":
            function = Path(file).parent.name
            reads.extend((function, *span) for span in ranges)
            before_read(function)
        return read_raw(file, ranges)

    monkeypatch.setattr(sysfs, "read_raw", read)
    return reads

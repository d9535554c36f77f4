"""Operate and observe the slots. This runs in the guest with the standard library, because a process is slow to start.

Usage: in_guest.py ADDRESS PORT. A request is a line of JSON with the arguments of `Slot`, one of its methods, and that
method's arguments.
"""

import contextlib
import fcntl
import json
import mmap
import os
import socket
import socketserver
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

_CONTROL: Final = Path("/sys/module/link_ports/parameters/control")
_DEVICES: Final = Path("/sys/bus/pci/devices")
_VFIO_HOLDER: Final = Path(__file__).parents[1] / "vfio_holder.py"
_CARDS_WITH_DISK: Final = frozenset({"nvme", "switch"})
_CARDS_WITH_INTERFACE: Final = frozenset({"nic", "pair"})
_BLOCK_BYTES, _BLOCKS = 4096, 64
_WRITE_INTERVAL_S: Final = 0.05
_PROBE_TIMEOUT_S: Final = 8.0  # an e1000e needs some seconds for its link
_READ_TIMEOUT_S: Final = 2.0
_NOBODY: Final = 65534
_SIOCSIFFLAGS, _SIOCSIFADDR, _IFF_UP = 0x8914, 0x8916, 1
_ECHO_REQUEST: Final = b"\x08\x00\xf7\xff\x00\x00\x00\x00"
_ICMP_TYPE_OFFSET, _ECHO_REPLY = 20, 0
_INDICATOR_NAMES: Final = ("none", "on", "blinking", "off")


class Mirror:
    """A RAID1 of a drive and a RAM disk, under numbered writes."""

    def __init__(self, number: int, drive: str, mdadm: str) -> None:
        self._array, self._stop_requested = f"md{number}", threading.Event()
        members = f"--level 1 --raid-devices 2 --assume-clean --bitmap none /dev/{drive} /dev/ram{number}"
        subprocess.run(f"{mdadm} --build /dev/{self._array} {members}", shell=True, check=True, capture_output=True)  # noqa: S602
        self._acknowledged: dict[int, bytes] = {}  # by offset
        self._errors, self.stall_s, self._last_progress = 0, 0.0, time.monotonic()
        self._writer = threading.Thread(target=self._write, daemon=True)
        self._writer.start()

    def _write(self) -> None:
        with _open_direct(self._array) as file, mmap.mmap(-1, _BLOCK_BYTES) as block:
            number = 0
            while not self._stop_requested.wait(_WRITE_INTERVAL_S):
                number += 1
                block[:8], offset = os.urandom(8), number % _BLOCKS * _BLOCK_BYTES
                try:
                    os.pwritev(file.fileno(), [block], offset)
                    self._acknowledged[offset] = block[:8]
                except OSError:
                    self._errors += 1
                self.stall_s, self._last_progress = max(self.stall_s, self.waiting_s), time.monotonic()

    @property
    def waiting_s(self) -> float:
        return time.monotonic() - self._last_progress

    def stop(self) -> int:
        """Stop the array, and return how many writes failed, or are missing from a member that counts as in sync."""
        self._stop_requested.set()
        self._writer.join()
        directory, lost = Path(f"/sys/block/{self._array}/md"), self._errors
        for member in directory.glob("dev-*"):
            if (member / "state").read_text().strip() == "in_sync":
                with contextlib.suppress(OSError):  # it has gone since the last write
                    data = _read_blocks(member.name.removeprefix("dev-"))
                    lost += sum(data[offset : offset + 8] != value for offset, value in self._acknowledged.items())
        _succeeds_soon(lambda: (directory / "array_state").write_text("clear"))
        return lost


class VirtualMachine:
    """A process that has a function open through VFIO, and releases it when the kernel requests that."""

    def __init__(self, function: Path, *, is_virtual: bool) -> None:
        """`is_virtual`: it gets a new virtual function of that function."""
        self._card, self._is_virtual = function, is_virtual
        if is_virtual:
            (function / "sriov_drivers_autoprobe").write_text("0")
            (function / "sriov_numvfs").write_text("1")
            function = (function / "virtfn0").resolve()
        else:
            (function / "driver/unbind").write_text(function.name)
        (function / "driver_override").write_text("vfio-pci")
        Path("/sys/bus/pci/drivers_probe").write_text(function.name)
        self._process = subprocess.Popen([sys.executable, "-I", "-S", _VFIO_HOLDER, function.name, "--polite"])
        while not self._is_waiting_for_request():
            if self._process.poll() is not None:
                raise OSError(f"{function.name} cannot be opened")
            time.sleep(0.2)

    def _is_waiting_for_request(self) -> bool:
        with contextlib.suppress(OSError):  # the process has just closed a file
            return any("eventfd" in str(file.readlink()) for file in Path(f"/proc/{self._process.pid}/fd").iterdir())
        return False

    def stop(self) -> bool:
        """Return the card to the host, and return whether the process still had its function."""
        had_function = self._process.poll() is None
        self._process.kill()
        self._process.wait()
        with contextlib.suppress(OSError):  # the card has gone
            if self._is_virtual:
                (self._card / "sriov_numvfs").write_text("0")
            elif _has_vfio(self._card):
                (self._card / "driver_override").write_text("\n")
                (self._card / "driver/unbind").write_text(self._card.name)
                Path("/sys/bus/pci/drivers_probe").write_text(self._card.name)
        return had_function


class Slot:
    """The requests: each public method is one."""

    def __init__(self, ports: list[str], bus: int, card: str, endpoints: list[str]) -> None:
        """`ports`: the slot's own, then those of its bays. The other arguments are those of layout.Slot."""
        self._ports, self._bus, self._card = [_DEVICES / port for port in ports], bus, card
        self._functions = [_DEVICES / function for function in endpoints]
        self._device = ports[0][5:7] + ports[0][8:10]
        self._is_seated = True
        self._mirror: Mirror | None = None
        self._virtual_machine: VirtualMachine | None = None
        self._reader = ThreadPoolExecutor(1)
        self._owned_inode = 0  # of the VFIO card whose node its user has taken

    def act(self, action: str, milliseconds: int = 0) -> None:
        """Apply an action of link_ports."""
        self._is_seated = action in {"seat", "swap", "restore"} or (self._is_seated and action not in {"pull", "yank"})
        with contextlib.suppress(OSError):  # DPC is triggered already, or is disabled
            _CONTROL.write_text(f"{self._device} {action} {milliseconds}")

    def reset(self) -> None:
        """Start a reset of the card through sysfs. Its write takes a second, and may be refused."""

        def write() -> None:
            with contextlib.suppress(OSError):
                function = self._functions[0]
                if _read_config(function, 0, 2) != 0xFFFF:  # or the kernel would block every slot for a minute
                    (function / "reset").write_text("1")

        threading.Thread(target=write, daemon=True).start()

    def reset_by_driver(self, parameter: str) -> None:
        """Start a reset by the card's test driver, through a parameter of its module."""

        def write() -> None:
            with contextlib.suppress(OSError):  # the card has no driver, or does not come back
                (self._functions[0] / "driver/module/parameters" / parameter).write_text("1")

        threading.Thread(target=write, daemon=True).start()

    def enumerate(self) -> None:
        """Remove the card through sysfs and rescan its bus, for a slot that pciehp ignores."""
        with contextlib.suppress(FileNotFoundError):
            (self._functions[0] / "remove").write_text("1")
        self.act("restore")
        time.sleep(0.2)  # for the link
        (self._ports[0] / f"pci_bus/0000:{self._bus:02x}/rescan").write_text("1")

    def read(self) -> dict[str, Any]:
        """Return the fields of rule.SlotState."""
        control = self._read_slot_control()
        indicators = f"power {_INDICATOR_NAMES[control >> 8 & 3]}, attention {_INDICATOR_NAMES[control >> 6 & 3]}"
        state = {"is_seated": self._is_seated, "is_powered": not control & 0x400, "indicators": indicators}
        state["has_pciehp"], state["inode"] = True, sum(map(_read_inode, self._functions))
        with contextlib.suppress(OSError):  # the card is absent or changing
            if state["inode"]:
                state["has_pciehp"] = any(map(_has_pciehp, self._ports))
                if self._card == "vfio" and state["inode"] != self._owned_inode:
                    self._take_vfio_node()
                state["node"] = self._describe_node()
                state["is_set_up"] = bool(state["node"]) and all(map(self._is_set_up, self._functions))
        return state

    def works(self) -> bool:
        """Return whether the card does its job."""
        if not self.read().get("is_set_up"):
            return False
        if self._card in _CARDS_WITH_DISK:
            return _succeeds_soon(lambda: [_read_blocks(_find_name(function)) for function in self._functions])
        return self._card not in _CARDS_WITH_INTERFACE or _has_vfio(self._functions[0]) or _succeeds_soon(self._ping)

    def start_use(self, mdadm: str, has_vm: bool) -> None:
        """Put the card into use. A NIC has been up since `works`."""
        if self._card in _CARDS_WITH_DISK:
            self._mirror = Mirror(self._bus, _find_name(self._functions[0]), mdadm)
        elif self._card == "sr-iov" or has_vm:
            self._virtual_machine = VirtualMachine(self._functions[0], is_virtual=not has_vm)
        elif self._card == "vfio":
            self._take_vfio_node()

    def is_stalled(self) -> bool:
        """Return whether a write to the mirror is overdue."""
        return self._mirror is not None and self._mirror.waiting_s > 1

    def stop_use(self) -> tuple[float, int, bool]:
        """Return the longest stall, the number of lost writes, and whether a VFIO function has kept its user."""
        mirror, machine = self._mirror, self._virtual_machine
        self._mirror = self._virtual_machine = None
        if mirror is None:
            return 0.0, 0, machine is not None and machine.stop()
        lost = mirror.stop()
        return mirror.stall_s, lost, False

    def _is_set_up(self, function: Path) -> bool:
        # A reset blocks the read, for longer than a request may take if it tries several methods.
        header = self._reader.submit(_read_config, function, 0x04, 8).result(_READ_TIMEOUT_S)
        is_same_card = header >> 32 & 0xFF == int((function / "revision").read_text(), 16)
        is_enabled = self._card == "vfio" or header & 0x82 == 0x02  # vfio-pci does so only for a program
        if self._card == "nic" and _has_vfio(function):
            is_enabled = _read_config(function, 0x10, 4) >> 4 != 0
        return is_same_card and is_enabled and (function / "driver").exists()

    def _read_slot_control(self) -> int:
        port = self._ports[0]
        offset = _read_config(port, 0x34, 1)
        while offset != 0xFF and _read_config(port, offset, 1) != 0x10:
            offset = _read_config(port, offset + 1, 1)
        if offset == 0xFF:
            raise OSError(f"{port.name} does not respond")
        has_power_controller = _read_config(port, offset + 0x14, 1) & 0x2
        return _read_config(port, offset + 0x18, 2) if has_power_controller else 0

    def _find_vfio_node(self) -> Path:
        return Path("/dev/vfio", (self._functions[0] / "iommu_group").readlink().name)

    def _take_vfio_node(self) -> None:
        """Give the node to the card's user, as the set-up of DPDK does once for each new card."""
        inode = self._functions[0].stat().st_ino
        os.chown(self._find_vfio_node(), _NOBODY, -1)
        self._owned_inode = inode

    def _describe_node(self) -> str:
        """Linux numbers drives and IOMMU groups in the order of their arrival in any slot, so those are left out."""
        if self._card == "vfio":
            return f"VFIO group of user {self._find_vfio_node().stat().st_uid}"
        if self._card == "nic" and _has_vfio(self._functions[0]):
            return "VFIO"
        if self._card == "sr-iov":
            return "controller" * any(file.read_text() == "live\n" for file in self._functions[0].glob("nvme/*/state"))
        if self._card in _CARDS_WITH_DISK:
            return "namespace" * all(Path("/dev", _find_name(item)).is_block_device() for item in self._functions)
        return _find_name(self._functions[0]) if self._card in _CARDS_WITH_INTERFACE else "none"

    def _ping(self) -> None:
        name, network = _find_name(self._functions[0]).encode(), f"10.0.{self._bus}"
        with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as connection:
            address = socket.inet_aton(f"{network}.15")
            fcntl.ioctl(connection, _SIOCSIFADDR, struct.pack("16sH2x4s16x", name, socket.AF_INET, address))
            fcntl.ioctl(connection, _SIOCSIFFLAGS, struct.pack("16sH22x", name, _IFF_UP))
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, name)
            connection.settimeout(0.3)
            connection.sendto(_ECHO_REQUEST, (f"{network}.2", 0))
            while connection.recv(100)[_ICMP_TYPE_OFFSET] != _ECHO_REPLY:
                pass


def _read_inode(function: Path) -> int:
    try:
        return function.stat().st_ino
    except OSError:
        return 0


def _has_vfio(function: Path) -> bool:
    return (function / "driver").resolve().name == "vfio-pci"


def _has_pciehp(port: Path) -> bool:
    return any((service / "driver").exists() for service in port.glob("*:pcie?04"))


def _find_name(function: Path) -> str:
    return next((path.name for glob in ("net/en*", "nvme/*/nvme*n*") for path in function.glob(glob)), "")


def _read_config(function: Path, offset: int, size: int) -> int:
    with (function / "config").open("rb", buffering=0) as file:
        return int.from_bytes(os.pread(file.fileno(), size, offset), "little")


def _open_direct(name: str) -> Any:
    return os.fdopen(os.open(f"/dev/{name}", os.O_RDWR | os.O_DIRECT), "r+b", buffering=0)


def _read_blocks(name: str) -> bytes:
    with _open_direct(name) as file, mmap.mmap(-1, _BLOCKS * _BLOCK_BYTES) as blocks:
        if not os.preadv(file.fileno(), [blocks], 0):
            raise OSError("the driver has given the drive up, and set its size to zero")
        return blocks[:]


def _succeeds_soon(attempt: Callable[[], object]) -> bool:
    """Repeat an attempt, which may also block, until it raises no OSError."""
    succeeded, deadline = threading.Event(), time.monotonic() + _PROBE_TIMEOUT_S

    def repeat() -> None:
        while not succeeded.is_set() and time.monotonic() < deadline:
            try:
                attempt()
                succeeded.set()
            except OSError:
                time.sleep(0.2)

    threading.Thread(target=repeat, daemon=True).start()
    return succeeded.wait(_PROBE_TIMEOUT_S)


class _Connection(socketserver.StreamRequestHandler):
    """Serves one slot."""

    disable_nagle_algorithm = True

    def handle(self) -> None:
        slot = None
        for line in self.rfile:
            description, method, *arguments = json.loads(line)
            slot = slot or Slot(*description)
            try:
                reply = {"result": getattr(slot, method)(*arguments)}
            except Exception as error:  # noqa: BLE001 - the caller reports it
                reply = {"error": f"{method}: {error!r} {getattr(error, 'stderr', '')}"}
            self.wfile.write(json.dumps(reply).encode() + b"\n")


if __name__ == "__main__":
    os.nice(-20)  # an event or a write must not wait for the services
    with socketserver.ThreadingTCPServer((sys.argv[1], int(sys.argv[2])), _Connection) as server:
        Path("/run/slots.ready").touch()
        server.serve_forever()

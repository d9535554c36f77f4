"""One QEMU process and its two connections: the QEMU monitor and the guest agent."""

import json
import select
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from holdfast.shared.processes.process import set_up_child_process

from .packages import UnavailableError
from .translation_cache import flush_translation_cache

_PROGRAM: Final = "qemu-system-x86_64"
# A newer CPU, with wide vectors and five-level page tables, takes a sixth longer to emulate.
_CPU_MODEL: Final = "Nehalem"
_BOOT_TIMEOUT_S: Final = 240.0  # 3 s of guest time, but far longer on a busy machine
_REPLY_TIMEOUT_S: Final = 120.0
_EXIT_TIMEOUT_S: Final = 5.0  # after QEMU has closed its sockets
_LATE_REPLY_S: Final = 4.0  # shorter than Holdfast's default heartbeat timeout


def _arguments(device: str) -> list[str]:
    """Return QEMU's arguments for a device, a memory backend, or an explicit option such as "-netdev user,id=a"."""
    if device.startswith("-"):
        return device.split(maxsplit=1)
    return ["-object" if device.startswith("memory-backend") else "-device", device]


class QmpError(Exception):
    """QEMU or the guest agent refused a command. The message is theirs."""


class QemuExitedError(ConnectionError):
    """QEMU has exited: it crashed, or the guest panicked or powered off. The message has their last output."""


class QmpConnection:
    """A socket that carries JSON commands and replies, one per line."""

    def __init__(
        self, path: Path, describe_exit: Callable[[], str], on_late_reply: Callable[[], None] | None = None
    ) -> None:
        """`on_late_reply` is called once for each command that is not answered promptly, by a peer without events."""
        self._describe_exit = describe_exit
        self._on_late_reply = on_late_reply
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(_REPLY_TIMEOUT_S)
        try:
            self._socket.connect(str(path))
        except OSError:
            self._socket.close()
            raise
        self._replies = self._socket.makefile("rb")
        self._lock = threading.Lock()

    def execute(self, command: str, **arguments: Any) -> Any:
        """Run a command and return its reply. Raises QmpError, QemuExitedError, TimeoutError."""
        try:
            return self._exchange(command, arguments)
        except ConnectionError as error:
            raise QemuExitedError(self._describe_exit()) from error

    def _exchange(self, command: str, arguments: dict[str, Any]) -> Any:
        request = {"execute": command, "arguments": arguments}
        with self._lock:
            self._socket.sendall(json.dumps(request).encode() + b"\n")
            if self._on_late_reply is not None and not select.select([self._socket], [], [], _LATE_REPLY_S)[0]:
                self._on_late_reply()
            while line := self._replies.readline():  # events are dropped
                reply = json.loads(line)
                if "error" in reply:
                    raise QmpError(f"{command}: {reply['error']['desc']}")
                if "return" in reply:
                    return reply["return"]
            raise ConnectionResetError

    def close(self) -> None:
        self._replies.close()
        self._socket.close()


class Qemu:
    """A QEMU process with an emulated CPU. It needs no /dev/kvm, and root only to read root-only files."""

    def __init__(
        self,
        directory: Path,
        kernel: Path,
        initramfs: Path,
        devices: tuple[str, ...],
        parameters: str,
        *,
        force_native: bool = True,
    ) -> None:
        """Start QEMU, with its files and console log in `directory`. Raises UnavailableError.

        `force_native`: boot with pcie_ports=native, so that the kernel ignores which features the firmware grants.
        """
        if shutil.which(_PROGRAM) is None:
            raise UnavailableError(f"there is no {_PROGRAM} here: install qemu-system-x86")
        self.console = directory / "console.txt"
        self._directory = directory
        if force_native:
            parameters = f"pcie_ports=native {parameters}"
        # A distribution starts programs of its own, which must not reach other hosts. Forwarded ports still work.
        is_distribution = any(word.startswith("boot=") for word in parameters.split())
        command = [
            *(_PROGRAM, "-machine", "q35,accel=tcg", "-cpu", _CPU_MODEL, "-smp", "2", "-m", "1024"),
            *("-nodefaults", "-display", "none", "-no-reboot"),
            *("-kernel", str(kernel), "-initrd", str(initramfs)),
            # Page table isolation would double the cost of each emulated system call.
            *("-append", f"console=ttyS0 panic=-1 no_timer_check mitigations=off net.ifnames=0 {parameters}"),
            *("-serial", f"file:{self.console}"),
            *("-qmp", f"unix:{directory}/monitor,server=on,wait=off"),
            *("-gdb", f"unix:{directory}/gdb,server=on,wait=off"),
            *("-device", "virtio-serial", "-device", "virtserialport,chardev=agent"),
            *("-chardev", f"socket,id=agent,path={directory}/agent,server=on,wait=off"),
            *("-virtfs", "local,path=/,mount_tag=root,security_model=none,readonly=on,multidevs=remap"),
            *("-global", "ICH9-LPC.acpi-pci-hotplug-with-bridge-support=off"),  # the slots are pciehp's, not ACPI's
            *("-netdev", f"user,id=network,restrict={'on' if is_distribution else 'off'}"),
            *("-device", "virtio-net-pci,netdev=network,romfile="),
            *(word for device in devices for word in _arguments(device)),
        ]
        with (directory / "qemu.txt").open("wb") as log:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=set_up_child_process,  # noqa: PLW1509 - only two system calls
            )
        self.monitor = self._connect("monitor")
        self.monitor.execute("qmp_capabilities")
        self.agent = self._connect("agent", self._release_stuck_guest)

    def kill(self) -> None:
        """Kill QEMU, like a power cut."""
        for connection in (self.monitor, self.agent):
            connection.close()
        self._process.kill()
        self._process.wait()

    def wait_for_exit(self, timeout_s: float) -> None:
        """Wait until the guest has powered itself off. Raises subprocess.TimeoutExpired."""
        self._process.wait(timeout_s)

    def has_exited(self) -> bool:
        """Return whether QEMU has exited."""
        return self._process.poll() is not None

    def wait_for_boot(self) -> None:
        """Wait until the guest agent is connected."""
        self._wait_for_agent(connected=True, failure="the guest does not boot")

    @contextmanager
    def rebooting(self) -> Iterator[None]:
        """Let the guest begin a reboot in the block, and wait for its end. At other times a reboot stops QEMU."""
        self.monitor.execute("set-action", reboot="reset")
        yield
        self._wait_for_agent(connected=False, failure="the guest does not shut down")
        self.wait_for_boot()
        self.monitor.execute("set-action", reboot="shutdown")

    def _wait_for_agent(self, *, connected: bool, failure: str) -> None:
        deadline = time.monotonic() + _BOOT_TIMEOUT_S
        while connected != any(
            chardev["label"] == "agent" and chardev["frontend-open"]
            for chardev in self.monitor.execute("query-chardev")
        ):
            time.sleep(0.2)
            has_failed = self.has_exited() or time.monotonic() > deadline
            assert not has_failed, f"{failure}: {self.console.read_text()[-3000:]}"

    def _describe_exit(self) -> str:
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_EXIT_TIMEOUT_S)
        log, console = (path.read_text(errors="replace") for path in (self._directory / "qemu.txt", self.console))
        return f"QEMU exited with {self._process.returncode}: {log[-1000:]}\nThe console ends with: {console[-4000:]}"

    def _release_stuck_guest(self) -> None:
        """Save the CPU registers for diagnosis, and flush QEMU's translations.

        A guest that is only slow is unharmed.
        """
        registers = self.monitor.execute("human-monitor-command", **{"command-line": "info registers -a"})
        with (self._directory / "registers.txt").open("a") as log:
            log.write(registers)
        flush_translation_cache(self._directory / "gdb")

    def _connect(self, name: str, on_late_reply: Callable[[], None] | None = None) -> QmpConnection:
        deadline = time.monotonic() + _BOOT_TIMEOUT_S
        while True:
            assert self._process.poll() is None, f"QEMU ended: {(self._directory / 'qemu.txt').read_text()}"
            try:
                return QmpConnection(self._directory / name, self._describe_exit, on_late_reply)
            except OSError:
                assert time.monotonic() < deadline, "QEMU does not open its sockets"
                time.sleep(0.05)

"""The test server as the differential test uses it, and Holdfast on it."""

import json
import shlex
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from holdfast.shared.protocol.fabric import Mode
from tests.conftest import NatsServer
from tests.guest import fork_server
from tests.guest.guest import ADDRESS, Guest, boot_guest, retry_set_up
from tests.guest.holdfast import GUEST_SERVICES, PROTECT_DRIVES, Holdfast, precompile, services_for_mode
from tests.guest.kernels import Kernel
from tests.guest.links import set_parameters
from tests.guest.server.hardware import PARAMETERS, TIMEOUTS, set_up_server
from tests.guest.server.layout import SLOTS, Slot, create_devices, delete_disks
from tests.guest.server.programs import start_udevd

from . import in_guest

_SERVICES: Final = services_for_mode(Mode.PROTECT)
_PARAMETERS: Final = f"{PARAMETERS} log_buf_len=16M net.ifnames=1"
_SETTINGS: Final = {"HOLDFAST_STORM_RECOVERIES": "1000"} | PROTECT_DRIVES  # a campaign has more recoveries than a storm
_RAM_DISK_BYTES: Final = 4 << 20
_REQUEST_PORT: Final = 7000
_REPLY_TIMEOUT_S: Final = 30.0
_LAST_LOG_TIMEOUT_S: Final = 10.0


class SlotConnection:
    """Sends requests about one slot to `in_guest`."""

    def __init__(self, port: int, slot: Slot) -> None:
        self._slot = [[item.port for item in (slot, *slot.bays)], slot.bus, slot.card, slot.endpoints]
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=_REPLY_TIMEOUT_S)
        self._replies = self._socket.makefile("rb")
        self.call("read")  # the server's queue holds only five connections

    def call(self, method: str, *arguments: object) -> Any:
        """Call a method of in_guest.Slot. Raises OSError."""
        self._socket.sendall(json.dumps([self._slot, method, *arguments]).encode() + b"\n")
        reply = json.loads(self._replies.readline() or '{"error": "the guest has closed the connection"}')
        if "error" in reply:
            raise OSError(reply["error"])
        return reply["result"]

    def abort(self) -> None:
        """Make this and all further calls fail."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._replies.close()
        self._socket.close()


class DifferentialBed:
    """A booted test server. `holdfast` is set in mode protect."""

    def __init__(self, guest: Guest, kernel: Kernel, directory: Path, *, firmware_first: bool) -> None:
        self.guest, self.is_firmware_first, self.is_locked_down = guest, firmware_first, False
        self.holdfast: Holdfast | None = None
        self.hold_lock = threading.Lock()  # `--put-back` would wait five minutes for a hold from outside the guest
        self._directory = directory
        self._nats: NatsServer | None = None
        self._restart: Future[None] | None = None
        self._restart_thread = ThreadPoolExecutor(1)  # it stays, because its child processes would die with it
        self._restart_lock = threading.Lock()
        self._starts = 0
        start_udevd(guest)
        # With the defaults of 30 s and 60 s, one lost command blocks the removals in every slot for that long.
        set_parameters(guest, "nvme_core", io_timeout=8, admin_timeout=4)
        (directory / "brd.ko").write_bytes(kernel.modules("brd")["brd"])
        guest.run(f"/run/busybox insmod {directory}/brd.ko rd_size={_RAM_DISK_BYTES >> 10}")
        set_up_server(guest, kernel, firmware_first=firmware_first)
        set_parameters(guest, "link_ports", max_ready_wait_ms=4000)  # as with nvme's timeouts
        fork_server.prepare(guest)  # its imports run meanwhile
        program = shlex.join([sys.executable, "-I", "-S", in_guest.__file__])
        guest.start(f"exec {program} {ADDRESS} {_REQUEST_PORT} 2> /run/slots.log")
        guest.run("until [ -e /run/slots.ready ]; do sleep 0.2; done")
        port = guest.forward_port(_REQUEST_PORT)
        self.connections = {slot: SlotConnection(port, slot) for slot in SLOTS}

    def set_mode(self, *, protect: bool, lockdown: bool) -> None:
        """Start or stop Holdfast. Lockdown lasts until the guest is booted again."""
        if not protect or lockdown != self.is_locked_down:
            self.stop_holdfast()
        if lockdown and not self.is_locked_down:
            self.guest.lock_down()
            self.is_locked_down = True
        if protect and self.holdfast is None:
            self._starts += 1
            self._log_directory.mkdir()
            self._nats = NatsServer(self._log_directory)
            self._nats.start()
            self.holdfast = Holdfast(
                self.guest, self._nats, Mode.PROTECT, "lab", self._log_directory, settings=_SETTINGS, timeouts=TIMEOUTS
            )
            self.holdfast.start_together(*_SERVICES)

    @property
    def is_restarting(self) -> bool:
        return self._restart is not None and not self._restart.done()

    def begin_restart(self) -> None:
        """Restart the services in the background as systemd does, unless that is already happening."""

        def restart(holdfast: Holdfast) -> None:
            with self.hold_lock:
                self._stop_services(holdfast)
                holdfast.start_together(*_SERVICES)

        with self._restart_lock:
            if self.holdfast is not None and not self.is_restarting:
                self._restart = self._restart_thread.submit(restart, self.holdfast)

    def wait_for_restart(self) -> None:
        """Wait for the end of the last restart, and raise its exception if it has failed."""
        if self._restart is not None:
            self._restart.result()

    def stop_holdfast(self) -> None:
        self.wait_for_restart()
        if self.holdfast is not None:
            self._stop_services(self.holdfast)
        self._stop_outside_processes()

    def close(self) -> None:
        """Stop the processes outside the guest, and save the guest's logs unless it has crashed."""
        with suppress(OSError, AssertionError):
            _, log = self.guest.start("echo w > /proc/sysrq-trigger; dmesg").wait(_LAST_LOG_TIMEOUT_S)
            (self._directory / "dmesg.txt").write_text(log)
            if self.holdfast is not None:
                self._save_logs(self.holdfast)
        for connection in self.connections.values():
            connection.close()
        self._stop_outside_processes()
        self._restart_thread.shutdown(wait=False)

    @property
    def _log_directory(self) -> Path:
        return self._directory / f"{self._starts}-protect"

    def _stop_services(self, holdfast: Holdfast) -> None:
        for service in reversed(_SERVICES):
            if holdfast.is_running(service):
                holdfast.kill(service, signal.SIGTERM)
        holdfast.put_back()
        self._save_logs(holdfast)

    def _save_logs(self, holdfast: Holdfast) -> None:
        """Append the logs, which each start truncates, to one file."""
        with (self._log_directory / "services.log").open("a") as file:
            for service in _SERVICES:
                file.write(holdfast.log(service) + "\n" * (service in GUEST_SERVICES))

    def _stop_outside_processes(self) -> None:
        if self.holdfast is not None:
            self.holdfast.stop()
        if self._nats is not None:
            self._nats.kill()
        self.holdfast = self._nats = None


@retry_set_up
@contextmanager
def boot_differential_bed(kernel: Kernel, directory: Path, *, firmware_first: bool = True) -> Iterator[DifferentialBed]:
    """Boot the guest; logs are kept in `directory`. Raises UnavailableError, BuildError."""
    precompile()
    with ExitStack() as stack:
        stack.callback((directory / "initramfs").unlink, missing_ok=True)
        stack.callback(delete_disks, directory)
        devices = create_devices(directory)
        guest = stack.enter_context(boot_guest(kernel, directory, devices, _PARAMETERS, force_native=False))
        bed = DifferentialBed(guest, kernel, directory, firmware_first=firmware_first)
        stack.callback(bed.close)
        yield bed

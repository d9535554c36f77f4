"""`python -m tests.large_host.service ROOT SERVICE`: run a real service over the generated tree in ROOT.

The service's lowest layer is wrapped, so that the stand-in kernel sees every write and each config read and ledger
write is appended to ROOT/trace. The wrappers use private names, which the checkout under test must have too.
"""

import contextlib

with contextlib.suppress(ImportError):  # as the service would, before structlog; release 0.10.0 lacks it
    import holdfast.shared.base.lean_structlog  # noqa: F401

import os
import runpy
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from holdfast.services.fabric.ledger.storage import LedgerFile
from holdfast.services.fabric.linux import access_pool, config_space, disk_claims
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware, find_startup_obstacle
from holdfast.shared.handover import execute
from holdfast.shared.linux import PciSysfs, _subprocess, _sysfs, _uevents

from .kernel import StandInKernel
from .tree import UEVENT_PORTS

TRACE: Final = "trace"  # lines of "read FUNCTION BYTES" and "ledger - BYTES"
UNTRACED: Final = "LARGE_HOST_UNTRACED"  # with this variable, reads are not wrapped: the wrapper costs more than a read
_FORBIDDEN: Final = ("/sys/", "/dev/kmsg", "of=/sys/", "if=/sys/")
_PATH_EVENTS: Final = frozenset({"open", "os.listdir", "os.scandir", "os.mkdir"})
_DWORD_S: Final = 1e-6  # a typical config read
_HEADER_BYTES: Final = 256  # shorter reads are faster than a sleep


def refuse_real_sysfs(event: str, arguments: tuple[Any, ...]) -> None:
    """Audit hook: raise before this process, or a command that it starts, accesses the real /sys or kernel log."""
    paths = arguments[:1] if event in _PATH_EVENTS else arguments[1] if event == "subprocess.Popen" else ()
    for path in paths:
        if isinstance(path, str | Path) and f"{path}/".startswith(_FORBIDDEN):
            raise RuntimeError(f"{path} is outside the generated tree")


def _replace(original: Callable[..., Any], wrapper: Callable[..., Any]) -> None:
    """Replace a function in every module of the project that has imported it."""
    for name, module in tuple(sys.modules.items()):
        if name.startswith("holdfast.") and vars(module).get(original.__name__) is original:
            setattr(module, original.__name__, wrapper)


def _use_root(root: Path) -> None:
    for function in (PciSysfs.__init__, LinuxHardware.__init__, find_startup_obstacle):
        function.__defaults__ = tuple(root if value == Path("/") else value for value in function.__defaults__)

    def uevent_socket() -> socket.socket:
        listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        listener.bind(("127.0.0.1", 0))
        (root / UEVENT_PORTS / str(listener.getsockname()[1])).touch()
        return listener

    _replace(_uevents.open_uevent_socket, uevent_socket)
    # The disks have no device nodes.
    _replace(disk_claims.claim_block_device, lambda _node, _number: os.open(os.devnull, os.O_RDONLY))


def _trace_reads(kernel: StandInKernel, trace: int) -> None:
    from holdfast.shared.config_space.sysfs import read_raw  # noqa: PLC0415 - earlier releases run untraced

    def read(file: str, ranges: list[tuple[int, int]]) -> list[bytes]:
        if Path(file).name != "config":
            return read_raw(file, ranges)
        length = sum(length for _, length in ranges)
        os.write(trace, f"read {Path(file).parent.name} {length}\n".encode())
        kernel.wait_until_accessible(Path(file))
        if length > _HEADER_BYTES:
            time.sleep(length / 4 * _DWORD_S)
        return read_raw(file, ranges)

    _replace(read_raw, read)


def _wrap_config_space(kernel: StandInKernel, trace: int) -> None:
    write_config = config_space.write_config

    def write(file: Path, offset: int, data: bytes, opened: Path | None = None) -> bool:
        kernel.wait_until_accessible(file)
        return write_config(file, offset, kernel.config_written(file, offset, data), opened)

    if UNTRACED not in os.environ:
        _trace_reads(kernel, trace)
    _replace(write_config, write)
    access_pool._ConfigAccessBatch.is_blocked_in_kernel = lambda access: access._thread_id in kernel.blocked_threads


def _wrap_attributes(kernel: StandInKernel) -> None:
    write_text = _sysfs.write_text
    run_in_subprocess, run_with_confirmation = _subprocess.run_in_subprocess, _subprocess.run_with_confirmation

    def write(file: Path, text: str) -> bool:
        if written := write_text(file, text):
            kernel.attribute_written(file, text)
        return written

    async def run(*command: str, **options: Any) -> bool:
        return report(command, options.get("text", ""), await run_in_subprocess(*command, **options))

    async def run_confirmed(*command: str, **options: Any) -> bool:
        succeeded = await run_with_confirmation(*command, **options)
        return report(command, "", succeeded) if command[-2].endswith("/unbind") else succeeded

    def report(command: tuple[str, ...], text: str, succeeded: bool) -> bool:
        match command:
            case ("sh", "-c", script, _, *words) if "while" in script:
                for file, line in zip(words[::2], words[1::2], strict=True):
                    kernel.attribute_written(Path(file), line)
            case (_, "-I", "-S", "-c", _, file, service):
                kernel.attribute_written(Path(file), service)
            case ("dd", _, operand, *_) if succeeded:
                kernel.attribute_written(Path(operand.removeprefix("of=")), text)
        return succeeded

    _replace(write_text, write)
    _replace(run_in_subprocess, run)
    _replace(run_with_confirmation, run_confirmed)


def _wrap_hand_overs(kernel: StandInKernel) -> None:
    write_in_order = execute.write_in_order

    def write(slot: Any, writes: Any) -> None:
        write_in_order(slot, writes)
        for file, line in writes:
            kernel.attribute_written(file.parent.resolve() / file.name, line)

    _replace(write_in_order, write)


def _wrap_ledger(trace: int) -> None:
    append = LedgerFile.append

    def counted(ledger: LedgerFile, data: bytes) -> None:
        os.write(trace, f"ledger - {len(data)}\n".encode())
        append(ledger, data)

    LedgerFile.append = counted


def main(root: Path, service: str) -> None:
    sys.addaudithook(refuse_real_sysfs)
    kernel, trace = StandInKernel(root), os.open(root / TRACE, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    _use_root(root)
    _wrap_config_space(kernel, trace)
    _wrap_attributes(kernel)
    _wrap_hand_overs(kernel)
    _wrap_ledger(trace)
    del sys.argv[1:]
    runpy.run_module(f"holdfast.services.{service}", run_name="__main__")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])

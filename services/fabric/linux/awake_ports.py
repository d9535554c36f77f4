"""Keep the ports of a lease from runtime suspend, as the kernel does during its own resets (pm_runtime_get_sync).

Linux saves a port's registers when it suspends it. Under a lease that copy would have the mask, and user space cannot
correct it. Since Linux 6.19 every later recovery of the port restores the copy, so DPC could stay disabled. A port in
D3cold also takes the link away from a hold's tool. Test: test_linux_awake_ports.py.

A file in the run directory marks each port whose `power/control` was `auto`, so the next fabric can write that back.
"""

import asyncio
import threading
from collections import defaultdict
from collections.abc import Collection
from pathlib import Path
from typing import Final

import structlog

from holdfast.shared.handover.slot import read_attribute
from holdfast.shared.linux import HostUnreadableError, PciSysfs, SysfsError, parse_address_or_none, write_text
from holdfast.shared.pcie import Address

_MARK_PREFIX: Final = "awake-"
_MAX_WAIT_S: Final = 2.0  # the write needs the port's device lock, which a reset by the kernel can hold for a minute

_log = structlog.get_logger()


class AwakePorts:
    """The ports that the fabric keeps awake."""

    def __init__(self, files: PciSysfs, run_dir: Path) -> None:
        self._files = files
        self._run_dir = run_dir
        names = (file.name.removeprefix(_MARK_PREFIX) for file in run_dir.glob(f"{_MARK_PREFIX}*"))
        self._wanted = frozenset(filter(None, map(parse_address_or_none, names)))
        self._locks: defaultdict[Address, threading.Lock] = defaultdict(threading.Lock)

    async def keep(self, ports: Collection[Address]) -> None:
        """Keep exactly these ports awake. Only the ports that have changed since the last call are accessed."""
        changed = self._wanted.symmetric_difference(ports)
        self._wanted = frozenset(ports)
        loop = asyncio.get_running_loop()
        writes = [
            loop.run_in_executor(None, self._apply, port, self._locks[port])
            for port in sorted(changed)
            if port in self._locks or self._mark(port).exists() or (port in ports and self._may_suspend(port))
        ]
        if writes:
            await asyncio.wait(writes, timeout=_MAX_WAIT_S)

    def _apply(self, port: Address, lock: threading.Lock) -> None:
        """Bring one port into the state that is wanted by now. An earlier call may still be blocked."""
        with lock:
            try:
                if port not in self._wanted:
                    if self._mark(port).exists() and self._control(port).exists():
                        write_text(self._control(port), "auto")
                    self._mark(port).unlink(missing_ok=True)
                elif self._may_suspend(port):
                    self._mark(port).touch()
                    write_text(self._control(port), "on")
            except (OSError, SysfsError, HostUnreadableError) as error:
                _log.warning("cannot change whether a port may suspend", port=str(port), why=str(error))

    def _may_suspend(self, port: Address) -> bool:
        return read_attribute(self._control(port)) == "auto"

    def _control(self, port: Address) -> Path:
        return self._files.function_directory(port) / "power/control"

    def _mark(self, port: Address) -> Path:
        return self._run_dir / f"{_MARK_PREFIX}{port}"

"""Notify systemd of a service's state (sd_notify(3)).

The service is reported as ready when /readyz succeeds; otherwise the status line of `systemctl status` gives the
reason. Each message is also a watchdog ping, so systemd restarts a process whose event loop hangs.
"""

import contextlib
import os
import socket
from typing import Final

from holdfast.shared.runtime import timeouts
from holdfast.shared.runtime._tasks import sleep_until_tick

from ._health import ProcessHealth

_NOTIFY_SOCKET_VARIABLE: Final = "NOTIFY_SOCKET"  # a leading `@` in it denotes an abstract address
_STARTING_INTERVAL_S: Final = 1.0


def is_run_by_systemd() -> bool:
    """Return whether systemd supervises this process."""
    return bool(os.environ.get(_NOTIFY_SOCKET_VARIABLE))


def notify_systemd(*assignments: str) -> None:
    """Send the assignments to systemd, if it listens. Never blocks; a message may be lost."""
    address = os.environ.get(_NOTIFY_SOCKET_VARIABLE)
    if address:
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.setblocking(False)
            manager.connect(f"\0{address[1:]}" if address.startswith("@") else address)
            manager.send("\n".join(assignments).encode())


async def notify_systemd_periodically(health: ProcessHealth) -> None:
    """Send the readiness and a watchdog ping every second or two, until cancelled."""
    while is_run_by_systemd() and not health.stopping:
        readiness = health.readiness()
        status = "ready" if readiness.ready else f"waiting: {'; '.join(readiness.reasons)}"
        assignments = ["WATCHDOG=1", f"STATUS={status}"]
        if readiness.ready:
            assignments.append("READY=1")
        notify_systemd(*assignments)
        await sleep_until_tick(timeouts.IDLE_TICK_S if readiness.ready else _STARTING_INTERVAL_S)

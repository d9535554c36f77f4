"""Services start in the guest within a second: a process that has imported them already forks, and becomes each of them.

The processor is emulated, and Python needs half a minute there for the imports.
"""

from __future__ import annotations

import json
import os
import runpy
import shlex
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:  # in the guest this file is run by itself
    from .guest import Guest

_ORDERS: Final = "/run/nursery"
_SERVICES: Final = ("fabric", "kernel")


def prepare(guest: Guest) -> None:
    """Begin the imports in the background, unless that has been done."""
    if guest.start(f"mkfifo {_ORDERS}").ended()[0] == 0:
        guest.start(f"exec {sys.executable} -m {__name__} 2> /run/nursery.log")


def start(guest: Guest, service: str, log: str, environment: Mapping[str, str]) -> None:
    """Start a service that writes to `log`; its process id stands in /run/SERVICE.pid."""
    prepare(guest)
    order = json.dumps([service, log, dict(environment)])
    guest.start(f"echo {shlex.quote(order)} > {_ORDERS}")  # which waits until somebody reads


def _become(service: str, log: str, environment: dict[str, str]) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.setsid()
    output = os.open(log, os.O_WRONLY | os.O_APPEND)
    os.dup2(output, sys.stdout.fileno())
    os.dup2(output, sys.stderr.fileno())
    os.environ.update(environment)
    sys.argv = [service]
    Path(f"/run/{service}.pid").write_text(f"{os.getpid()}\n")
    runpy.run_module(f"services.{service}", run_name="__main__")


def _serve() -> None:
    absent: dict[str, Any] = sys.modules
    absent["rich"] = None  # for tracebacks in colour, which take a quarter of the time
    for service in _SERVICES:
        runpy.run_module(f"services.{service}", run_name=__file__)  # which is not to start it
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for those who have ended
    with os.fdopen(os.open(_ORDERS, os.O_RDWR), closefd=False) as orders:  # it stays open, whoever writes
        for order in orders:
            if os.fork() == 0:
                _become(*json.loads(order))


if __name__ == "__main__":
    _serve()

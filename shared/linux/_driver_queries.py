"""Queries that take a lock of the kernel or call into a driver, and so can block for as long as a driver hangs."""

import array
import contextlib
import errno
import fcntl
import struct
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, TypeVar

from ._sysfs import HostUnreadableError

_TIMEOUT_S: Final = 1.0
_SIOCETHTOOL: Final = 0x8946  # linux include/uapi/linux/sockios.h
_ETHTOOL_GMSGLVL: Final = 0x7  # needs no privilege, and no driver accesses its hardware for it
_IFREQ_BYTES: Final = 40

T = TypeVar("T")
_blocked_by_kind: dict[str, threading.Thread] = {}


def query_with_timeout(kind: str, query: Callable[[Path], Iterable[T]], directory: Path) -> tuple[T, ...]:
    """Return the results that a query has produced in time; none while an earlier one of its kind is blocked.

    A delay is no evidence: the lock is shared by all devices of the kind, and is often held on a busy host.
    """
    if (blocked := _blocked_by_kind.get(kind)) is not None and blocked.is_alive():
        return ()
    results: list[T] = []

    def run() -> None:
        with contextlib.suppress(OSError, HostUnreadableError):
            results.extend(query(directory))

    thread = threading.Thread(target=run, name=f"query {kind}", daemon=True)
    thread.start()
    thread.join(_TIMEOUT_S)
    if thread.is_alive():
        _blocked_by_kind[kind] = thread
    return tuple(results)


def is_interface_attached(name: str, index: int) -> bool | None:
    """Return whether a driver has not detached its interface; None if this network namespace lacks it. Raises OSError.

    Sysfs does not show that state, but the kernel refuses every ethtool command for a detached interface.
    """
    import socket  # noqa: PLC0415 - slow to load, and not needed for a dump

    command = array.array("I", (_ETHTOOL_GMSGLVL, 0))
    request = struct.pack("16sP", name.encode(errors="surrogateescape"), command.buffer_info()[0])
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as any_socket:
        try:
            fcntl.ioctl(any_socket, _SIOCETHTOOL, request.ljust(_IFREQ_BYTES, b"\0"))
            is_attached = True
        except OSError as error:
            is_attached = error.errno != errno.ENODEV
    try:
        return is_attached if socket.if_nametoindex(name) == index else None
    except OSError:  # it was renamed, moved or removed meanwhile, which has the same error code
        return None

"""Keep the owner, mode and ACL of a function's VFIO nodes, which the kernel deletes when it unbinds the driver."""

import contextlib
import os
import stat
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import structlog

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import NodeAccess

from ._device_users import vfio_nodes
from ._sysfs import PciSysfs

_ACL_ATTRIBUTE: Final = "system.posix_acl_access"
_UDEV_WAIT_S: Final = 2.0
_UDEV_POLL_S: Final = 0.01

_log = structlog.get_logger()


def read_vfio_access(files: PciSysfs, function: Address) -> tuple[NodeAccess, ...]:
    """Return the access to each VFIO node of a function."""
    found = []
    for node, is_group in _list_nodes(files, function):
        with contextlib.suppress(OSError):  # it has no such node
            status = node.stat()
            found.append(
                NodeAccess(is_group, status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode), _read_acl(node))
            )
    return tuple(found)


def restore_vfio_access(files: PciSysfs, function: Address, saved: Iterable[NodeAccess]) -> None:
    """Give the new nodes of a function the access of its old ones. This may wait for udev, and logs a failure."""
    access_by_kind = {access.is_group: access for access in saved}
    for node, is_group in _list_nodes(files, function) if access_by_kind else ():
        if is_group in access_by_kind and node.exists():
            try:
                _wait_for_udev(files.root, node)
                _set_access(node, access_by_kind[is_group])
            except OSError as error:
                _log.warning("cannot restore the owner of a VFIO node", file=str(node), why=error.strerror)


def _list_nodes(files: PciSysfs, function: Address) -> Iterator[tuple[Path, bool]]:
    for name in vfio_nodes(files, function):
        yield files.root / "dev" / name, not name.startswith("vfio/devices/")


def _read_acl(node: Path) -> bytes:
    try:
        return os.getxattr(node, _ACL_ATTRIBUTE)
    except OSError:  # it has none
        return b""


def _set_access(node: Path, access: NodeAccess) -> None:
    os.chown(node, os.geteuid(), access.gid)  # without CAP_FOWNER, only its owner may change the mode
    if access.acl:
        os.setxattr(node, _ACL_ATTRIBUTE, access.acl)
    elif _read_acl(node):
        os.removexattr(node, _ACL_ATTRIBUTE)
    node.chmod(access.mode)
    os.chown(node, access.uid, access.gid)


def _wait_for_udev(root: Path, node: Path) -> None:
    """Wait until udevd has applied its rules to a new node, which would otherwise undo the restore."""
    status = node.stat()
    record = root / f"run/udev/data/c{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"
    deadline = time.monotonic() + _UDEV_WAIT_S
    while (root / "run/udev/control").exists() and time.monotonic() < deadline:
        with contextlib.suppress(FileNotFoundError):
            if record.stat().st_mtime_ns >= status.st_mtime_ns:
                return
        time.sleep(_UDEV_POLL_S)

"""Find out whether a process of a tool has a held card open or mapped. The hold must not end under it."""

import os
import stat
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

from .processes import PROC

_PATHS_TO_ANY_CARD: Final = ("/proc/bus/pci/", "anon_inode:[vfio-device]")
# Documentation/admin-guide/devices.txt
_TERMINAL_MAJORS: Final = frozenset({4, 5, *range(136, 144)})
_UNRELATED_NODES: Final = frozenset(
    {(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (1, 11), (10, 200), (10, 229), (10, 232)}
)  # null, zero, full, random, urandom, kmsg, tun, fuse, kvm


def may_use_card(pid: int, ports: Collection[str]) -> bool:
    """Return whether a process may be using a device below one of these ports. This can block on a hung process.

    A process that cannot be inspected counts, and so does a node that sysfs ties to no card, such as /dev/nvidia0.
    """
    try:
        return any(may_lead_to_card(name, file, ports) for name, file in _list_files(PROC / str(pid)))
    except PermissionError:
        return True
    except OSError:  # it has exited
        return False


def _list_files(process: Path) -> Iterator[tuple[str, Path]]:
    """Yield the name of each file that is open or mapped, and a path that leads to it. Raises OSError."""
    for link in (process / "fd").iterdir():
        try:
            yield str(link.readlink()), link
        except FileNotFoundError:
            continue
    lines = os.fsdecode((process / "maps").read_bytes()).splitlines()
    for name in {fields[5] for line in lines if len(fields := line.split(maxsplit=5)) > 5}:  # noqa: PLR2004
        yield name, process / "root" / name.lstrip("/")


def may_lead_to_card(name: str, file: Path, ports: Collection[str], *, counts_untied: bool = True) -> bool:
    """Return whether a file may belong to a device below one of these ports. `file` leads to it. Raises OSError.

    `counts_untied`: the answer for a node that sysfs ties to no PCI device.
    """
    if name.startswith(_PATHS_TO_ANY_CARD):
        return True
    if name.startswith("/sys/"):
        return any(port in Path(name).parts for port in ports)
    if not name.startswith("/dev/"):
        return False
    try:
        status = file.stat()
    except FileNotFoundError:
        return False
    major, minor = os.major(status.st_rdev), os.minor(status.st_rdev)
    if stat.S_ISBLK(status.st_mode):
        kind = "block"
    elif stat.S_ISCHR(status.st_mode) and major not in _TERMINAL_MAJORS and (major, minor) not in _UNRELATED_NODES:
        kind = "char"
    else:
        return False
    device = Path(f"/sys/dev/{kind}/{major}:{minor}").resolve().parts
    return any(port in device for port in ports) or (
        counts_untied and not any(part.startswith("pci") for part in device)
    )

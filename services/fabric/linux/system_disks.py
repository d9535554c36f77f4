"""Find the disks without which Holdfast cannot run: those of its programs, its state and the swap space."""

import contextlib
import os
import sys
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from holdfast.shared.handover.disks import may_carry_disk
from holdfast.shared.handover.slot import SysfsSlot
from holdfast.shared.linux import HostUnreadableError, PciSysfs, read_text
from holdfast.shared.pcie import Address

from .use_readers import read_host_uses
from .uses import HostUses, Mount, functions_of_disks

_SYSTEM_DIRECTORIES: Final = ("/usr/lib", "/var/lib/private/holdfast-nats", "/var/log/journal", sys.prefix)
_STRIPED_LEVELS: Final = {"linear": 0, "raid0": 0, "raid4": 1, "raid5": 1, "raid6": 2}  # with the members they may lose


class SystemDisks:
    """The system's own disks on one host. All methods but `may_be_below` block, and belong in a thread."""

    def __init__(self, files: PciSysfs, ledger: Path) -> None:
        self._files, self._ledger = files, ledger
        self._ports: set[str] | None = None  # above those disks at the last reading; None if unknown

    def may_be_below(self, slot: Address) -> bool:
        """Return whether one of the disks may have been below a slot at the last reading."""
        return self._ports is None or str(slot) in self._ports

    def select_slots(self, slots: Collection[Address]) -> list[Address]:
        """Return those of the slots that one of the disks may be below."""
        try:
            self._record_ports(read_host_uses(self._files, ()))
        except HostUnreadableError:
            self._ports = None
        candidates = filter(self.may_be_below, slots)
        return [slot for slot in candidates if may_carry_disk(SysfsSlot(self._files.root, str(slot)))]

    def find_lost_mounts(self, uses: HostUses, functions: frozenset[Address]) -> set[str]:
        """Return the mount points of `/` and the ledger that would be lost with these functions. It is a reading too."""
        self._record_ports(uses)
        return _find_lost_vital_mounts(self._files.root, uses, self._ledger, functions)

    def _record_ports(self, uses: HostUses) -> None:
        functions = _find_system_functions(self._files.root, uses, self._ledger)
        paths = (self._files.function_directory(function).resolve() for function in functions or ())
        self._ports = None if functions is None else {name for path in paths for name in path.parts}


def _find_system_functions(root: Path, uses: HostUses, ledger: Path) -> frozenset[Address] | None:
    """Return the functions below those disks. None: any may be, because sysfs does not show it, as for ZFS or iSCSI."""
    swap_files = (line.split()[0] for line in (read_text(root / "proc/swaps") or "").splitlines()[1:])
    mounts = (
        *_find_vital_mounts(uses, ledger),
        *(_find_mount(uses, Path(path)) for path in (*_SYSTEM_DIRECTORIES, *swap_files)),
    )
    by_mount = [frozenset() if mount is None else functions_of_disks(uses.disks, mount.disks) for mount in mounts]
    return functions_of_disks(uses.disks, uses.swaps).union(*by_mount) if all(by_mount) else None


def _find_lost_vital_mounts(root: Path, uses: HostUses, ledger: Path, functions: frozenset[Address]) -> set[str]:
    is_lost = partial(_is_lost, root, uses, functions)
    mounts = filter(None, _find_vital_mounts(uses, ledger))
    lost = [mount.disks for mount in mounts if mount.disks and all(map(is_lost, mount.disks))]
    return {mount.mount_point for mount in uses.mounts if mount.disks in lost}


def _is_lost(root: Path, uses: HostUses, functions: frozenset[Address], name: str) -> bool:
    """Return whether a block device is known not to survive without these functions."""
    if (disk := uses.disks.get(name)) is None or not disk.backing_devices:
        return disk is not None and bool(disk.functions) and disk.functions <= functions
    array = root / "sys/class/block" / name / "md"
    states = {member: read_text(array / f"dev-{member}/state") or "in_sync" for member in disk.backing_devices}
    losses = [_is_lost(root, uses, functions, member) for member, state in states.items() if "in_sync" in state]
    tolerated = _STRIPED_LEVELS.get(read_text(array / "level") or "")
    if (read_text(array.with_name("dm") / "uuid") or "").startswith("LVM-"):
        legs = (uses.disks[member].name for member in disk.backing_devices & uses.disks.keys())
        tolerated = None if any("_rimage_" in leg or "_mimage_" in leg for leg in legs) else 0
    missing = sum(losses) + int(read_text(array / "degraded") or 0)
    return any(losses) and (all(losses) or (tolerated is not None and missing > tolerated))


def _find_vital_mounts(uses: HostUses, ledger: Path) -> Iterator[Mount | None]:
    yield _find_mount(uses, Path("/"))
    number = ""
    with contextlib.suppress(OSError):  # in a container, only the device number leads to the host's mount
        device = ledger.parent.stat().st_dev
        number = f"{os.major(device)}:{os.minor(device)}"
    by_number = (mount for mount in uses.mounts if any(uses.disks[name].major_minor == number for name in mount.disks))
    yield next(by_number, None) or _find_mount(uses, ledger.absolute())


def _find_mount(uses: HostUses, path: Path) -> Mount | None:
    above = (mount for mount in reversed(uses.mounts) if path.is_relative_to(mount.mount_point))
    return max(above, key=lambda mount: len(mount.mount_point), default=None)

"""Find the disks without which Holdfast cannot run: those of its programs, its state and the swap space."""

import contextlib
import os
import sys
from collections.abc import Collection, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from holdfast.shared.handover.disks import may_carry_disk
from holdfast.shared.handover.slot import SysfsSlot
from holdfast.shared.linux import HostUnreadableError, PciSysfs, read_text
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Use, UseKind

from .use_readers import read_host_uses
from .uses import HostUses, Mount, functions_of_disks

_SYSTEM_DIRECTORIES: Final = ("/usr/lib", "/var/lib/private/holdfast-nats", "/var/log/journal", sys.prefix)
_LOCAL_DISKS: Final = ("loop", "ram", "zram", "pmem", "mmcblk", "vd", "xvd")
_REMOTE_TYPES: Final = ("nfs", "ceph", "cifs", "smb", "lustre")
_DEVICELESS_TYPES: Final = frozenset({"rootfs", "tmpfs", "devtmpfs", "ramfs", "autofs", "9p", "virtiofs"})
_STRIPED_LEVELS: Final = {"linear": 0, "raid0": 0, "raid4": 1, "raid5": 1, "raid6": 2}  # with the members they may lose


class SystemDisks:
    """The system's own disks on one host. All methods block, and belong in a thread."""

    def __init__(self, files: PciSysfs, ledger: Path) -> None:
        self._files = files
        self._ledger = ledger

    def select_slots(self, slots: Collection[Address]) -> list[Address]:
        """Return those of the slots that one of the disks may be below."""
        with contextlib.suppress(HostUnreadableError):
            functions, hidden = _find_system_functions(read_host_uses(self._files, ()), self._ledger)
            ports = {name for item in functions for name in self._files.function_directory(item).resolve().parts}
            slots = [slot for slot in slots if hidden or str(slot) in ports]
        return [slot for slot in slots if may_carry_disk(SysfsSlot(self._files.root, str(slot)))]

    def mark_uses(self, uses: Iterable[Use], host: HostUses, functions: frozenset[Address]) -> tuple[Use, ...]:
        """Return the uses of these functions with `is_vital` and `is_system`."""
        vital = _find_lost_vital_mounts(self._files.root, host, self._ledger, functions)
        system, hidden = _find_system_functions(host, self._ledger)
        suspects = {kind for mount in hidden for kind in _list_possible_uses(mount)}
        disks = functions_of_disks(host.disks, host.disks)

        def mark(use: Use) -> Use:
            is_suspect = use.kind in suspects and (use.kind is UseKind.NETWORK_INTERFACE or use.function in disks)
            is_system = use.function in system and use.kind is not UseKind.DRIVER_BOUND
            return msgspec.structs.replace(
                use, is_vital=use.name in vital, is_system=is_system or (None if is_suspect else False)
            )

        return tuple(map(mark, uses))


def _list_possible_uses(mount: Mount) -> tuple[UseKind, ...]:
    """Return the kinds of use behind which a file system may hide, if sysfs does not lead to its functions."""
    if mount.fs_type.startswith(_REMOTE_TYPES) or not all(disk.startswith(_LOCAL_DISKS) for disk in mount.disks):
        return (UseKind.NETWORK_INTERFACE,)
    is_explained = mount.disks or mount.layers or mount.fs_type in _DEVICELESS_TYPES
    return () if is_explained else (UseKind.EXCLUSIVELY_CLAIMED, UseKind.VOLUME_MEMBER)


def _find_system_functions(uses: HostUses, ledger: Path) -> tuple[frozenset[Address], list[Mount]]:
    """Return the functions below those disks, and the mounts whose functions sysfs does not show (ZFS, iSCSI)."""
    others = (mount for mount in uses.other_mounts if mount.fs_type not in _DEVICELESS_TYPES)
    uses = msgspec.structs.replace(uses, mounts=(*others, *uses.mounts))
    paths = (*_SYSTEM_DIRECTORIES, *uses.swap_paths)
    found = (*_find_vital_mounts(uses, ledger), *(_find_mount(uses, Path(path)) for path in paths))
    mounts = [mount or Mount("/", "rootfs", frozenset()) for mount in found]
    mounts += filter(None, [_find_mount(uses, Path(layer)) for mount in mounts for layer in mount.layers])
    functions = functions_of_disks(uses.disks, {*uses.swaps}.union(*(mount.disks for mount in mounts)))
    return functions, [mount for mount in mounts if not functions_of_disks(uses.disks, mount.disks)]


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
    missing = losses.count(True) + int(read_text(array / "degraded") or 0)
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

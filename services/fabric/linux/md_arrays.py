"""Read which members an md array has given up or can spare, and find those that can be added again."""

import contextlib
import os
import uuid
from pathlib import Path
from typing import Final

from holdfast.shared.linux import list_directory, read_text

_REDUNDANT_LEVELS: Final = frozenset({"raid1", "raid4", "raid5", "raid6", "raid10"})
_CONTAINERS: Final = frozenset({"external:imsm", "external:ddf"})  # only the arrays in them have data
# include/uapi/linux/raid/md_p.h, struct mdp_superblock_1
_MAGIC_AND_VERSION: Final = bytes.fromhex("fc4e2ba901000000")
_UUID_FIELD: Final = slice(16, 32)
_BLOCK: Final = 4096


def read_members(disk: Path) -> tuple[frozenset[str], frozenset[str]]:
    """Return the members to which an array sends no I/O any more, and those of which it could lose any one."""
    array = disk / "md"
    members = (name for name in list_directory(array) if name.startswith("dev-"))
    states = {name.removeprefix("dev-"): read_text(array / name / "state") or "" for name in members}
    if read_text(array / "metadata_version") in _CONTAINERS:
        return frozenset(states), frozenset()
    failed = frozenset(name for name, state in states.items() if "faulty" in state)
    in_sync = {name for name, state in states.items() if "in_sync" in state} - failed
    spares = {name for name, state in states.items() if "journal" not in state} - failed - in_sync
    return failed, frozenset({*spares, *_list_redundant(array, in_sync)})


def is_inactive_array(disk: Path) -> bool:
    """Return whether a block device is an md array that has not started. md refuses to fail a member of it."""
    return read_text(disk / "md/array_state") == "inactive"


def _list_redundant(array: Path, in_sync: set[str]) -> set[str]:
    """Return the members whose data the others have. md learns of a dead drive only from its next I/O."""
    level = read_text(array / "level") if len(in_sync) > 1 else None
    if level not in _REDUNDANT_LEVELS:
        return set()
    stopped = {name for name in in_sync if _is_stopped(array / f"dev-{name}/block")}
    if level == "raid1":
        return {name for name in in_sync if in_sync - stopped - {name}}
    if _is_degraded(array) or read_text(array / "sync_action") in {"resync", "reshape"}:
        return set()
    return {name for name in in_sync if stopped <= {name}}


def _is_stopped(member: Path) -> bool:
    """Return whether a disk or partition has a controller or SCSI device, or several, and none of them runs."""
    device = member / ("../device" if (member / "partition").exists() else "device")
    controllers = (device / name for name in list_directory(device) if name.startswith("nvme"))  # with multipath
    states = {read_text(item / "state") for item in (device, *controllers)} - {None}
    return bool(states) and states.isdisjoint({"live", "running"})


def _is_degraded(array: Path) -> bool:
    return (read_text(array / "degraded") or "0") != "0"


def list_degraded_arrays(root: Path) -> dict[str, str]:
    """Return the name of each array that lacks a member, by its UUID. Sysfs has that since Linux 5.9."""
    arrays = filter(_is_degraded, (root / "sys/class/block").glob("md*/md"))
    return {identifier: array.parent.name for array in arrays if (identifier := read_text(array / "uuid"))}


def read_array_uuid(node: Path) -> str | None:
    """Return the UUID in a superblock of format 1.0, 1.1 or 1.2. This blocks if the disk does not work."""
    with contextlib.suppress(OSError), node.open("rb", buffering=0) as disk:
        for offset in (_BLOCK, 0, (disk.seek(0, os.SEEK_END) - 2 * _BLOCK) // _BLOCK * _BLOCK):
            if (data := os.pread(disk.fileno(), _UUID_FIELD.stop, offset)).startswith(_MAGIC_AND_VERSION):
                return str(uuid.UUID(bytes=data[_UUID_FIELD]))
    return None

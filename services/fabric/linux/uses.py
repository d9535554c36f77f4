"""Determine which uses a reset below a port would break, from the data that was read from the host. No I/O.

The kernel reports whether a disk is in use (`DiskClaims`). Sysfs and /proc name the user, but not in every case.

A disk may be in use through many layers: a filesystem on a volume on a mirror on a partition. Only the top of that
chain is reported, because the operator knows it by that name, and only once however often it is mounted.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Use, UseKind

_PCIEPORT_DRIVER: Final = "pcieport"  # bound to the ports themselves; the mask covers it


class BlockDevice(msgspec.Struct, frozen=True, kw_only=True):
    """A block device: a disk, a partition, or a volume made of others."""

    name: str  # the familiar name: nvme0n1p1, or vg-root for a volume
    dev_node: str = ""  # below /dev
    major_minor: str = ""  # major:minor
    functions: frozenset[Address] = frozenset()  # through which it is attached
    backing_devices: frozenset[str] = frozenset()  # the block devices directly below it
    is_volume: bool = False  # of device mapper, md, bcache …


class Mount(msgspec.Struct, frozen=True):
    """A mounted filesystem."""

    mount_point: str
    fs_type: str  # ext4 …
    disks: frozenset[str]  # the block devices that it is on


class DeviceInUse(msgspec.Struct, frozen=True):
    """Any other use of functions, such as an interface that is up or a device node that a program has open."""

    kind: UseKind
    name: str
    functions: frozenset[Address]
    detail: str


class HostUses(msgspec.Struct, frozen=True, kw_only=True):
    """The uses that were read from sysfs and /proc. Block devices are keyed by kernel name: nvme0n1p1, dm-0."""

    drivers: Mapping[Address, str] = {}
    disks: Mapping[str, BlockDevice] = {}
    mounts: tuple[Mount, ...] = ()
    swaps: tuple[str, ...] = ()
    devices: tuple[DeviceInUse, ...] = ()


class DiskClaims(msgspec.Struct, frozen=True, kw_only=True):
    """The block devices that are claimed exclusively, and the disks for which that is unknown, with the reason."""

    claimed: frozenset[str] = frozenset()
    unknown_reasons: Mapping[str, str] = {}


def list_uses(host_uses: HostUses, claims: DiskClaims, functions: frozenset[Address]) -> tuple[Use, ...]:
    """Return every use of these functions."""
    return tuple(use for use in _all_uses(host_uses, claims) if use.function in functions)


def _all_uses(host_uses: HostUses, claims: DiskClaims) -> Iterator[Use]:
    for function, driver in host_uses.drivers.items():
        if driver != _PCIEPORT_DRIVER:
            yield Use(function=function, kind=UseKind.DRIVER_BOUND, name=driver)
    for device in (*_used_disks(host_uses), *_claimed_disks(host_uses, claims), *host_uses.devices):
        for function in sorted(device.functions):
            yield Use(function=function, kind=device.kind, name=device.name, detail=device.detail)


def _used_disks(host_uses: HostUses) -> Iterator[DeviceInUse]:
    disks, reported = host_uses.disks, set(host_uses.swaps)
    for mount in host_uses.mounts:
        unreported = sorted(mount.disks - reported)
        reported |= mount.disks
        if unreported:
            detail = f"{mount.mount_point} ({mount.fs_type} on {', '.join(disks[disk].name for disk in unreported)})"
            yield DeviceInUse(UseKind.MOUNTED, mount.mount_point, functions_of_disks(disks, unreported), detail)
    for swap in host_uses.swaps:
        name = disks[swap].name
        yield DeviceInUse(UseKind.SWAP, name, functions_of_disks(disks, [swap]), f"swap on {name}")
    below_another = {part for disk in disks.values() for part in disk.backing_devices}
    for key in sorted(disks.keys() - reported - below_another):
        if disks[key].is_volume:
            name = disks[key].name
            yield DeviceInUse(UseKind.VOLUME_MEMBER, name, functions_of_disks(disks, [key]), f"volume {name}")


def _claimed_disks(host_uses: HostUses, claims: DiskClaims) -> Iterator[DeviceInUse]:
    """Yield the disks that are claimed by an unidentified user, and those whose state is unknown."""
    volumes = (disk for disk in host_uses.disks.values() if disk.is_volume)
    named = frozenset(host_uses.swaps).union(
        *(mount.disks for mount in host_uses.mounts), *(disk.backing_devices for disk in volumes)
    )
    for key in sorted(claims.claimed):
        if not named & {key, *host_uses.disks[key].backing_devices}:
            detail = (
                f"{key} is held open exclusively, for example by a storage pool (ZFS, bcachefs) or as a filesystem log"
            )
            yield DeviceInUse(UseKind.EXCLUSIVELY_CLAIMED, key, host_uses.disks[key].functions, detail)
    for key, why in claims.unknown_reasons.items():
        detail = f"cannot determine whether {key} is in use ({why})"
        yield DeviceInUse(UseKind.EXCLUSIVELY_CLAIMED, key, host_uses.disks[key].functions, detail)


def functions_of_disks(disks: Mapping[str, BlockDevice], names: Iterable[str]) -> frozenset[Address]:
    """Return the functions through which these block devices, and all devices below them, are attached."""
    functions: set[Address] = set()
    queue, visited = list(names), set[str]()
    while queue:
        name = queue.pop()
        if name in disks and name not in visited:
            visited.add(name)
            functions |= disks[name].functions
            queue += disks[name].backing_devices
    return frozenset(functions)

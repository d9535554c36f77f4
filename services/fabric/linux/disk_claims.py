"""Ask the kernel whether a disk is in use, whatever the user is, and keep it unused.

Filesystems, RAID, storage pools and swap all claim their block device exclusively, and so will future users. Another
exclusive open then fails with EBUSY (block/bdev.c, bd_prepare_to_claim). For a whole disk it also fails if one of its
partitions is claimed, and a claim on the disk excludes one on any partition. The probe opens the device read-only.
"""

import asyncio
import contextlib
import errno
import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from holdfast.shared.linux import BlockingCallRunner, CallTimeoutError
from holdfast.shared.pcie import Address
from holdfast.shared.runtime import timeouts

from .uses import BlockDevice, DiskClaims

# O_NONBLOCK: an optical drive neither closes its tray nor fails for lack of a medium.
_EXCLUSIVE_OPEN_FLAGS: Final = os.O_RDONLY | os.O_EXCL | os.O_NONBLOCK | os.O_CLOEXEC
_NO_MEDIUM_ERRNOS: Final = frozenset({errno.ENODEV, errno.ENXIO, errno.ENOMEDIUM})  # the disk or its medium is gone


class _OwnClaim(NamedTuple):
    """The claims of this process on one disk."""

    functions: frozenset[Address]
    inode: int | None  # of the disk's directory in sysfs; another disk of the same name has another
    descriptors: dict[str, int]  # of the disk itself, or else of its unused partitions


class DiskClaimProbe:
    """Accesses each disk in a thread, because an open or close blocks while the driver recovers from a disk error."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._calls = BlockingCallRunner()
        self._own_claims: dict[str, _OwnClaim] = {}  # by disk; only that disk's thread changes an entry

    @property
    def claimed_functions(self) -> frozenset[Address]:
        """The functions with a disk that this process has claimed."""
        return frozenset().union(*(claim.functions for claim in tuple(self._own_claims.values())))

    async def find_claims(
        self, disks: Mapping[str, BlockDevice], functions: frozenset[Address], *, keeps_claims: bool = False
    ) -> DiskClaims:
        """Return the claims of others on the disks that are attached through these functions.

        `keeps_claims`: this process claims all their other block devices, until `release`.
        """
        whole_disks = [name for name, disk in disks.items() if disk.functions & functions and not disk.backing_devices]
        results = await asyncio.gather(*(self._probe_disk(name, disks, keeps=keeps_claims) for name in whole_disks))
        return DiskClaims(
            claimed=frozenset().union(*(claimed for claimed in results if not isinstance(claimed, str))),
            unknown_reasons={name: why for name, why in zip(whole_disks, results, strict=True) if isinstance(why, str)},
        )

    async def release(self, needed: frozenset[Address]) -> None:
        """End the claims on the disks that have gone, or that are not attached through one of these functions."""
        for disk, claim in tuple(self._own_claims.items()):
            if needed.isdisjoint(claim.functions) or claim.inode != self._read_inode(disk):
                with contextlib.suppress(CallTimeoutError):  # the next call tries again
                    await self._calls.run(disk, partial(self._close, disk), timeout_s=timeouts.HARDWARE_TIMEOUT_S)

    async def _probe_disk(self, disk: str, disks: Mapping[str, BlockDevice], *, keeps: bool) -> frozenset[str] | str:
        """Return the claimed block devices of a disk, or the reason why that is unknown."""
        try:
            probe = partial(self._claim_unused, disk, disks, keeps=keeps)
            return await self._calls.run(disk, probe, timeout_s=timeouts.HARDWARE_TIMEOUT_S)
        except (CallTimeoutError, OSError) as error:
            return str(error)

    def _claim_unused(self, disk: str, disks: Mapping[str, BlockDevice], *, keeps: bool) -> frozenset[str]:
        """Return the partitions of a disk that others have claimed, or the disk itself if it is claimed whole."""
        inode = self._read_inode(disk)
        if disk in self._own_claims and self._own_claims[disk].inode != inode:
            self._close(disk)
        own = self._own_claims.get(disk, _OwnClaim(disks[disk].functions, inode, {}))

        def is_claimed_by_other(name: str) -> bool:
            if name in own.descriptors:
                return False
            try:
                descriptor = claim_block_device(self._root / "dev" / disks[name].dev_node, disks[name].major_minor)
            except OSError as error:
                if error.errno not in {errno.EBUSY, *_NO_MEDIUM_ERRNOS}:
                    raise
                return error.errno == errno.EBUSY
            if keeps:
                own.descriptors[name] = descriptor
                self._own_claims[disk] = own
            else:
                os.close(descriptor)
            return False

        if not is_claimed_by_other(disk):
            return frozenset()
        has_own_partition = bool(own.descriptors)  # that alone makes the disk busy
        partitions = [name for name, other in disks.items() if disk in other.backing_devices and not other.is_volume]
        claimed = frozenset(filter(is_claimed_by_other, partitions))
        return claimed if claimed or has_own_partition else frozenset({disk})

    def _close(self, disk: str) -> None:
        claim = self._own_claims.pop(disk, None)
        for descriptor in () if claim is None else claim.descriptors.values():
            with contextlib.suppress(OSError):  # the descriptor is closed all the same
                os.close(descriptor)

    def _read_inode(self, disk: str) -> int | None:
        try:
            return (self._root / "sys/class/block" / disk).stat().st_ino
        except OSError:
            return None


def claim_block_device(node: Path, number: str) -> int:
    """Open a block device exclusively, and return the descriptor. Raises OSError, with EBUSY if it is claimed."""
    device_number = node.stat().st_rdev
    if f"{os.major(device_number)}:{os.minor(device_number)}" != number:
        raise FileNotFoundError(errno.ENOENT, f"not block device {number}", str(node))
    return os.open(node, _EXCLUSIVE_OPEN_FLAGS)

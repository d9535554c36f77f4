"""Ask the kernel whether a disk is in use, whatever the user is.

Filesystems, RAID, storage pools and swap all claim their block device exclusively, and so will future users. Another
exclusive open then fails with EBUSY (block/bdev.c, bd_prepare_to_claim). For a whole disk it also fails if one of its
partitions is claimed. The probe opens the device read-only, and closes it at once.
"""

import asyncio
import errno
import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

from holdfast.shared.linux import BlockingCallRunner, CallTimeoutError
from holdfast.shared.pcie import Address
from holdfast.shared.runtime import timeouts

from .uses import BlockDevice, DiskClaims

# O_NONBLOCK: an optical drive neither closes its tray nor fails for lack of a medium.
_EXCLUSIVE_OPEN_FLAGS: Final = os.O_RDONLY | os.O_EXCL | os.O_NONBLOCK | os.O_CLOEXEC
_NO_MEDIUM_ERRNOS: Final = frozenset({errno.ENODEV, errno.ENXIO, errno.ENOMEDIUM})  # the disk or its medium is gone


class DiskClaimProbe:
    """Probes each disk in a thread, because an open blocks while the driver recovers from a disk error."""

    def __init__(self, root: Path) -> None:
        self._dev_dir = root / "dev"
        self._calls = BlockingCallRunner()

    async def find_claims(self, disks: Mapping[str, BlockDevice], functions: frozenset[Address]) -> DiskClaims:
        """Return the claims on the disks that are attached through these functions."""
        whole_disks = [name for name, disk in disks.items() if disk.functions & functions and not disk.backing_devices]
        results = await asyncio.gather(*(self._probe_disk(name, disks) for name in whole_disks))
        return DiskClaims(
            claimed=frozenset().union(*(claimed for claimed in results if not isinstance(claimed, str))),
            unknown_reasons={name: why for name, why in zip(whole_disks, results, strict=True) if isinstance(why, str)},
        )

    async def _probe_disk(self, disk: str, disks: Mapping[str, BlockDevice]) -> frozenset[str] | str:
        """Return the claimed block devices of a disk, or the reason why that is unknown."""
        partitions = [name for name, other in disks.items() if disk in other.backing_devices and not other.is_volume]
        nodes = {name: (self._dev_dir / disks[name].dev_node, disks[name].major_minor) for name in (disk, *partitions)}
        try:
            return await self._calls.run(
                disk, partial(_find_claimed_partitions, nodes), timeout_s=timeouts.HARDWARE_TIMEOUT_S
            )
        except (CallTimeoutError, OSError) as error:
            return str(error)


def _find_claimed_partitions(nodes: Mapping[str, tuple[Path, str]]) -> frozenset[str]:
    """Return the claimed partitions of a disk, or the disk itself if it is claimed whole. The disk comes first."""
    disk, *partitions = nodes
    if not is_claimed(*nodes[disk]):
        return frozenset()
    return frozenset(partition for partition in partitions if is_claimed(*nodes[partition])) or frozenset({disk})


def is_claimed(node: Path, number: str) -> bool:
    """Return whether a block device is claimed. Raises OSError if that is unknown; it may then be in use."""
    device_number = node.stat().st_rdev
    if f"{os.major(device_number)}:{os.minor(device_number)}" != number:
        raise FileNotFoundError(errno.ENOENT, f"not block device {number}", str(node))
    try:
        os.close(os.open(node, _EXCLUSIVE_OPEN_FLAGS))
    except OSError as error:
        if error.errno == errno.EBUSY:
            return True
        if error.errno not in _NO_MEDIUM_ERRNOS:
            raise
    return False

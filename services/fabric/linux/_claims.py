"""Asks the kernel whether a disk is in use, by whatever it may be.

Who mounts, mirrors, pools or swaps on a block device claims it for himself alone, and so will whatever is invented next.
Somebody else's exclusive open then fails with EBUSY (linux block/bdev.c, bd_prepare_to_claim); that of a disk also where
one of its partitions is claimed. It is opened for reading, and closed at once.
"""

import asyncio
import errno
import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

from shared.pcie import Address
from shared.runtime import timeouts
from shared.runtime.linux import KernelCalls, Late

from ._uses import Claims, Disk

# O_NONBLOCK: a drive neither draws its tray in, nor minds that it has no medium.
_EXCLUSIVE: Final = os.O_RDONLY | os.O_EXCL | os.O_NONBLOCK | os.O_CLOEXEC
_EMPTY: Final = frozenset({errno.ENODEV, errno.ENXIO, errno.ENOMEDIUM})  # the disk has gone, or its medium


class ClaimAsker:
    """Asks about disks, each in a thread: an open waits while the driver recovers from an error of the disk."""

    def __init__(self, root: Path) -> None:
        self._nodes = root / "dev"
        self._calls = KernelCalls()

    async def ask(self, disks: Mapping[str, Disk], functions: frozenset[Address]) -> Claims:
        """Return what is claimed of the disks that are reached through these functions."""
        whole = [name for name, disk in disks.items() if disk.functions & functions and not disk.parts]
        found = await asyncio.gather(*(self._ask(name, disks) for name in whole))
        return Claims(
            taken=frozenset().union(*(taken for taken in found if not isinstance(taken, str))),
            unknown={name: why for name, why in zip(whole, found, strict=True) if isinstance(why, str)},
        )

    async def _ask(self, disk: str, disks: Mapping[str, Disk]) -> frozenset[str] | str:
        """Return what is claimed of a disk, or why that is not known."""
        partitions = [name for name, other in disks.items() if disk in other.parts and not other.is_volume]
        asked = {name: (self._nodes / disks[name].node, disks[name].number) for name in (disk, *partitions)}
        try:
            return await self._calls.run(disk, partial(_claimed, asked), allowed_s=timeouts.HARDWARE_ANSWER_S)
        except (Late, OSError) as trouble:
            return str(trouble)


def _claimed(asked: Mapping[str, tuple[Path, str]]) -> frozenset[str]:
    """Return which of a disk and its partitions are claimed; the disk is the first, and stands for a claim of it all."""
    disk, *partitions = asked
    if not is_claimed(*asked[disk]):
        return frozenset()
    return frozenset(partition for partition in partitions if is_claimed(*asked[partition])) or frozenset({disk})


def is_claimed(node: Path, number: str) -> bool:
    """Ask about the block device of this number. Raises OSError where it cannot be asked: then it may be in use."""
    found = node.stat().st_rdev
    if f"{os.major(found)}:{os.minor(found)}" != number:
        raise FileNotFoundError(errno.ENOENT, f"not block device {number}", str(node))
    try:
        os.close(os.open(node, _EXCLUSIVE))
    except OSError as error:
        if error.errno == errno.EBUSY:
            return True
        if error.errno not in _EMPTY:
            raise
    return False

"""The server's RAID1, which stands for the root filesystem."""

from typing import Final

from tests.guest.guest import Guest

from .inventory import Inventory
from .layout import MIRROR_SLOTS, Slot
from .programs import mdadm_command

MOUNT_POINT: Final = "/run/mirror"
DATA_FILE: Final = f"{MOUNT_POINT}/data"  # allocated in advance, so that a write to it needs no journal commit
_ARRAY: Final = "/dev/md0"


class Mirror:
    """An ext4 filesystem on an md array of the drives in MIRROR_SLOTS."""

    def __init__(self, guest: Guest) -> None:
        self._guest, self._mdadm = guest, mdadm_command()

    def create(self) -> None:
        """Create and mount the filesystem."""
        self._guest.run(
            f"{self._mdadm} --create {_ARRAY} --run --assume-clean --level 1 --raid-devices 2 {self._members()} "
            f"&& mkfs.ext4 -qF -b 4096 -E nodiscard {_ARRAY}"
        )
        self._mount()
        self._guest.run(f"dd if=/dev/zero of={DATA_FILE} bs=1M count=4 conv=fsync")

    def assemble(self) -> None:
        """Mount the existing filesystem after a reboot."""
        self._guest.run(f"{self._mdadm} --assemble {_ARRAY} --run {self._members()}")
        self._mount()

    def is_complete(self) -> bool:
        """Return whether both members are in sync."""
        return "[UU]" in self._guest.run("cat /proc/mdstat")

    def replace_member(self, slot: Slot) -> None:
        """Add a drive that was pulled and seated again, and wait for the resync."""
        remove = f"{self._mdadm} {_ARRAY} --fail detached --remove detached"
        self._guest.eventually(lambda: self._guest.start(remove).wait()[0] == 0, "md to release the pulled drive")
        self._guest.run(f"{self._mdadm} {_ARRAY} --add {Inventory(self._guest).disk(slot)}")
        self._guest.eventually(self.is_complete, "the resync of the mirror")

    def _members(self) -> str:
        return " ".join(map(Inventory(self._guest).disk, MIRROR_SLOTS))

    def _mount(self) -> None:
        # By default md slows a resync to 1 MB/s while there is other I/O.
        self._guest.run(
            "echo 200000 > /proc/sys/dev/raid/speed_limit_min "
            f"&& mkdir -p {MOUNT_POINT} && mount -t ext4 {_ARRAY} {MOUNT_POINT}"
        )

"""Keep a card removed if root has removed it through sysfs while its slot was protected. The bind would add it again.

An empty file in the run directory marks such a slot, for the fabric and for its watchdog.
"""

import contextlib
from pathlib import Path
from typing import Final

from .execute import Writer, bind_without_devices
from .slot import SysfsSlot

_MARKER_PREFIX: Final = "removed-by-root-"  # followed by the port


def mark_removed_card(port: object, run_dir: Path, *, is_removed: bool) -> None:
    """Record whether root has removed the card of the slot at this address."""
    marker = run_dir / f"{_MARKER_PREFIX}{port}"
    with contextlib.suppress(OSError):
        if is_removed:
            marker.touch()
        else:
            marker.unlink()


def return_slot_of_removed_card(slot: SysfsSlot, run_dir: Path, write: Writer) -> bool:
    """Bind pciehp if root has removed the card, and the slot has not changed since. Return whether. Raises OSError."""
    port = slot.directory.name
    if not (run_dir / f"{_MARKER_PREFIX}{port}").exists():
        return False
    stays_removed = slot.lacks_pciehp and not slot.list_functions() and slot.config.responds and slot.is_undisturbed()
    if stays_removed:
        bind_without_devices(slot, write)
    mark_removed_card(port, run_dir, is_removed=False)
    return stays_removed

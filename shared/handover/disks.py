"""Recognise the cards for which a file system or the swap space may be waiting, and end that wait."""

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from holdfast.shared.procfs.kernel_threads import Root

from . import execute
from .card import read_card
from .plan import HandOverAction, HandOverStep
from .reading import Symptom
from .slot import (
    ConfigSpace,
    Identities,
    SysfsSlot,
    driver_name,
    read_attribute,
    uses_ats_with_intel_iommu,
    walk_functions,
)

REMOVAL_START_S: Final = 2.0  # for how long the fabric leaves a failed disk to the watchdog
_NETWORK_CLASSES: Final = ("0x02", "0x0c04", "0x0c06")  # also Fibre Channel and InfiniBand
# Sysfs does not show through which NIC such a disk or file system is reached.
_REMOTE_STORAGE_MODULES: Final = (
    "aoe", "cifs", "drbd", "ib_srp", "libceph", "libfc", "libiscsi", "lnet", "nbd", "nfs",
    "nvme_fc", "nvme_rdma", "nvme_tcp",
)  # fmt: skip
# Files in the run directory, which are named after the port. They have no data that could be swapped out.
_RECORD_PREFIX: Final = "watchdog-removed-"  # a symbolic link whose target is the reason
_REMOVAL_PREFIX: Final = "watchdog-removes-"
_LINK_PREFIX: Final = "watchdog-disables-"
_COMMAND: Final = 0x04  # PCIe r6.2 §7.5.1.1.3
_LINK_TIMEOUT_S: Final = 1.0  # PCIe r6.2 §6.6.1
_LINK_POLL_S: Final = 0.01


def may_carry_disk(slot: SysfsSlot) -> bool:
    """Return whether a block device is below the slot, or a NIC of a host that may use remote storage."""
    return has_block_device(slot) or (has_nic(slot) and may_use_remote_storage(slot.root))


def has_block_device(slot: SysfsSlot) -> bool:
    """Return whether a block device is below the slot."""
    blocks = str(slot.root / "sys/class/block")
    port = f"/{slot.directory.name}/"
    with contextlib.suppress(FileNotFoundError):
        for name in os.listdir(blocks):  # noqa: PTH208 - pathlib would triple the time
            with contextlib.suppress(OSError):
                if port in os.readlink(f"{blocks}/{name}"):  # noqa: PTH115
                    return True
    return False


def has_nic(slot: SysfsSlot) -> bool:
    """Return whether the host's own driver runs a network adapter below the slot."""
    nics = (function for function in _walk(slot) if read_attribute(function / "class").startswith(_NETWORK_CLASSES))
    return any(name and "vfio" not in name for name in map(driver_name, nics))


def may_use_remote_storage(root: Root) -> bool:
    """Return whether a driver for remote disks or file systems is in use, or is built into the kernel."""
    modules = (root / f"sys/module/{name}" for name in _REMOTE_STORAGE_MODULES)
    return any(module.exists() and read_attribute(module / "refcnt") != "0" for module in modules)


def may_have_failed(slot: SysfsSlot, identities: Identities) -> bool:
    """Return whether a slot without pciehp has an event, and a card that does not work."""
    if slot.has_pciehp or slot.is_undisturbed() or slot.is_empty():
        return False
    reading = read_card(slot, identities)
    return reading is not None and reading.symptom is not Symptom.WORKING


def _walk(slot: SysfsSlot) -> Iterator[Path]:
    return (below for top in slot.list_functions() for below in walk_functions(top))


def remove_failed_disk(
    slot: SysfsSlot,
    why: str,
    identities: Identities,
    run_dir: Path,
    write: execute.Writer = execute.write_in_this_thread,
) -> tuple[HandOverStep, ...]:
    """Fail the card's I/O and hand its slot over, without starting a process. Return the steps. Raises OSError."""
    marker = run_dir / f"{_REMOVAL_PREFIX}{slot.directory.name}"
    with contextlib.suppress(OSError):  # a full /run must not cost the host its disk
        marker.touch()
        (run_dir / f"{_RECORD_PREFIX}{slot.directory.name}").symlink_to(why)
    try:
        _fail_pending_io(slot, run_dir)
        if slot.has_pciehp:
            return ()
        return execute.hand_over(slot, HandOverAction.REPLACE, identities, write=write)
    finally:
        with contextlib.suppress(OSError):
            marker.unlink()


def is_being_removed(port: object, run_dir: Path) -> bool:
    """Return whether a process is in `remove_failed_disk` for the slot at this address."""
    return os.access(f"{run_dir}/{_REMOVAL_PREFIX}{port}", os.F_OK)


def read_removal_reason(port: object, run_dir: Path) -> str | None:
    """Return the reason of a `remove_failed_disk` since the last `forget_removal`; None if there was none."""
    try:
        return os.readlink(f"{run_dir}/{_RECORD_PREFIX}{port}")  # noqa: PTH115 - it is no path
    except OSError:
        return None


def forget_removal(port: object, run_dir: Path) -> None:
    """Delete the record of a removal."""
    with contextlib.suppress(OSError):
        (run_dir / f"{_RECORD_PREFIX}{port}").unlink()


def _fail_pending_io(slot: SysfsSlot, run_dir: Path) -> None:
    """Unbind the drivers of a failed card in such a way that they fail its I/O at once. Raises OSError."""
    # The unbind of a GPU or of VFIO below the same switch may wait for a process, which may be waiting for the disk.
    functions = [function for function in _walk(slot) if is_storage_or_network(function)]
    with made_absent(slot, functions, run_dir / f"{_LINK_PREFIX}{slot.directory.name}") as is_absent:
        if is_absent:  # otherwise the hand-over unbinds them
            execute.unbind_drivers(slot, functions)


@contextlib.contextmanager
def made_absent(slot: SysfsSlot, functions: list[Path], marker: Path | None = None) -> Iterator[bool]:
    """Make a card absent for the unbind of these functions, and yield whether it is. Raises OSError.

    A driver fails its I/O at once only if its device is absent (pci_device_is_present). Otherwise it waits for commands
    that the card has lost, which takes nvme 30 s. So an active link is disabled meanwhile, which also spares the driver
    of a hung card its completion timeouts. Under kernel lockdown that is impossible, and with ATS under Intel's
    IOMMU it could lock up the host.

    `marker` exists while the link may be disabled. Without one, a lease must enable the link if this process dies.
    """
    if not slot.is_link_up():
        _fail_ata_commands(slot, functions)
        yield True
    elif _disable_link(slot, marker):
        try:
            _wait_for_link(slot, is_active=False)
            if slot.is_link_active():  # the port ignores Link Disable, as emulated ones do
                for function in functions:
                    ConfigSpace(function).write(_COMMAND, 0)  # its registers then read as those of an absent card
            _fail_ata_commands(slot, functions)
            yield True
        finally:
            slot.set_link_disabled(False)
            if marker is not None:
                marker.unlink(missing_ok=True)
        _wait_for_link(slot, is_active=True)  # pciehp would take a late link for the next card
    elif any(ConfigSpace(function).responds for function in functions):  # and the link cannot be disabled
        yield False
    else:
        _fail_ata_commands(slot, functions)
        yield True


def _disable_link(slot: SysfsSlot, marker: Path | None) -> bool:
    """Create the marker and set Link Disable. Return whether both are allowed, and have succeeded."""
    if any(map(uses_ats_with_intel_iommu, _walk(slot))):
        return False
    try:
        if marker is not None:
            marker.touch()
        slot.set_link_disabled(True)
    except OSError:
        if marker is not None:
            with contextlib.suppress(OSError):
                marker.unlink()
        return False
    return True


def _fail_ata_commands(slot: SysfsSlot, functions: list[Path]) -> None:
    """Have libata give up the ports of functions that do not respond.

    In an unbind it would first wait 30 s for its lost commands. A scan starts its error handler, which gives them 3 s
    (ATA_EH_FASTDRAIN_INTERVAL), and returns when that handler has given the port up.
    """
    hosts = {target.parent for function in functions for target in function.glob("ata*/host*/target*")}
    scans = []
    for host in hosts:
        writes = [(host / "scsi_host" / host.name / "scan", "- - -")]
        scans.append(threading.Thread(target=execute.write_in_this_thread, args=(slot, writes)))
    for scan in scans:
        scan.start()
    for scan in scans:
        scan.join()


def clean_up_removals(root: Root, run_dir: Path) -> None:
    """Enable the links and delete the files that a process has left, because it was killed in `remove_failed_disk`."""
    for marker in run_dir.glob(f"{_REMOVAL_PREFIX}*"):
        marker.unlink(missing_ok=True)
    for marker in run_dir.glob(f"{_LINK_PREFIX}*"):
        with contextlib.suppress(OSError):
            SysfsSlot(root, marker.name.removeprefix(_LINK_PREFIX)).set_link_disabled(False)
            marker.unlink()


def is_storage_or_network(function: Path) -> bool:
    """Return whether the host's own I/O may go through a function, so that its unbind waits for no process."""
    has_passed_vf_through = any("vfio" in driver_name(virtual) for virtual in function.glob("virtfn*"))
    return not has_passed_vf_through and may_carry_host_io(driver_name(function), read_attribute(function / "class"))


def may_carry_host_io(driver: str, class_text: str) -> bool:
    """Return whether a function with this driver and this `class` file is the host's own storage or network adapter."""
    return "vfio" not in driver and (driver == "nvme" or class_text.startswith(("0x01", *_NETWORK_CLASSES)))


def _wait_for_link(slot: SysfsSlot, *, is_active: bool) -> None:
    deadline = time.monotonic() + _LINK_TIMEOUT_S
    while slot.is_link_active() != is_active and time.monotonic() < deadline:
        time.sleep(_LINK_POLL_S)

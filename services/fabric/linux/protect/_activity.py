"""Determine whether the kernel is recovering a port, and which functions a reset has left unconfigured."""

from collections.abc import Collection
from functools import cache
from typing import Final

from services.fabric.linux._config_space import read_config
from shared.pcie import Address, Topology
from shared.pcie.registers import BAR
from shared.protocol.fabric import KernelActivity
from shared.runtime.linux import PciFiles, RecoveryThreads, UnseenError, address_in, names_in, read_text

_IORESOURCE_MEM: Final = 0x200  # include/linux/ioport.h
_IORESOURCE_UNSET: Final = 0x2000_0000
_BAR_64: Final = 0x4  # PCIe r6.2 §7.5.1.2.1
_ADDRESS_32: Final = 0xFFFF_FFF0
_ADDRESS_64: Final = 0xFFFF_FFFF_FFFF_FFF0


def sample_activity(
    threads: RecoveryThreads, ports: Collection[Address], topology: Topology, in_reset: Collection[Address]
) -> dict[Address, KernelActivity]:
    """Return the kernel's activity at each port. Anything that cannot be inspected counts as a possible recovery.

    `in_reset`: functions that the kernel is resetting for sysfs or VFIO. pciehp ignores the link changes of such a reset.
    """
    port_is_busy, worker_is_busy = cache(threads.port_is_busy), cache(threads.worker_is_busy)

    def activity(port: Address) -> KernelActivity:
        path = topology.path(port)  # the AER thread of a root port recovers every port below it
        if any(function in path or port in topology.path(function) for function in in_reset):
            return KernelActivity.RECOVERING
        try:
            if any(map(port_is_busy, path)):
                return KernelActivity.RECOVERING
            return KernelActivity.POSSIBLE if worker_is_busy() else KernelActivity.IDLE
        except UnseenError:
            return KernelActivity.POSSIBLE

    return {port: activity(port) for port in ports}


def may_be_passed_through(files: PciFiles, function: Address) -> bool:
    """Return whether a function has a VFIO driver. After a reset its BARs stay zero until the VM restores them."""
    try:
        return "vfio" in (files.driver(function) or "")
    except UnseenError:
        return True


def unconfigured_functions(files: PciFiles, port: Address) -> tuple[Address, ...]:
    """Return the functions of the card in a slot if all of them have lost the BARs that the kernel assigned.

    May block while the kernel resets a function. Raises ConfigError.
    """
    functions = [address for name in names_in(files.directory(port)) if (address := address_in(name)) is not None]
    if any(may_be_passed_through(files, function) for function in functions):
        return ()
    lost = [found for function in functions if (found := _has_lost_bars(files, function)) is not None]
    return tuple(reversed(functions)) if lost and all(lost) else ()


def _has_lost_bars(files: PciFiles, function: Address) -> bool | None:
    """Return whether every assigned memory BAR reads as zero; None if there is none, as in a virtual function."""
    home = files.directory(function)
    if (home / "physfn").exists():
        return None
    resources = (
        [int(field, 16) for field in line.split()] for line in (read_text(home / "resource") or "").splitlines()
    )
    assigned = [
        bar
        for bar, (start, _, flags) in zip(BAR, resources, strict=False)
        if start and flags & _IORESOURCE_MEM and not flags & _IORESOURCE_UNSET
    ]
    if not assigned:
        return None
    for bar in assigned:
        value = int.from_bytes(read_config(home / "config", bar.offset, 2 * bar.width), "little")
        if value & (_ADDRESS_64 if value & _BAR_64 else _ADDRESS_32):
            return False
    return True

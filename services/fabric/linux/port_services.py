"""Read and change the bindings of Linux port service devices (drivers/pci/pcie/portdrv.c).

`0000:00:08.0:pcie004` is one service of port 00:08.0: one digit for the port type, and two for the service. The device
exists if the firmware has granted the service to the kernel. Its `driver` link shows whether a driver is bound.
"""

import asyncio
from collections.abc import Iterator
from functools import lru_cache, reduce
from operator import or_
from pathlib import Path
from typing import Final

import msgspec

from holdfast.shared.handover.slot import SysfsSlot
from holdfast.shared.linux import (
    PciSysfs,
    RemovalInspector,
    SysfsError,
    list_directory,
    list_port_services,
    parse_address_or_none,
    write_in_subprocess,
)
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import PortService

from .sysfs_changes import unbind_after_resets, write_in_order

_REMOVAL_POLL_INTERVAL_S: Final = 0.5
_SERVICE_DRIVERS_DIR: Final = "sys/bus/pci_express/drivers"
_DRIVER_BY_SERVICE: Final = {
    PortService.PME: "pcie_pme",
    PortService.AER: "aer",
    PortService.HOTPLUG: "pciehp",
    PortService.DPC: "dpc",
    PortService.BANDWIDTH: "pcie_bwctrl",
}


class PortServiceDevice(msgspec.Struct, frozen=True):
    """One service of a port, as the kernel names it."""

    name: str
    service: PortService
    bound: bool


def read_services(files: PciSysfs, port: Address, *, bound: bool) -> PortService:
    """Return the services of a port that have a driver bound, or those whose available driver is not bound."""
    return reduce(
        or_, (device.service for device in _list_service_devices(files, port) if device.bound is bound), PortService(0)
    )


def available_services(files: PciSysfs, port: Address) -> PortService:
    """Return the services that the kernel controls at a port, with or without a bound driver."""
    return reduce(or_, (device.service for device in _list_service_devices(files, port)), PortService(0))


def slot_of_sysfs_device(files: PciSysfs, device: str) -> Address:
    """Return the port whose slot a change concerns. `device` names a function, or a service of that port."""
    port, _, _ = device.partition(":pcie")
    return find_slot_port(files, Address.parse(device)) if port == device else Address.parse(port)


def find_slot_port(files: PciSysfs, function: Address) -> Address:
    """Return the nearest port above a function that has a hotplug service, or the function itself if none has."""
    for above in files.function_directory(function).resolve().parents:
        port = parse_address_or_none(above.name)
        if port is None:
            break
        if any(device.service is PortService.HOTPLUG for device in _list_service_devices(files, port)):
            return port
    return function


async def unbind_services(files: PciSysfs, port: Address, services: PortService) -> None:
    """Unbind the drivers of those of these services that have one. Raises SysfsError."""
    await _bind_or_unbind_services(files, port, services, bound=True)


async def bind_services(files: PciSysfs, port: Address, services: PortService) -> None:
    """Bind drivers to those of these services that have none. Raises SysfsError, also if a probe fails."""
    await _bind_or_unbind_services(files, port, services, bound=False)
    if still_unbound := read_services(files, port, bound=False) & services:
        raise SysfsError(f"{port}: the kernel did not rebind the port service {still_unbound.name}")


async def rescan_port(files: PciSysfs, port: Address) -> None:
    """Rescan the bus below a port. New functions get their resources and drivers. Raises SysfsError."""
    await wait_for_parent_removal(files, port)
    buses = files.function_directory(port) / "pci_bus"
    for bus in list_directory(buses):
        await write_in_subprocess(buses / bus / "rescan", "1")


async def wait_for_parent_removal(files: PciSysfs, port: Address) -> None:
    """Wait until no bridge above the port is being removed.

    pciehp, or a write to `rescan` there, would wait for that removal, and the removal would wait for them: a deadlock.
    """
    removals = _get_removal_monitor(files)
    while True:
        if not await asyncio.to_thread(removals.is_being_removed, port):
            return
        await asyncio.sleep(_REMOVAL_POLL_INTERVAL_S)


@lru_cache(maxsize=1)
def _get_removal_monitor(files: PciSysfs) -> RemovalInspector:
    """Return one instance per host: a new one would read the name of every process again."""
    return RemovalInspector(files)


def _list_service_devices(files: PciSysfs, port: Address) -> Iterator[PortServiceDevice]:
    for entry in list_port_services(files.function_directory(port)):
        service = PortService(entry.service_bit)
        bound = entry.driver is not None
        if bound or _driver_dir(files, service).is_dir():
            yield PortServiceDevice(entry.name, service, bound)


@lru_cache(maxsize=len(_DRIVER_BY_SERVICE))  # building a Path takes longer than reading the directory
def _driver_dir(files: PciSysfs, service: PortService) -> Path:
    return files.root / _SERVICE_DRIVERS_DIR / _DRIVER_BY_SERVICE[service]


async def _bind_or_unbind_services(files: PciSysfs, port: Address, services: PortService, *, bound: bool) -> None:
    for device in tuple(_list_service_devices(files, port)):
        if device.service in services and device.bound is bound:
            # pciehp unbinds only when it has finished with the slot. A fabric that starts meanwhile must be able to
            # find this writer.
            file = _driver_dir(files, device.service) / ("unbind" if bound else "bind")
            if bound and device.service is PortService.HOTPLUG:
                card = SysfsSlot(files.root, str(port)).list_functions()
                await unbind_after_resets(file, device.name, card[-1] if card else None)
            else:
                await write_in_order((file, device.name))

"""Read a tree shaped like /sys/bus/pci/devices: one directory for each function, with the file `config`.

Nothing is written. The `driver` link names the bound driver. A bound port service (`0000:00:01.0:pcie004`) has its own
`driver` link, which shows whether pciehp handles the slot.
"""

import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

from holdfast.shared.config_space.sysfs import iter_with_links_watched, read_image
from holdfast.shared.files.limits import MAX_DUMP_FUNCTIONS, check_count
from holdfast.shared.health_rules.image import ConfigImage, DumpError, HostDump
from holdfast.shared.linux import (
    HostUnreadableError,
    is_runtime_suspended,
    link_target_name,
    list_directory,
    list_port_services,
    read_text,
)
from holdfast.shared.pcie import Address, parse_function, read_from_image
from holdfast.shared.pcie.registers import CONFIG_SPACE_SIZE, LINK_STATUS, LinkStatus

_FUNCTION_DIRECTORY_REGEX: Final = re.compile(r"[0-9a-f]{4,8}:[0-9a-f]{2}:[01][0-9a-f]\.[0-7]")
_HOTPLUG_SERVICE_BIT: Final = 0x04  # PCIE_PORT_SERVICE_HP (linux drivers/pci/pcie/portdrv.h)


def read_sysfs_tree(root: Path, *, low_impact: bool = False, leased: Collection[Address] = ()) -> HostDump:
    """Read every function below `root`. Raises DumpError if no function is readable, and LimitError.

    `low_impact` is for periodic health checks. It skips runtime-suspended devices that the kernel would wake to read
    them, and virtual functions, which have no port and no errors of their own. The endpoints at and below the ports
    that are `leased` are left to the owners of those leases.
    """
    if not root.is_dir():
        raise DumpError("not a directory" if root.exists() else "no such directory")
    try:
        directories = sorted(entry for entry in root.iterdir() if _FUNCTION_DIRECTORY_REGEX.fullmatch(entry.name))
    except OSError as error:
        raise DumpError(f"cannot list the directory: {error.strerror}") from error
    if not directories:
        raise DumpError("no PCI functions found; expected a directory like /sys/bus/pci/devices")
    check_count(len(directories), MAX_DUMP_FUNCTIONS, "functions")
    images: list[ConfigImage] = []
    unreadable: dict[str, str] = {}
    virtual = []
    suspended = []
    active_buses: set[tuple[int, int]] = set()  # a port sorts before the functions below it
    withheld = [directory.name for directory in directories if leased and _is_leased_endpoint(directory, leased)]
    for directory in iter_with_links_watched([item for item in directories if item.name not in withheld]):
        try:
            if low_impact and link_target_name(directory / "physfn") is not None:
                virtual.append(directory.name)
            elif low_impact and _may_wake_on_read(directory, active_buses):
                suspended.append(directory.name)
            else:
                images.append(read_function(directory))
                active_buses.update(_find_active_bus(images[-1]) if low_impact else ())
        except (DumpError, HostUnreadableError) as error:
            unreadable[directory.name] = str(error)
    if not images and unreadable:
        first = next(iter(unreadable))
        raise DumpError(f"none of the {len(unreadable)} functions can be read; {first}: {unreadable[first]}")
    if not images:
        raise DumpError(f"none of the {len(directories)} functions was read: all are suspended or virtual")
    return HostDump(
        tuple(images), unreadable, (*virtual, *suspended, *withheld), tuple(suspended), withheld=(*withheld,)
    )


def _is_leased_endpoint(directory: Path, leased: Collection[Address]) -> bool:
    if (directory / "pci_bus").exists() or link_target_name(directory / "physfn") is not None:
        return False
    return not {*map(str, leased)}.isdisjoint(directory.resolve().parts)


def _may_wake_on_read(directory: Path, active_buses: set[tuple[int, int]]) -> bool:
    """Return whether reading config space might resume a device.

    The kernel resumes the parent, and the function itself only from D3cold (pci_config_pm_runtime_get). Before Linux
    5.11 there is no `power_state`, but an active link also rules out D3cold.
    """
    if not is_runtime_suspended(directory):
        return False
    address = Address.parse(directory.name)
    state = read_text(directory / "power_state")
    if (address.domain, address.bus) in active_buses:
        return state == "D3cold"
    if is_runtime_suspended(directory.resolve().parent):
        return True
    if state is not None:
        return state == "D3cold"
    # An empty port may hide a containment, and has no device to wake.
    has_children = any(map(_FUNCTION_DIRECTORY_REGEX.fullmatch, list_directory(directory)))
    return has_children or link_target_name(directory / "driver") != "pcieport"


def _find_active_bus(image: ConfigImage) -> Iterator[tuple[int, int]]:
    """Yield the domain and secondary bus of a port that is awake and whose link is active."""
    port = None if image.is_suspended else parse_function(image.address, image.padded_config, None)
    if port is None or not port.is_port:
        return
    if (read_from_image(image.config, port.capabilities, LINK_STATUS) or 0) & LinkStatus.LINK_ACTIVE:
        yield port.address.domain, port.secondary_bus


def read_function(directory: Path) -> ConfigImage:
    """Read one function, which may wake it. Raises DumpError or HostUnreadableError."""
    is_suspended = is_runtime_suspended(directory)
    file = directory / "config"
    if not file.is_file():  # reading a FIFO would block
        raise DumpError("no `config` file")
    try:
        size = file.stat().st_size
        config = read_image(directory)
        # In a copy, the size of the file may be the result of a truncation.
        is_size_limited_by_kernel = len(config) < CONFIG_SPACE_SIZE and file.resolve().is_relative_to("/sys")
        is_size_limited_by_kernel = is_size_limited_by_kernel and size == len(config)
    except OSError as error:
        raise DumpError(f"`config` cannot be read: {error.strerror}") from error
    if not 0 < size <= CONFIG_SPACE_SIZE:
        raise DumpError(f"`config` {'has more than 4096 bytes' if size else 'is empty'}")
    driver = link_target_name(directory / "driver")
    has_hotplug_driver = driver is not None and _has_hotplug_service(directory)
    address = Address.parse(directory.name)
    return ConfigImage(
        address,
        config,
        has_hotplug_driver,
        driver,
        is_size_limited_by_kernel=is_size_limited_by_kernel,
        is_suspended=is_suspended,
    )


def _has_hotplug_service(directory: Path) -> bool:
    """Return whether the port's hotplug service is bound. If the tree lists no services, assume that it is."""
    services = list_port_services(directory)
    return not services or any(service.service_bit & _HOTPLUG_SERVICE_BIT and service.driver for service in services)

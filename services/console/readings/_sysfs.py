"""Reads a tree that is shaped like /sys/bus/pci/devices: per function a directory with the file `config`.

Nothing is ever written. A `driver` link names the driver; a service of a port (`0000:00:01.0:pcie004`) that is bound
has one of its own, and tells whether pciehp listens.
"""

import re
from pathlib import Path
from typing import Final

from shared.pcie import Address, AddressError
from shared.pcie.registers import CONFIG_SPACE_SIZE

from ._image import Image, Readings, ReadingsError

_NAME: Final = re.compile(r"[0-9a-f]{4,8}:[0-9a-f]{2}:[01][0-9a-f]\.[0-7]")
_SERVICE: Final = re.compile(r":pcie[0-9a-f]([0-9a-f]{2})$")
_HOTPLUG_SERVICE: Final = 0x04  # PCIE_PORT_SERVICE_HP (linux drivers/pci/pcie/portdrv.h)


def read(root: Path, *, sparing: bool = False) -> Readings:
    """Read every function below `root`. Raises ReadingsError where there is none, or none that can be read.

    `sparing`: for who looks every minute. A device that sleeps is let sleep, since the kernel wakes it to read it; and a
    virtual function, which has no port and no errors of its own, is passed over.
    """
    if not root.is_dir():
        raise ReadingsError("not a directory" if root.exists() else "no such directory")
    try:
        directories = sorted(entry for entry in root.iterdir() if _NAME.fullmatch(entry.name))
    except OSError as error:
        raise ReadingsError(f"cannot list the directory: {error.strerror}") from error
    if not directories:
        raise ReadingsError("no PCI functions found; expected a directory like /sys/bus/pci/devices")
    images: list[Image] = []
    unread: dict[str, str] = {}
    spared = []
    for directory in directories:
        if sparing and _is_spared(directory):
            spared.append(directory.name)
            continue
        try:
            images.append(_function(directory))
        except (ReadingsError, AddressError) as error:
            unread[directory.name] = str(error)
    if not images and unread:
        first = next(iter(unread))
        raise ReadingsError(f"none of the {len(unread)} functions can be read; {first}: {unread[first]}")
    return Readings(tuple(images), unread, tuple(spared))


def _is_spared(directory: Path) -> bool:
    if (directory / "physfn").is_symlink():
        return True
    try:
        return (directory / "power/runtime_status").read_text().startswith("suspend")  # also while it falls asleep
    except OSError:
        return False


def _function(directory: Path) -> Image:
    address = Address.parse(directory.name)
    file = directory / "config"
    if not file.is_file():  # a pipe would be waited for
        raise ReadingsError("no `config` file")
    try:
        with file.open("rb") as opened:
            config = opened.read(CONFIG_SPACE_SIZE + 1)
        hotplug_driver = _hotplug_driver(directory)
        driver = (directory / "driver").readlink().name if (directory / "driver").is_symlink() else None
    except OSError as error:
        raise ReadingsError(f"`config` cannot be read: {error.strerror}") from error
    if not 0 < len(config) <= CONFIG_SPACE_SIZE:
        raise ReadingsError(f"`config` {'has more than 4096 bytes' if config else 'is empty'}")
    return Image(address, config, hotplug_driver, driver)


def _hotplug_driver(directory: Path) -> bool:
    """Tell whether a driver listens to the port's slot: its hotplug service, where services are shown, else its driver."""
    if not (directory / "driver").is_symlink():
        return False
    found = {entry: int(service[1], 16) for entry in directory.iterdir() if (service := _SERVICE.search(entry.name))}
    hotplug = (entry for entry, kind in found.items() if kind & _HOTPLUG_SERVICE)
    return not found or any((entry / "driver").is_symlink() for entry in hotplug)

"""Read and write the sysfs files of PCI functions.

Functions can disappear at any moment, so a missing file is a normal result here and not an error.
"""

import errno
import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from holdfast.shared.pcie import NO_DEVICE, Address, AddressError, Incarnation, check_incarnation

# The file is gone, or the object behind it: a device was removed, or a driver is not bound.
GONE_ERRNOS: Final = frozenset({errno.ENOENT, errno.ENODEV, errno.ENXIO, errno.ENOTDIR})

# Out of descriptors or memory, or not permitted: a problem of this process, which says nothing about the device.
_NO_DESCRIPTOR_ERRNOS: Final = frozenset({errno.EMFILE, errno.ENFILE})
_LOCAL_RESOURCE_ERRNOS: Final = _NO_DESCRIPTOR_ERRNOS | {errno.ENOMEM, errno.EACCES, errno.EPERM}

# `0000:00:08.0:pcie004`: one digit for the port type, and two for the service.
_PORT_SERVICE_SUFFIX: Final = re.compile(r":pcie[0-9a-f](?P<service>[0-9a-f]{2})$")
_HOTPLUG_SERVICE: Final = 0x04  # PCIE_PORT_SERVICE_HP
_TRACE_BUFFER_KIB_PER_CPU: Final = 32  # about 400 events; the default of 1.4 MiB is 528 MiB on 384 CPUs
_NAME_CACHE_SIZE: Final = 4096
_SUSPENDED_STATES: Final = frozenset({"suspended", "suspending"})


class SysfsError(Exception):
    """The kernel refused or failed a write. The message names the file and the reason."""


class HostUnreadableError(SysfsError):
    """This process could not read the host's state, so no conclusion may be drawn about the device."""


class PciSysfs:
    """Access to the sysfs directories of PCI functions. `root` is `/` except in tests."""

    def __init__(self, root: Path = Path("/")) -> None:
        self.root = root
        self._devices = root / "sys/bus/pci/devices"
        self._directories: dict[Address, Path] = {}  # cached: building a Path is slower than reading the file

    def list_functions(self) -> tuple[Address, ...]:
        """Return the addresses of all functions that the kernel has enumerated."""
        return tuple(
            sorted(
                address
                for name in list_directory(self._devices)
                if (address := parse_address_or_none(name)) is not None
            )
        )

    def function_directory(self, function: Address) -> Path:
        """Return the sysfs directory of a function, whether or not it exists."""
        if function not in self._directories:
            self._directories[function] = self._devices / str(function)
        return self._directories[function]

    def list_subtree(self, function: Address) -> tuple[Address, ...]:
        """Return all functions below a function and the function itself, deepest first."""
        return tuple(_walk_subtree(self.function_directory(function)))

    def device_inode(self, function: Address) -> int | None:
        """Return the inode of a function's directory, which changes if it is enumerated again; None if gone."""
        try:
            return self.function_directory(function).stat().st_ino
        except OSError as error:
            raise_if_local_error(error, self.function_directory(function))
            return None

    @contextmanager
    def open_device(self, function: Address, incarnation: Incarnation | None) -> Iterator[Path]:
        """Yield a path that leads only to this incarnation of a function. Raises StaleDevice if it has another.

        Once the kernel has removed that device, a file below the path cannot be opened, and an open one fails with
        ENODEV. Without an incarnation, the path is the ordinary one.
        """
        directory = self.function_directory(function)
        with ExitStack() as stack:
            current = NO_DEVICE
            try:
                if incarnation is not None:
                    descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
                    stack.callback(os.close, descriptor)
                    current = os.fstat(descriptor).st_ino
                    directory = Path(f"/proc/self/fd/{descriptor}")
            except OSError as error:
                raise_if_local_error(error, directory)
            check_incarnation(function, incarnation, current)
            yield directory

    def parent_bridge(self, function: Address) -> Address | None:
        """Return the bridge above a function; None if it is on a root bus or gone."""
        *above, _ = (_read_link(self.function_directory(function)) or "").split("/")
        return parse_address_or_none(above[-1]) if above else None

    def driver_name(self, function: Address) -> str | None:
        """Return the name of the driver that is bound to a function."""
        return link_target_name(self.function_directory(function) / "driver")


class PortServiceEntry(NamedTuple):
    """The sysfs device of one port service. `service_bit` is its PCIE_PORT_SERVICE_* value in the kernel."""

    name: str
    service_bit: int
    driver: str | None


def list_port_services(device_dir: Path) -> tuple[PortServiceEntry, ...]:
    """Return the service devices in a port's directory. Raises HostUnreadableError."""
    return tuple(
        PortServiceEntry(name, int(match["service"], 16), link_target_name(f"{device_dir}/{name}/driver"))
        for name in list_directory(device_dir)
        if ":pcie" in name and (match := _PORT_SERVICE_SUFFIX.search(name))
    )


def has_hotplug_service(files: PciSysfs, port: Address) -> bool:
    """Return whether a port has the device to which pciehp binds. Raises HostUnreadableError."""
    return any(entry.service_bit == _HOTPLUG_SERVICE for entry in list_port_services(files.function_directory(port)))


def is_runtime_suspended(device_dir: Path) -> bool:
    """Return whether a config read would have to wake this device. Raises HostUnreadableError."""
    return read_text(device_dir / "power/runtime_status") in _SUSPENDED_STATES


def _walk_subtree(device_dir: Path) -> Iterator[Address]:
    for name in list_directory(device_dir):
        if parse_address_or_none(name) is not None:
            yield from _walk_subtree(device_dir / name)
    if (function := parse_address_or_none(device_dir.name)) is not None:
        yield function


@lru_cache(maxsize=_NAME_CACHE_SIZE)  # most names in sysfs are no address, and each would cost an exception
def parse_address_or_none(name: str) -> Address | None:
    """Return the PCI address that a path component spells, or None if it is not one."""
    try:
        return Address.parse(name)
    except AddressError:
        return None


def raise_if_local_error(error: OSError, file: Path | str) -> None:
    """Raise HostUnreadableError if an error is caused by this process and not by the file."""
    if error.errno in _LOCAL_RESOURCE_ERRNOS:
        raise HostUnreadableError(f"{file}: {error.strerror}") from error


def list_directory(directory: Path) -> tuple[str, ...]:
    """Return the sorted names in a directory, or none if it does not exist. Raises HostUnreadableError."""
    try:
        return tuple(sorted(os.listdir(directory)))  # noqa: PTH208 - a third of pathlib's time
    except OSError as error:
        raise_if_local_error(error, directory)
        return ()


def link_target_name(link: Path | str) -> str | None:
    """Return the last component of a link's target, such as a driver's name. Raises HostUnreadableError."""
    target = _read_link(link)
    return None if target is None else target.rstrip("/").rpartition("/")[2]


def _read_link(link: Path | str) -> str | None:
    try:
        return os.readlink(link)  # noqa: PTH115 - building a Path takes longer than the call
    except OSError as error:
        raise_if_local_error(error, link)
        return None


def read_text(file: Path) -> str | None:
    """Return a file's content without the final newline, or None if unreadable. Raises HostUnreadableError."""
    try:
        with file.open("rb", buffering=0) as opened:
            return opened.read().decode(errors="replace").rstrip("\n")
    except OSError as error:
        raise_if_local_error(error, file)
        return None


def write_text(file: Path, text: str) -> bool:
    """Write to an existing file. Return False if the file or its device is gone. Raises SysfsError.

    The call blocks until the kernel has finished, which may include waiting for a driver: see BlockingCallRunner.
    """
    try:
        descriptor = os.open(file, os.O_WRONLY | os.O_CLOEXEC)
        try:
            os.write(descriptor, text.encode())
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno in GONE_ERRNOS:
            return False
        if error.errno in _NO_DESCRIPTOR_ERRNOS:
            raise_if_local_error(error, file)
        raise SysfsError(f"{file}: {error.strerror}") from error
    return True


def find_tracefs(root: Path) -> Path:
    """Return where tracefs is mounted, or else where it should be. RHEL 8 has it only below debugfs."""
    places = (root / "sys/kernel/tracing", root / "sys/kernel/debug/tracing")
    return next((place for place in places if os.access(place / "instances", os.F_OK)), places[0])


def configure_trace_buffer(instance: Path) -> None:
    """Shrink the buffer of a trace instance, and have each event wake its reader. Raises SysfsError."""
    write_text(instance / "buffer_size_kb", str(_TRACE_BUFFER_KIB_PER_CPU))
    write_text(instance / "buffer_percent", "0")

"""Access a function's config space for the fabric. Any call may block during a reset.

Offsets beyond the end of config space address the function's MSI-X table, which is in the memory of a BAR: `resource0`
to `resource5`. The kernel forbids mapping a BAR that a driver has claimed, but the port driver claims none. If the port
is removed between the mapping and the access, SIGBUS kills this process, and the next fabric continues from the ledger.
"""

import contextlib
import mmap
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from holdfast.shared.config_space import sysfs
from holdfast.shared.linux import GONE_ERRNOS, SysfsError, raise_if_local_error, read_text, write_text
from holdfast.shared.pcie import find_msi_x_table
from holdfast.shared.pcie.registers import BAR, CONFIG_SPACE_SIZE, EXTENDED_START, HEADER_SIZE, STATUS, Status

_ALL_ONES: Final = b"\xff"
_DWORD_BYTES: Final = 4  # an MSI-X table allows no narrower access (§7.7.2)
_BAR_FLAG_BITS: Final = 0xF  # §7.5.1.2.1


class ConfigAccessError(SysfsError):
    """An access to config space failed in the kernel. The message names the file and the reason."""


def read_ranges(directory: Path, ranges: Sequence[tuple[int, int]]) -> list[bytes]:
    """Read each offset and length; see `sysfs.read_ranges`. Raises ConfigAccessError and HostUnreadableError."""
    if any(offset >= CONFIG_SPACE_SIZE for offset, _ in ranges):
        return [read_config(directory / "config", offset, length) for offset, length in ranges]
    with _as_access_error(directory):
        return sysfs.read_ranges(directory, ranges)


def read_config(file: Path, offset: int, length: int) -> bytes:
    """Read one range of the function with this config file. Raises as `read_ranges` does."""
    if offset >= CONFIG_SPACE_SIZE:
        return _read_msix_table(file, offset, length)
    return read_ranges(file.parent, ((offset, length),))[0]


@contextlib.contextmanager
def _as_access_error(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise_if_local_error(error, directory / "config")
        raise ConfigAccessError(f"{directory}/config: {error.strerror}") from error


def can_read_full_config(directories: Iterable[Path]) -> bool:
    """Return whether this process may read more than the header. Only a function with a capability shows that."""
    try:
        for image in map(sysfs.read_image, directories):
            if _has_capabilities(image) or len(image) == HEADER_SIZE:
                return len(image) > HEADER_SIZE
    except OSError:
        return False
    return True


def _has_capabilities(image: bytes) -> bool:
    status = image[STATUS.offset : STATUS.offset + STATUS.width].strip(_ALL_ONES)
    return bool(status and status[0] & Status.CAPABILITIES_LIST)


def write_config(file: Path, offset: int, data: bytes, opened: Path | None = None) -> bool:
    """Write to config space, and return False if the function is gone. `opened`: its result of `open_device`.

    Raises PermissionError under kernel lockdown, ConfigAccessError or HostUnreadableError. Nothing was written then.
    """
    with _keep_resumed(file.parent):
        if offset >= CONFIG_SPACE_SIZE:
            _write_msix_table(file, offset, data, opened)
            return True
        try:
            sysfs.write_config(file.parent, offset, data, opened)
        except PermissionError:
            raise
        except OSError as error:
            if error.errno not in GONE_ERRNOS:
                raise_if_local_error(error, file)
                raise ConfigAccessError(f"{file}: {error.strerror}") from error
            return False
    return True


@contextlib.contextmanager
def _keep_resumed(port: Path) -> Iterator[None]:
    """Resume a runtime-suspended port for a write, because resuming restores its earlier register values."""
    if read_text(port / "power/runtime_status") != "suspended" or not (port / "pci_bus").is_dir():
        yield
        return
    with contextlib.suppress(SysfsError):
        write_text(port / "power/control", "on")
    try:
        yield
    finally:
        with contextlib.suppress(SysfsError):
            write_text(port / "power/control", "auto")  # with any other value it would not have been suspended


def _write_msix_table(config: Path, offset: int, data: bytes, opened: Path | None) -> None:
    with _map_msix_table(config, mmap.PROT_READ | mmap.PROT_WRITE, opened) as table:
        if table:
            table[(offset - CONFIG_SPACE_SIZE) // _DWORD_BYTES] = int.from_bytes(data, sys.byteorder)


def _read_msix_table(config: Path, offset: int, length: int) -> bytes:
    offsets = range(offset - CONFIG_SPACE_SIZE, offset - CONFIG_SPACE_SIZE + length, _DWORD_BYTES)
    try:
        with _map_msix_table(config, mmap.PROT_READ) as table:
            dwords = (
                table[position // _DWORD_BYTES].to_bytes(_DWORD_BYTES, sys.byteorder) for position in offsets if table
            )
            return b"".join(dwords).ljust(length, _ALL_ONES)
    except PermissionError:
        return _ALL_ONES * length  # kernel lockdown: it could not be restored either


@contextlib.contextmanager
def _map_msix_table(config: Path, access: int, directory: Path | None = None) -> Iterator[memoryview]:
    """Map a function's MSI-X table as dwords. Yield an empty view if its memory is not accessible now.

    Raises PermissionError under kernel lockdown, and ConfigAccessError and HostUnreadableError.
    """
    image = read_config(config, 0, EXTENDED_START)
    table = find_msi_x_table(image)
    if table is None:
        yield memoryview(b"")
        return
    file = (directory or config.parent) / f"resource{table.bar}"
    page_offset = table.offset % mmap.PAGESIZE
    bar = int.from_bytes(image[BAR[table.bar].offset :][:_DWORD_BYTES], "little")
    if bar % mmap.PAGESIZE & ~_BAR_FLAG_BITS:
        raise ConfigAccessError(
            f"{file}: the BAR is not page-aligned, so its MSI-X table will not be restored after a reset"
        )
    try:
        with file.open("r+b" if access & mmap.PROT_WRITE else "rb", buffering=0) as opened:
            mapped = mmap.mmap(
                opened.fileno(), page_offset + table.size, prot=access, offset=table.offset - page_offset
            )
    except PermissionError:
        raise
    except (OSError, ValueError) as error:
        if isinstance(error, OSError):
            raise_if_local_error(error, file)
        raise ConfigAccessError(f"{file}: cannot map the MSI-X table: {error}") from error
    with mapped, memoryview(mapped) as pages, pages[page_offset:] as table_bytes, table_bytes.cast("I") as dwords:
        yield dwords

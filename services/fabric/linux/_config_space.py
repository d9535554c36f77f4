"""Config space through sysfs: `/sys/bus/pci/devices/<function>/config`. Each call may block for as long as a reset.

Aligned accesses of 1, 2 and 4 bytes are one config request each (linux drivers/pci/pci-sysfs.c, pci_read_config). Reads
open the file for reading only; nothing but a write ever opens it for writing.

Behind its end stands the function's MSI-X table, which lies in the memory of a BAR: `resource0` to `resource5`. The kernel
lets nobody map that while a driver claims it; the driver of ports claims none. If the port is removed between the map and
the access, SIGBUS ends this process, and the next one goes on by the ledger.
"""

import contextlib
import mmap
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from shared.pcie import msi_x_table
from shared.pcie.registers import BAR, CONFIG_SPACE_SIZE, EXTENDED_START
from shared.runtime.linux import GONE, SysfsError, address_in, names_in, read_text, told_apart

_UNPRIVILEGED: Final = 64  # bytes: what a reader without CAP_SYS_ADMIN gets
_ONES: Final = b"\xff"
_DOUBLEWORD: Final = 4  # bytes; an MSI-X table takes no narrower access (§7.7.2)
_BAR_FLAGS: Final = 0xF  # §7.5.1.2.1
_IDENTITY: Final = 8  # bytes: vendor and device, then Command and Status, which a virtual function answers with


class ConfigError(SysfsError):
    """The kernel fails at an access to config space. The message names the file and the reason."""


def read_config(file: Path, offset: int, length: int) -> bytes:
    """Return `length` bytes; all ones where nothing answers, and beyond the 256 bytes of a conventional function.

    A function that does not answer is asked once, not for each of a thousand doublewords: each would take a timeout.
    Raises ConfigError, and UnseenError.
    """
    if offset >= CONFIG_SPACE_SIZE:
        return _read_vectors(file, offset, length)
    try:
        descriptor = os.open(file, os.O_RDONLY | os.O_CLOEXEC)
        try:
            if length > _IDENTITY and os.pread(descriptor, _IDENTITY, 0) == _ONES * _IDENTITY:
                return _ONES * length
            return os.pread(descriptor, length, offset).ljust(length, _ONES)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno in GONE:
            return _ONES * length
        told_apart(error, file)
        raise ConfigError(f"{file}: {error.strerror}") from error


def reads_all(file: Path) -> bool:
    """Tell whether this process may read more than the header."""
    try:
        with file.open("rb", buffering=0) as opened:
            opened.seek(_UNPRIVILEGED)
            return bool(opened.read(1))
    except OSError:
        return False


def write_config(file: Path, offset: int, data: bytes) -> None:
    """Write; dropped where nothing is there. Raises PermissionError where the kernel is locked down.

    Raises ConfigError, and UnseenError: then nothing was written.
    """
    _wake(file.parent)
    if offset >= CONFIG_SPACE_SIZE:
        with _vectors(file, mmap.PROT_READ | mmap.PROT_WRITE) as table:
            if table:
                table[(offset - CONFIG_SPACE_SIZE) // _DOUBLEWORD] = int.from_bytes(data, sys.byteorder)
        return
    try:
        descriptor = os.open(file, os.O_WRONLY | os.O_CLOEXEC)
        try:
            os.pwrite(descriptor, data, offset)
        finally:
            os.close(descriptor)
    except PermissionError:
        raise
    except OSError as error:
        if error.errno not in GONE:
            told_apart(error, file)
            raise ConfigError(f"{file}: {error.strerror}") from error


def _wake(port: Path) -> None:
    """Have a port that sleeps wake first: as it wakes, the kernel writes back what its registers held before (runtime PM).

    Whoever reads what is behind a port wakes it, and it goes to sleep again by itself.
    """
    if read_text(port / "power/runtime_status") == "suspended":
        for behind in names_in(port):
            if address_in(behind) is not None:
                read_config(port / behind / "config", 0, 1)
                return


def _read_vectors(config: Path, offset: int, length: int) -> bytes:
    asked = range(offset - CONFIG_SPACE_SIZE, offset - CONFIG_SPACE_SIZE + length, _DOUBLEWORD)
    try:
        with _vectors(config, mmap.PROT_READ) as table:
            held = (table[at // _DOUBLEWORD].to_bytes(_DOUBLEWORD, sys.byteorder) for at in asked if table)
            return b"".join(held).ljust(length, _ONES)
    except PermissionError:
        return _ONES * length  # the kernel is locked down: nobody could write it back


@contextlib.contextmanager
def _vectors(config: Path, access: int) -> Iterator[memoryview]:
    """Map a function's MSI-X table as doublewords; none where its memory does not answer now.

    Raises PermissionError where the kernel is locked down, ConfigError, and UnseenError.
    """
    image = read_config(config, 0, EXTENDED_START)
    table = msi_x_table(image)
    if table is None:
        yield memoryview(b"")
        return
    file = config.parent / f"resource{table.bar}"
    before = table.offset % mmap.PAGESIZE
    bar = int.from_bytes(image[BAR[table.bar].offset :][:_DOUBLEWORD], "little")
    if bar % mmap.PAGESIZE & ~_BAR_FLAGS:
        raise ConfigError(f"{file}: the BAR is not page-aligned, so its MSI-X table will not be restored after a reset")
    try:
        with file.open("r+b" if access & mmap.PROT_WRITE else "rb", buffering=0) as opened:
            mapped = mmap.mmap(opened.fileno(), before + table.size, prot=access, offset=table.offset - before)
    except PermissionError:
        raise
    except (OSError, ValueError) as error:
        if isinstance(error, OSError):
            told_apart(error, file)
        raise ConfigError(f"{file}: cannot map the MSI-X table: {error}") from error
    with mapped, memoryview(mapped) as pages, pages[before:] as held, held.cast("I") as doublewords:
        yield doublewords

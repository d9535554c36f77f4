"""Reads what lspci writes: a line that names a function, then what it holds, in words (-vv) or in bytes (-xxxx). Pure.

As lenient as `lspci -F` with what is no dump, and more so with what people post: quoted, indented, wrapped, with a list
before the details. As strict with bytes, too: a row that is not one is an error, since a typing mistake there would be
judged, and so is a function that is cut off, since a finding may be among what is lost.
"""

import codecs
import gzip
import io
import re
import zlib
from collections.abc import Iterable
from typing import Final

import msgspec

from shared.pcie import Address, AddressError
from shared.pcie.registers import CONFIG_SPACE_SIZE

from ._decoded import image_of
from ._image import Image, Readings, ReadingsError

_QUOTE: Final = re.compile(r"^[\s>|]*")
_FUNCTION: Final = re.compile(r"((?:[0-9a-f]{4,8}:)?[0-9a-f]{2}:[01][0-9a-f]\.[0-7])(?: (.*))?", re.IGNORECASE)
_ROW: Final = re.compile(r"([0-9a-f]{2,3}):\s+(.*?)\s*", re.IGNORECASE)
_DRIVER: Final = re.compile(r"Kernel driver in use: (\S+)")  # -k, and every -v
_SIZES: Final = (0, 64, 128, 256, 4096)  # what -x (of a CardBus bridge: 128), -xxx and -xxxx write of a function
_BYTES: Final = re.compile(r"[0-9a-f]{2}(?: [0-9a-f]{2}){0,15}", re.IGNORECASE)
LINE_MAX: Final = 4096
UNPACKED_MAX: Final = 1 << 28  # bytes: ten times a host with as many functions as there can be
_GZIP: Final = b"\x1f\x8b"
_HOW: Final = "run `lspci -vvv` or `lspci -xxxx` as root"


class _Reading(msgspec.Struct):
    """The function that is being read: the line that named it, its bytes with their last line, and its words."""

    address: str
    name: str
    line: int
    end: int
    config: bytearray = msgspec.field(default_factory=bytearray)
    driver: str | None = None
    words: list[str] = msgspec.field(default_factory=list)


def read(content: bytes) -> Readings:
    """Read a file as people attach them: compressed, or in the UTF-16 of PowerShell. Raises ReadingsError."""
    if content.startswith(_GZIP):
        try:
            content = gzip.GzipFile(fileobj=io.BytesIO(content)).read(UNPACKED_MAX + 1)
        except (EOFError, OSError, zlib.error) as error:
            raise ReadingsError(f"corrupt compressed file: {error}") from error
        if len(content) > UNPACKED_MAX:
            raise ReadingsError(f"larger than {UNPACKED_MAX >> 20} MiB when decompressed; this is not an lspci dump")
    wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return parse(content.decode("utf-16" if wide else "utf-8-sig", errors="replace"))


def parse(text: str) -> Readings:
    """Return every function with its bytes. Raises ReadingsError, naming the line that is wrong."""
    found: list[_Reading] = []
    for number, raw in enumerate(text.splitlines(), start=1):
        if len(raw) > LINE_MAX:
            raise ReadingsError(f"line {number} has more than {LINE_MAX} characters; this is not lspci output")
        line = _QUOTE.sub("", raw)
        if heading := _FUNCTION.fullmatch(line):
            _check_whole(found)
            found.append(_Reading(heading[1].lower(), heading[2] or "", number, number))
        elif (bound := _DRIVER.match(line)) and found:
            found[-1].driver = bound[1]
        elif row := _ROW.fullmatch(line):
            if not found:
                raise ReadingsError(f"line {number}: hex data without a preceding function header")
            _take(found[-1], int(row[1], 16), row[2], number)
        elif found:
            found[-1].words.append(line)
    _check_whole(found)
    if not found:
        raise ReadingsError(f"no PCI functions found; {_HOW}")
    read = _readings(found)
    if not read.images and not read.unread:
        raise ReadingsError(f"the dump lists functions but no registers; {_HOW}")
    return read


def _readings(found: Iterable[_Reading]) -> Readings:
    """Judge the last dump of each function: people post one before, and one after."""
    images: dict[Address, tuple[Image, int]] = {}
    unread: dict[str, str] = {}
    for reading in found:
        try:
            address = Address.parse(reading.address)
        except AddressError as error:  # a domain of more than 16 bits, as Intel VMD has
            unread[reading.address] = str(error)
            continue
        image = _image(address, reading)
        if image is None:
            continue
        if address in images:
            unread[str(address)] = f"listed twice; ignoring the dump at line {images[address][1]}"
        images[address] = image, reading.line
    return Readings(tuple(image for image, _ in images.values()), unread)


def _image(address: Address, reading: _Reading) -> Image | None:
    """Return all bytes, else what the words tell, else the bytes that there are."""
    bytes_read = Image(address, bytes(reading.config), driver=reading.driver) if reading.config else None
    unanswered = reading.config and not reading.config.strip(b"\xff")
    if len(reading.config) == CONFIG_SPACE_SIZE or unanswered:
        return bytes_read
    told = image_of(address, reading.name, "\n".join(reading.words))
    return bytes_read if told is None else msgspec.structs.replace(told, driver=reading.driver)


def _check_whole(found: list[_Reading]) -> None:
    """Refuse a function that was cut off: what is lost cannot be judged, nor how many functions are lost with it."""
    if found and len(found[-1].config) not in _SIZES:
        last = found[-1]
        told = f"line {last.end}: {last.address} ends after {len(last.config)} bytes"
        raise ReadingsError(f"{told}: the dump is truncated; run `lspci -xxxx` again")


def _take(reading: _Reading, offset: int, text: str, number: int) -> None:
    """Add one row of bytes, which must follow the one before."""
    if not _BYTES.fullmatch(text):
        raise ReadingsError(f"line {number}: {text[:60]!r} is not a row of at most 16 hex bytes")
    if offset != len(reading.config):
        lacking = f"{reading.address} continues at {offset:#x} after {len(reading.config):#x} bytes"
        raise ReadingsError(f"line {number}: {lacking}: lines are missing or duplicated")
    reading.config += bytes.fromhex(text)
    reading.end = number
    if len(reading.config) > CONFIG_SPACE_SIZE:
        raise ReadingsError(f"line {number}: {reading.address} has more than {CONFIG_SPACE_SIZE} bytes")

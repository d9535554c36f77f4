"""The lines of a ledger, each with its checksum; the first is a whole book, and names the version of all.

A line is one entry, or several that belong together: a power failure that tears a line leaves all of them, or none.
"""

import zlib
from functools import reduce
from pathlib import Path
from shlex import quote
from typing import Final

import msgspec

from shared.protocol import ProtocolError, decode, encode

from ._book import Book
from ._entries import LEDGER_VERSION, Checkpoint, Entry
from ._medium import LedgerError
from ._migrations import STEPS, migrated

EXIT_CORRUPT: Final = 65  # sysexits EX_DATAERR: the ledger is damaged; run `holdfast ledger rebuild`
_CRC_DIGITS: Final = 8


class NewerVersion(LedgerError):
    """The ledger was written by a later release, and may be in good order."""


class _FirstEntry(msgspec.Struct):
    """The first entry, as far as every version has it. Version 1 did not name its version."""

    version: int = 1


class LedgerContents(msgspec.Struct, frozen=True):
    """What a ledger holds: the book of its whole entries, and what is wrong with the others."""

    book: Book
    version: int
    entries: int
    tail: bytes  # after the last line feed: an entry that was never acted upon
    damaged: dict[int, LedgerError]  # by the offset of the line


def line_of(*entries: Entry) -> bytes:
    """Return what is written for entries that belong together."""
    body = b",".join(encode(entry, as_json=True) for entry in entries)
    if len(entries) > 1:
        body = b"[" + body + b"]"
    return b"%08x %s\n" % (zlib.crc32(body), body)


def _body(path: Path, offset: int, line: bytes) -> bytes:
    """Return the entry as it was written."""
    head, _, body = line.partition(b" ")
    if len(head) != _CRC_DIGITS or head != b"%08x" % zlib.crc32(body):
        raise _damage(path, offset, "checksum mismatch")
    return body


def entries_of(path: Path, offset: int, line: bytes, version: int) -> tuple[Entry, ...]:
    """Read a line, without its line feed, that `version` wrote. Raises LedgerError where it is damaged."""
    body = _body(path, offset, line)
    try:
        several = msgspec.json.decode(body, type=list[msgspec.Raw]) if body.startswith(b"[") else [body]
        return tuple(decode(migrated(bytes(raw), version), Entry) for raw in several)
    except (ProtocolError, msgspec.MsgspecError) as error:
        raise _damage(path, offset, str(error)) from error


def _version_of(path: Path, line: bytes) -> int:
    """Return the version of the ledger that begins with this line. Raises LedgerError where it is damaged, or too new."""
    try:
        version = msgspec.json.decode(_body(path, 0, line), type=_FirstEntry).version
    except msgspec.MsgspecError as error:
        raise _damage(path, 0, str(error)) from error
    if version > LEDGER_VERSION:
        raise NewerVersion(
            f"ledger {path} has version {version}, but this release supports only up to version {LEDGER_VERSION}: a "
            "later release wrote it. Nothing was changed. Start that release or a newer one. To downgrade anyway, "
            "wait under the later release until `holdfast leases` shows no leases, stop it, move the file away, and "
            "start this release. The record of powered-off slots and quarantined ports will be lost.",
            EXIT_CORRUPT,
        )
    return version


def replay(path: Path, data: bytes) -> LedgerContents:
    """Read every line. Raises LedgerError for a ledger of a later release."""
    *lines, tail = data.split(b"\n")
    book, offset, entries, damaged = Book(), 0, 0, dict[int, LedgerError]()
    version = min(STEPS) if data else LEDGER_VERSION  # where the first line is damaged; `_migrations` says why
    if data:  # until a whole book is found there
        damaged[0] = _damage(path, 0, "the first entry is not a checkpoint: the beginning of the file is missing")
    for number, line in enumerate(lines):
        try:
            if not number:
                version = _version_of(path, line)
            found = entries_of(path, offset, line, version)
            is_book = isinstance(found[0], Checkpoint)
            if is_book and number:
                damaged[offset] = _damage(path, offset, "unexpected checkpoint in the middle of the file")
            else:
                book = reduce(lambda book, entry: entry.applied_to(book), found, book)
            if is_book and not number:
                del damaged[0]
            entries += len(found)
        except NewerVersion:
            raise
        except LedgerError as error:
            damaged[offset] = error
        offset += len(line) + 1
    return LedgerContents(book, version, entries, tail, damaged)


def _damage(path: Path, offset: int, what: str) -> LedgerError:
    """Return the error for a ledger that is damaged at `offset` bytes."""
    return LedgerError(
        f"ledger {path} is damaged at byte {offset}: {what}. Nothing was changed. The file may hold the only record "
        f"of active leases. Run `holdfast ledger rebuild {quote(str(path))}` to recover the readable entries, restart "
        "the fabric service, and run `holdfast audit` to find ports that were left masked.",
        EXIT_CORRUPT,
    )

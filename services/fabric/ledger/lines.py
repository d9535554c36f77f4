"""Encode and decode the lines of a ledger. The first line is a checkpoint, which names the version of all.

A line has one entry, or several that belong together: a power failure that tears the line keeps all of them or none.
"""

import zlib
from functools import reduce
from pathlib import Path
from shlex import quote
from typing import Final

import msgspec

from holdfast.shared.protocol import ProtocolError, decode, encode

from .entries import LEDGER_VERSION, LedgerEntry, StateCheckpoint
from .migrations import MIGRATION_BY_VERSION, migrate_entry
from .state import FabricState
from .storage import LedgerError

EXIT_CORRUPT: Final = 65  # sysexits EX_DATAERR: the ledger is damaged; run `holdfast ledger rebuild`
_CRC_HEX_DIGITS: Final = 8


class NewerVersionError(LedgerError):
    """The ledger was written by a later release, and is not necessarily damaged."""


class _LedgerHeader(msgspec.Struct):
    """The part of the first entry that is common to all versions. Version 1 did not store its version."""

    version: int = 1


class LedgerContents(msgspec.Struct, frozen=True):
    """The result of replaying a ledger: the state from its valid entries, and the errors in the others."""

    state: FabricState
    version: int
    entry_count: int
    torn_tail: bytes  # after the last line feed: an entry that was never acted upon
    errors_by_offset: dict[int, LedgerError]  # by the offset of the line


def encode_line(*entries: LedgerEntry) -> bytes:
    """Encode entries that belong together as one checksummed line."""
    body = b",".join(encode(entry, as_json=True) for entry in entries)
    if len(entries) > 1:
        body = b"[" + body + b"]"
    return b"%08x %s\n" % (zlib.crc32(body), body)


def _verify_and_strip_checksum(path: Path, offset: int, line: bytes) -> bytes:
    """Return the line without its checksum. Raises LedgerError if the checksum does not match."""
    checksum, _, body = line.partition(b" ")
    if len(checksum) != _CRC_HEX_DIGITS or checksum != b"%08x" % zlib.crc32(body):
        raise _make_damage_error(path, offset, "checksum mismatch")
    return body


def decode_line(path: Path, offset: int, line: bytes, version: int) -> tuple[LedgerEntry, ...]:
    """Decode a line of ledger version `version`, without its line feed. Raises LedgerError if it is damaged."""
    body = _verify_and_strip_checksum(path, offset, line)
    try:
        raw_entries = msgspec.json.decode(body, type=list[msgspec.Raw]) if body.startswith(b"[") else [body]
        return tuple(decode(migrate_entry(bytes(raw), version), LedgerEntry) for raw in raw_entries)
    except (ProtocolError, msgspec.MsgspecError) as error:
        raise _make_damage_error(path, offset, str(error)) from error


def _read_version(path: Path, line: bytes) -> int:
    """Return the version in a ledger's first line. Raises LedgerError if the line is damaged or too new."""
    try:
        version = msgspec.json.decode(_verify_and_strip_checksum(path, 0, line), type=_LedgerHeader).version
    except msgspec.MsgspecError as error:
        raise _make_damage_error(path, 0, str(error)) from error
    if version > LEDGER_VERSION:
        raise NewerVersionError(
            f"ledger {path} has version {version}, but this release supports only up to version {LEDGER_VERSION}: a "
            "later release wrote it. Nothing was changed. Start that release or a newer one. To downgrade anyway, "
            "wait under the later release until `holdfast lease list` shows none, stop it, move the file away, and "
            "start this release. The record of powered-off slots and quarantined ports will be lost.",
            EXIT_CORRUPT,
        )
    return version


def replay_ledger(path: Path, data: bytes) -> LedgerContents:
    """Apply every line, and collect the damaged ones. Raises LedgerError for a ledger of a later release."""
    *lines, tail = data.split(b"\n")
    state = FabricState()
    offset = 0
    entry_count = 0
    damaged: dict[int, LedgerError] = {}
    # This version applies if the first line is damaged; `migrations` explains why that is safe.
    version = min(MIGRATION_BY_VERSION) if data else LEDGER_VERSION
    if data:  # removed again once the checkpoint is found
        damaged[0] = _make_damage_error(
            path, 0, "the first entry is not a checkpoint: the beginning of the file is missing"
        )
    for number, line in enumerate(lines):
        try:
            if not number:
                version = _read_version(path, line)
            entries = decode_line(path, offset, line, version)
            is_checkpoint = isinstance(entries[0], StateCheckpoint)
            if is_checkpoint and number:
                damaged[offset] = _make_damage_error(path, offset, "unexpected checkpoint in the middle of the file")
            else:
                state = reduce(lambda state, entry: entry.apply_to(state), entries, state)
            if is_checkpoint and not number:
                del damaged[0]
            entry_count += len(entries)
        except NewerVersionError:
            raise
        except LedgerError as error:
            damaged[offset] = error
        offset += len(line) + 1
    return LedgerContents(state, version, entry_count, tail, damaged)


def _make_damage_error(path: Path, offset: int, problem: str) -> LedgerError:
    """Return the error for a ledger that is damaged at `offset` bytes."""
    return LedgerError(
        f"ledger {path} is damaged at byte {offset}: {problem}. Nothing was changed. The file may hold the only record "
        f"of active leases. Run `holdfast ledger rebuild {quote(str(path))}` to recover the readable entries, restart "
        "the fabric service, and run `holdfast audit` to find ports that were left masked.",
        EXIT_CORRUPT,
    )

"""The ledger: an append-only file with one checksummed entry per line.

    CRC32 (8 hex digits), a space, the entry as JSON, a line feed

It assumes that a line is appended by one write, and that `sync` returns when all earlier lines are on disk. A crash
therefore leaves at most one line without its line feed, at the end. That line was never acted upon: it is cut off,
saved in `<ledger>.torn`, and reported. Any other damage means that the disk is faulty or the file was edited. Leases
may then be missing, and tokens may be issued twice. In that case the fabric changes nothing, reports the position and
the remedy, and does not start.

A ledger of an earlier version is read through `migrations`, and rewritten in the current version. The old file stays in
place until the new one is durable, and is kept as `<ledger>.v<version>`.

A failed write or sync is final, because the content on disk is then unknown (the lesson of PostgreSQL's fsync
failures). The fabric accepts no more commands. Open leases expire in memory, as if their holders had died, and then the
process exits (P2). It leaves a running hold to its successor once the disk can be written again.
"""

import contextlib
from collections.abc import Iterator
from typing import Final, get_args

from holdfast.shared.runtime import EXIT_UNWRITABLE, declare_failpoints, hit_failpoint

from .entries import LEDGER_VERSION, LedgerEntry, StateCheckpoint
from .lines import encode_line, replay_ledger
from .state import FabricState
from .storage import LedgerError, LedgerStorage

_COMPACT_THRESHOLD_BYTES: Final = 16 << 20
_SYNC_FAILPOINT: Final = "ledger.sync"  # each entry type also has one, just after its write
declare_failpoints((_SYNC_FAILPOINT, *(f"ledger.{kind.__struct_config__.tag}" for kind in get_args(LedgerEntry))))


class Ledger:
    """An open ledger, locked for this process. `state` is the result of applying all its entries.

    `failure` is set once the storage has failed. Every write then raises it, until `switch_to_memory` is called.
    """

    def __init__(self, storage: LedgerStorage, state: FabricState | None = None) -> None:
        """Replay the ledger, save aside any torn or outdated data, and compact it.

        `state`: the initial state of a new ledger. Raises LedgerError, without changing anything, if the ledger is
        damaged. A ledger that is readable but not writable is opened in memory if it has an open lease, which must
        still be closed. Otherwise that raises LedgerError too.
        """
        self._storage = storage
        self.state = state or FabricState()
        self.size = 0
        self.failure: LedgerError | None = None
        self.is_disk_full = False  # a compaction needs a new file, so it waits until there is room
        # According to a probe that began after `failure` was set. A fabric that has no supervisor, as with `--local`
        # and `--put-back`, does not probe.
        self.is_disk_writable = False
        self._in_memory = False
        try:
            self._open()
        except LedgerError as error:
            if error.code != EXIT_UNWRITABLE or not self.state.leases:
                storage.close()
                raise
            self._in_memory = True

    def _open(self) -> None:
        with self._storage_errors_as_ledger_errors():
            data = self._storage.open()
            contents = replay_ledger(self._storage.path, data)
            for error in contents.errors_by_offset.values():
                raise error
            if data:
                self.state = contents.state
            if contents.torn_tail:
                self._storage.save_backup(
                    contents.torn_tail, "torn", "removed an incomplete entry from the end of the ledger"
                )
            if contents.version < LEDGER_VERSION:
                old = f"ledger of version {contents.version}"
                why = f"upgrading {old} to version {LEDGER_VERSION}; the old file is kept"
                self._storage.save_backup(data, f"v{contents.version}", why)
        self.compact()

    @contextlib.contextmanager
    def _storage_errors_as_ledger_errors(self) -> Iterator[None]:
        """Convert a storage failure to LedgerError, and raise that error on every later use."""
        if self.failure is not None:
            raise self.failure
        try:
            yield
        except OSError as error:
            self.failure = LedgerError(f"ledger {self._storage.path}: {error.strerror or error}", EXIT_UNWRITABLE)
            raise self.failure from error

    def switch_to_memory(self) -> None:
        """Apply entries only in memory from now on, so that open leases can be closed after a storage failure."""
        assert self.failure is not None
        self._in_memory = True

    def append(self, *entries: LedgerEntry) -> None:
        """Write entries atomically, and apply them to the state. They are not durable before `sync`."""
        if not self._in_memory:
            self._write(entries)
        for entry in entries:
            self.state = entry.apply_to(self.state)

    def _write(self, entries: tuple[LedgerEntry, ...]) -> None:
        line = encode_line(*entries)
        with self._storage_errors_as_ledger_errors():
            self._storage.append(line)
            for entry in entries:
                hit_failpoint(f"ledger.{entry.__struct_config__.tag}")
        self.size += len(line)

    def sync(self) -> None:
        """Wait until all entries are on disk."""
        if self._in_memory:
            return
        with self._storage_errors_as_ledger_errors():
            hit_failpoint(_SYNC_FAILPOINT)
            self._storage.sync()

    @property
    def needs_compaction(self) -> bool:
        """Whether the file has grown far beyond the size of the state, and can be compacted."""
        return self.size > _COMPACT_THRESHOLD_BYTES and not self._in_memory and not self.is_disk_full

    def compact(self) -> None:
        """Replace the file by a single checkpoint. The old file stays in place until the new one is durable."""
        line = encode_line(StateCheckpoint(state=self.state))
        with self._storage_errors_as_ledger_errors():
            self._storage.replace(line)
        self.size = len(line)

    def close(self) -> None:
        """Close the storage, and release its lock."""
        self._storage.close()

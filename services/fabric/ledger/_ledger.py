"""The ledger: an append-only file, one entry per line, each with its checksum; versioned by its messages.

    CRC32 (8 hex digits), a space, the entry as JSON, a line feed

What it assumes: a line is appended by one write, and `sync` returns when all lines before it are on the medium. So a
process that dies leaves at most one line without its line feed, at the end. That line was never acted upon: it is cut
off, put aside in `<ledger>.torn`, and reported. Any other damage means that the medium is faulty, or that the file was
edited. Then leases may be missing, and tokens may be given out twice: the fabric changes nothing, says where and
what to do, and does not start.

What an earlier version wrote is read through `_migrations`, and written again as this one writes it. The old file stands until
the new one is durable, and is kept in `<ledger>.v<version>`.

A failed write or sync is final: what is on the medium is then unknown (PostgreSQL's fsync lesson). No command is taken
any more. Leases that are open end in memory, as of dead holders, and then the process ends (P2).
"""

import contextlib
from collections.abc import Iterator
from typing import Final, get_args

from shared.runtime import EXIT_UNWRITABLE, declare, reached

from ._book import Book
from ._entries import LEDGER_VERSION, Checkpoint, Entry
from ._lines import line_of, replay
from ._medium import LedgerError, Medium

_COMPACT_BYTES: Final = 16 << 20  # beyond this, worth the rewriting
_SYNC: Final = "ledger.sync"  # a failpoint, like every entry just after it was written
declare((_SYNC, *(f"ledger.{kind.__struct_config__.tag}" for kind in get_args(Entry))))


class Ledger:
    """An open ledger, locked for this process. `book` is the fold of all that it holds.

    `failure` is set once the medium has failed. Then every write raises it, until `go_on_in_memory`.
    """

    def __init__(self, medium: Medium, book: Book | None = None) -> None:
        """Replay, put aside what is not needed any more, compact. Raises LedgerError and changes nothing if it is damaged.

        `book`: what a new ledger begins with. A ledger that can be read and not be written is opened in memory if a
        lease is open in it: that must end all the same. If none is, LedgerError is raised.
        """
        self._medium = medium
        self.book = book or Book()
        self.size = 0
        self.failure: LedgerError | None = None
        self._in_memory = False
        try:
            self._open()
        except LedgerError as error:
            if error.code != EXIT_UNWRITABLE or not self.book.leases:
                medium.close()
                raise
            self._in_memory = True

    def _open(self) -> None:
        with self._on_medium():
            data = self._medium.open()
            found = replay(self._medium.path, data)
            for error in found.damaged.values():
                raise error
            if data:
                self.book = found.book
            if found.tail:
                self._medium.put_aside(found.tail, "torn", "removed an incomplete entry from the end of the ledger")
            if found.version < LEDGER_VERSION:
                old = f"ledger of version {found.version}"
                why = f"upgrading {old} to version {LEDGER_VERSION}; the old file is kept"
                self._medium.put_aside(data, f"v{found.version}", why)
        self.compact()

    @contextlib.contextmanager
    def _on_medium(self) -> Iterator[None]:
        """Raise LedgerError where the medium fails, and ever after."""
        if self.failure is not None:
            raise self.failure
        try:
            yield
        except OSError as error:
            self.failure = LedgerError(f"ledger {self._medium.path}: {error.strerror or error}", EXIT_UNWRITABLE)
            raise self.failure from error

    def go_on_in_memory(self) -> None:
        """Have entries change the book alone from now on: for what must still be ended when the medium has failed."""
        assert self.failure is not None
        self._in_memory = True

    def append(self, *entries: Entry) -> None:
        """Write entries and apply them to the book: all, or none if anything dies. Not durable before `sync`."""
        if not self._in_memory:
            self._write(entries)
        for entry in entries:
            self.book = entry.applied_to(self.book)

    def _write(self, entries: tuple[Entry, ...]) -> None:
        line = line_of(*entries)
        with self._on_medium():
            self._medium.append(line)
            for entry in entries:
                reached(f"ledger.{entry.__struct_config__.tag}")
        self.size += len(line)

    def sync(self) -> None:
        """Return when all entries are on the medium."""
        if self._in_memory:
            return
        with self._on_medium():
            reached(_SYNC)
            self._medium.sync()

    @property
    def worth_compacting(self) -> bool:
        """Tell whether the file has grown far beyond what the book needs."""
        return self.size > _COMPACT_BYTES and not self._in_memory

    def compact(self) -> None:
        """Replace the file by one entry that holds the book. The old file stands until the new one is durable."""
        line = line_of(Checkpoint(book=self.book))
        with self._on_medium():
            self._medium.replace(line)
        self.size = len(line)

    def close(self) -> None:
        """Give up the medium."""
        self._medium.close()

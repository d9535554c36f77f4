"""Find the messages of one long text that another repeats, with the hashes of both in temporary files."""

import struct
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import IO, Final

_RECORD: Final = struct.Struct("qi")  # the hash of a message, and its index in the earlier text
_IN_LATER_TEXT: Final = -1
_MESSAGES_PER_PARTITION: Final = 1 << 14  # only one partition is counted at a time
_MAX_PARTITIONS: Final = 256  # each is an open file
_BUFFER_BYTES: Final = 512 * _RECORD.size


def find_repeated(earlier: Iterable[str], later: Iterable[str], total: int) -> bytearray:
    """Return a bitmap of the earlier messages. A message that `later` has n times is set for its last n occurrences.

    `total` is the number of messages in both. Raises OSError.
    """
    repeated = bytearray(total // 8 + 1)
    with ExitStack() as stack:
        partitions = [
            stack.enter_context(tempfile.TemporaryFile(buffering=_BUFFER_BYTES))
            for _ in range(min(total // _MESSAGES_PER_PARTITION + 1, _MAX_PARTITIONS))
        ]
        for index, digest in enumerate(map(hash, earlier)):
            partitions[digest % len(partitions)].write(_RECORD.pack(digest, index))
        for digest in map(hash, later):
            partitions[digest % len(partitions)].write(_RECORD.pack(digest, _IN_LATER_TEXT))
        for partition in partitions:
            for index in _list_repeated(partition):
                repeated[index >> 3] |= 1 << (index & 7)
    return repeated


def _list_repeated(partition: IO[bytes]) -> Iterator[int]:
    surplus: Counter[int] = Counter()  # of the earlier text
    for digest, index in _read_records(partition):
        surplus[digest] += -1 if index == _IN_LATER_TEXT else 1
    for digest, index in _read_records(partition):
        if index != _IN_LATER_TEXT:
            surplus[digest] -= 1
            if surplus[digest] < 0:
                yield index


def _read_records(partition: IO[bytes]) -> Iterator[tuple[int, int]]:
    partition.seek(0)
    while chunk := partition.read(_BUFFER_BYTES):
        yield from _RECORD.iter_unpack(chunk)

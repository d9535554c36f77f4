"""Write to a file or disk and read the data back, until SIGTERM. This runs in the guest, with the standard library.

Usage: writer.py TARGET READY_FILE. It prints the fields of load.WriteResult as JSON.
"""

import json
import mmap
import os
import signal
import sys
import time
from pathlib import Path
from typing import Final

_BLOCK_SIZE, _BLOCKS = 4096, 1024
_INTERVAL_S: Final = 0.03


def _write_until_stopped(target: str, ready_file: str) -> dict[str, float]:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    fd = os.open(target, os.O_RDWR | os.O_DIRECT)
    written, read = mmap.mmap(-1, _BLOCK_SIZE), mmap.mmap(-1, _BLOCK_SIZE)  # O_DIRECT needs aligned buffers
    Path(ready_file).touch()
    writes = errors = 0
    stall_s, last_completion = 0.0, time.monotonic()
    while signal.sigtimedwait({signal.SIGTERM}, _INTERVAL_S) is None:
        writes += 1
        written[:8], offset = writes.to_bytes(8, "little"), writes % _BLOCKS * _BLOCK_SIZE
        try:
            os.pwritev(fd, [written], offset)
            os.preadv(fd, [read], offset)
            errors += read[:] != written[:]
        except OSError:
            errors += 1
        now = time.monotonic()
        stall_s, last_completion = max(stall_s, now - last_completion), now
    return {"writes": writes, "errors": errors, "stall_s": stall_s}


if __name__ == "__main__":
    json.dump(_write_until_stopped(*sys.argv[1:]), sys.stdout)

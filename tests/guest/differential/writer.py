"""Write to a file system until /run/writer.stop exists, and print the result. This runs in the guest.

Usage: writer.py files|block|verify DIRECTORY. `files` creates numbered files, which `verify` counts. `block` rewrites
one block without the page cache, and reports when each successful write began and ended.
"""

import json
import mmap
import os
import sys
import time
from pathlib import Path

_MAX_FAILURES = 10
_FILES_PER_SYNC = 40


def make_content(name):
    return name.encode().ljust(16) * 256


def create_file(directory, number):
    """Create a file through a descriptor of its directory, so that an unmount cannot redirect it."""
    descriptor = os.open(str(number), os.O_CREAT | os.O_WRONLY, dir_fd=directory)
    try:
        os.write(descriptor, make_content(str(number)))
        if number % _FILES_PER_SYNC == 0:
            os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_repeatedly(write):
    started_at, ended_at, failures = [], [], 0
    Path("/run/writer.ready").touch()
    while failures < _MAX_FAILURES and not Path("/run/writer.stop").exists():
        now = time.monotonic()
        try:
            write(len(started_at))
            started_at.append(round(now, 3))
            ended_at.append(round(time.monotonic(), 3))
        except OSError:
            failures += 1
        time.sleep(0.02)
    return {"started_at": started_at, "ended_at": ended_at, "failures": failures}


def run(verb, directory):
    if verb == "verify":
        return sum(file.read_bytes() == make_content(file.name) for file in directory.glob("*"))
    directory.mkdir()
    if verb == "files":
        parent = os.open(directory, os.O_RDONLY)
        return write_repeatedly(lambda number: create_file(parent, number))
    descriptor, block = os.open(directory / "block", os.O_CREAT | os.O_WRONLY | os.O_DIRECT), mmap.mmap(-1, 4096)
    os.pwrite(descriptor, block, 0)
    os.fsync(descriptor)
    return write_repeatedly(lambda _: os.pwrite(descriptor, block, 0))


if __name__ == "__main__":
    os.write(1, json.dumps(run(sys.argv[1], Path(sys.argv[2]))).encode() + b"\n")
    os._exit(0)  # after a suspend, the root file system no longer responds

"""Runs in the guest: write to the given files until the first argument exists, and print how many writes were lost."""

import runpy
import sys
import time
from pathlib import Path

if __name__ == "__main__":
    writer_class = runpy.run_path(str(Path(__file__).parents[1] / "storage/probe.py"))["Writer"]
    stop_file, writers = Path(sys.argv[1]), [*map(writer_class, sys.argv[2:])]
    for writer in writers:
        writer.pause_s = 0.1
        writer.start()
    stop_file.unlink()
    while not stop_file.exists():
        time.sleep(0.5)
    sys.stdout.write(str(sum(writer.count_lost_writes() for writer in writers)))

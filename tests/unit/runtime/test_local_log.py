"""A command can start its own services more than once, as `selftest --linux-alone` does."""

import os
import subprocess
import sys

PROGRAM = """
import os, structlog
from holdfast.services.local import stack

log = structlog.get_logger()
for start in ("first", "second"):
    with stack._open_ledger_and_log(stack.local_settings(os.environ)):
        log.info(start)
"""


def test_the_second_start_writes_to_the_same_log(tmp_path):
    paths = {"HOLDFAST_LEDGER": str(tmp_path / "fabric.ledger"), "HOLDFAST_RUN_DIR": str(tmp_path / "run")}
    subprocess.run([sys.executable, "-c", PROGRAM], env=os.environ | paths, check=True)
    log = (tmp_path / "logs/local.log").read_text()
    assert ('"first"' in log, '"second"' in log) == (True, True)

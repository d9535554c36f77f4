"""`python -m holdfast.services.selftest`: the janitor runs this to undo the injection of a killed test."""

import os
import sys
import syslog
import time
from typing import Final

import msgspec

from holdfast.services.local.stack import local_settings
from holdfast.services.selftest.progress import ProgressFile, undo_injections
from holdfast.shared.base.errors import ExitCode, Failure

_LOCK_WAIT_S: Final = 5.0  # the command may still be exiting. A new test that has the lock cleans up by itself
_RECOVERY_WAIT_S: Final = 20.0  # for the kernel to finish the recovery that the step has started


def main() -> int:
    """Return the exit code. Nothing reads this process's output, so failures go to the system log."""
    try:
        record = ProgressFile(local_settings(os.environ).ledger.parent)
        with record.lock(_LOCK_WAIT_S):
            if (progress := record.load()) is None:
                return ExitCode.OK
            if progress.may_stay_contained or progress.reset_methods or progress.injector_was_loaded is not None:
                time.sleep(_RECOVERY_WAIT_S)
            if not (why := undo_injections(progress)):
                cleaned = {
                    "injector_was_loaded": None,
                    "may_stay_contained": False,
                    "is_cleaned_up": True,
                }
                record.store(msgspec.structs.replace(progress, reset_methods={}, **cleaned))
                return ExitCode.OK
    except Failure as failure:
        if failure.code is ExitCode.HELD:
            return ExitCode.OK
        why = str(failure)
    syslog.syslog(syslog.LOG_ERR, f"holdfast: cleanup after selftest failed: {why}")
    return ExitCode.FAILED


if __name__ == "__main__":
    sys.exit(main())

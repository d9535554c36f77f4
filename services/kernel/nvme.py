"""Read the state of an NVMe controller, and restart one that was reset without its driver's knowledge.

The driver would notice such a reset only when a command times out. I/O stalls for 30 to 60 s until then.
"""

import time
from pathlib import Path
from typing import Final

from holdfast.shared.device_state import Condition, explain_failure, judge_device
from holdfast.shared.linux import (
    SysfsError,
    list_directory,
    read_device_facts,
    write_text,
)

_STATE_POLL_INTERVAL_S: Final = 0.05


def restart_controller(function: Path, timeout_s: float) -> None:
    """Have the driver reinitialise the controller of a function, and block until it works. Raises SysfsError."""
    deadline = time.monotonic() + timeout_s
    controllers = [function / "nvme" / name for name in list_directory(function / "nvme")]
    if not controllers:
        raise SysfsError(f"{function.name} has no NVMe controller")
    for controller in controllers:
        try:
            write_text(controller / "reset_controller", "1")
        except SysfsError:
            if not _is_starting(function):  # otherwise the driver has begun a reset itself
                raise
    while _is_starting(function) and time.monotonic() < deadline:
        time.sleep(_STATE_POLL_INTERVAL_S)
    if why := explain_failure(judge_device(read_device_facts(function)), had_driver=True):
        raise SysfsError(f"{function.name} does not work after a controller reset: {why}")


def _is_starting(function: Path) -> bool:
    return judge_device(read_device_facts(function)).condition is Condition.STARTING

"""Read the state of an NVMe controller, and restart one that was reset without its driver's knowledge.

The driver would notice such a reset only when a command times out. I/O stalls for 30 to 60 s until then.
"""

import time
from pathlib import Path
from typing import Final

from holdfast.shared.health.device_state import Condition, explain_failure, judge_device
from holdfast.shared.linux import (
    SysfsError,
    list_directory,
    read_device_facts,
    read_text,
    write_text,
)

_STATE_POLL_INTERVAL_S: Final = 0.05


def restart_controller(function: Path, timeout_s: float, opened: Path) -> None:
    """Have the driver reinitialise the controller of a function, and block until it works. Raises SysfsError.

    `opened`: the function's result of `open_device`.
    """
    deadline = time.monotonic() + timeout_s
    controllers = [opened / "nvme" / name for name in list_directory(opened / "nvme")]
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


def wait_until_resettable(function: Path, timeout_s: float) -> None:
    """Block while the driver has stopped a controller of the function for a reset. Raises SysfsError.

    A reset through sysfs would wait for that with the device lock held (nvme_reset_prepare). If an error recovery has
    stopped the controller, it needs that lock to restart it, and both hang until a reboot.
    """
    deadline = time.monotonic() + timeout_s
    while any(
        read_text(function / "nvme" / name / "state") == "resetting" for name in list_directory(function / "nvme")
    ):
        if time.monotonic() > deadline:
            raise SysfsError(f"{function.name} was not reset: its driver or an error recovery is still resetting it")
        time.sleep(_STATE_POLL_INTERVAL_S)


def _is_starting(function: Path) -> bool:
    return judge_device(read_device_facts(function)).condition is Condition.STARTING

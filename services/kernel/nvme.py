"""Read the state of an NVMe controller, and restart one that was reset without its driver's knowledge.

The driver would notice such a reset only when a command times out. I/O stalls for 30 to 60 s until then.
"""

import time
from pathlib import Path
from typing import Final

from holdfast.shared.linux import SysfsError, list_directory, read_text, write_text

_STATE_POLL_INTERVAL_S: Final = 0.05
# See Documentation/ABI/stable/sysfs-nvme.
_STARTING_CONTROLLER_STATES: Final = frozenset({"new", "resetting", "connecting"})


def restart_controller(function: Path, timeout_s: float) -> None:
    """Have the driver reinitialise the controller of a function, and block until it is live. Raises SysfsError."""
    deadline = time.monotonic() + timeout_s
    controllers = [function / "nvme" / name for name in list_directory(function / "nvme")]
    if not controllers:
        raise SysfsError(f"{function.name} has no NVMe controller")
    for controller in controllers:
        try:
            write_text(controller / "reset_controller", "1")
        except SysfsError:
            # In a starting state, the driver has begun a reset itself.
            if read_text(controller / "state") not in _STARTING_CONTROLLER_STATES:
                raise
        while (state := read_text(controller / "state")) in _STARTING_CONTROLLER_STATES and time.monotonic() < deadline:
            time.sleep(_STATE_POLL_INTERVAL_S)
        if state != "live":
            raise SysfsError(f"NVMe controller {controller.name} is {state or 'gone'} after a controller reset")

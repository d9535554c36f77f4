"""Start a service as the product does, but with failpoints that can be armed at run time and an optional guard removed.

    python -m tests.chaos.entry SERVICE

On SIGUSR1 the process reads the file in $CHAOS_ORDERS that is named after its PID, in the syntax of
HOLDFAST_FAILPOINTS. It deletes the file as an acknowledgement. $CHAOS_WITHOUT names a guard (see `guards`) to remove
from this process.
"""

import os
import runpy
import signal
import sys
from pathlib import Path
from types import FrameType
from typing import Final

from holdfast.shared.runtime import _failpoints
from tests.chaos.ground_truth import print_ground_truth
from tests.chaos.guards import GUARDS

ORDERS_VARIABLE: Final = "CHAOS_ORDERS"
WITHOUT_VARIABLE: Final = "CHAOS_WITHOUT"
CLIENT: Final = "client"  # the CLI process of a hold
_MODULES: Final = {CLIENT: "holdfast.services.console"}


def main(service: str) -> None:
    """Run the service in this process."""

    def arm_failpoints(_number: int, _frame: FrameType | None) -> None:
        order = Path(os.environ[ORDERS_VARIABLE]) / str(os.getpid())
        _failpoints._armed_failpoints.clear()
        _failpoints.arm_failpoints(order.read_text(), _failpoints.list_failpoints(service))
        order.unlink()

    signal.signal(signal.SIGUSR1, arm_failpoints)
    if service == "machine":
        print_ground_truth()
    missing = GUARDS.get(os.environ.get(WITHOUT_VARIABLE, ""))
    if missing is not None and missing.service == service:
        missing.remove()
    runpy.run_module(_MODULES.get(service, f"holdfast.services.{service}"), run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main(sys.argv.pop(1))

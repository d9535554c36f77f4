"""Publish each reset that a driver logs for its own card, and each planned reload. The evaluator counts with them.

They are published as findings, which every release can store and show. The coordinator's diagnosis cannot replace them:
it reports a kind once for a series of related lines, and only those that it considers a problem.
"""

import contextlib
from datetime import datetime
from math import inf
from typing import Final

from holdfast.shared.kernel_log.resets import LoggedReset, ResetParser
from holdfast.shared.linux import HostUnreadableError
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import DRIVER_RESET_FINDING, PLANNED_RESET_FINDING, FindingMade
from holdfast.shared.runtime.service import ServiceContext

from .interface import HostKernel

_MIN_INTERVAL_S: Final = 2.0  # a driver logs one reset for each of its queues
_HOST_BRIDGE_ADDRESS: Final = Address(0, 0, 0, 0)  # for a line that names no function


class DriverResetReporter:
    """Publishes the resets in new log lines."""

    def __init__(self, context: ServiceContext, kernel: HostKernel) -> None:
        self._context = context
        self._kernel = kernel
        self._parser = ResetParser()
        self._reported_at_s: dict[LoggedReset, float] = {}

    def on_log_line(self, line: str, at: datetime) -> None:
        """Publish the reset that a line shows, if any. `at`: when it was logged."""
        at_s = at.timestamp()
        if (reset := self._parser.parse(line, at_s)) is None:
            return
        if 0 <= at_s - self._reported_at_s.get(reset, -inf) < _MIN_INTERVAL_S:
            return
        self._reported_at_s[reset] = at_s
        with contextlib.suppress(HostUnreadableError):
            function = self._kernel.find_controller(reset.device) if isinstance(reset.device, str) else reset.device
            if function is not None or reset.device is None:  # otherwise it is gone, or is on a network
                self._context.events.publish(
                    _make_finding(reset, function, line), function or _HOST_BRIDGE_ADDRESS, at=at
                )


def _make_finding(reset: LoggedReset, function: Address | None, line: str) -> FindingMade:
    return FindingMade(
        kind=PLANNED_RESET_FINDING if reset.is_planned else DRIVER_RESET_FINDING,
        title="A card is reset or reloaded on purpose" if reset.is_planned else "The driver is resetting its card",
        certainty="certain",
        devices=() if function is None else (str(function),),
        why=f'The kernel logged: "{line}".',
        advice=(),
        details=(line,),
        evidence=(line,),
    )

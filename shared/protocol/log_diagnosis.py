"""The request with which the kernel service has the coordinator diagnose the kernel log.

The coordinator keeps no state between requests, so a request can be repeated, also to a restarted coordinator. Times
are seconds of the sender's monotonic clock.
"""

import msgspec

from holdfast.shared.pcie import Address

from ._base import Message, ServiceRequest
from .events import FindingMade


class LogEpisode(msgspec.Struct, frozen=True):
    """The recent lines that may be evidence, and the kind and device of each finding that they have produced."""

    lines: tuple[str, ...] = ()
    reported: tuple[tuple[str, str], ...] = ()
    last_line_time: float = 0.0


class LogDiagnosed(Message, frozen=True, tag="log_diagnosed"):
    """The new findings in the first `line_count` lines, each with its function. The other lines must be sent again.

    `pause_s`: the minimum delay before the next request, which limits the coordinator's load.
    """

    line_count: int
    episode: LogEpisode
    findings: tuple[tuple[Address, FindingMade], ...] = ()
    pause_s: float = 0.0
    failed_probes: tuple[Address, ...] | None = None  # the functions whose last probe has ended with an error


class DiagnoseLog(ServiceRequest[LogDiagnosed], frozen=True):
    """Diagnose new kernel log lines, each with its time. `episode` is that of the previous reply."""

    subject = "diagnose_log"

    lines: tuple[tuple[float, str], ...]
    episode: LogEpisode = LogEpisode()
    only_probes: bool = False  # the lines are those of a whole boot about some functions; return `failed_probes`

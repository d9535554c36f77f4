"""Diagnose the PCIe failures in a kernel log, with advice. Used by `explain` and by live diagnosis.

The input is a log that `kernel_log` has parsed with this package's `classify_line`. The package does no I/O. Start with
`_states`. `_fold` applies each line of a boot to the history of its function, and `_headline` describes the result.
Causes are separate: `findings.toml` defines each kind, `_episodes` groups related events, and `kinds` detects the
findings in each group. `_incidents` joins the two.
"""

from ._diagnose import diagnose, find_failed_probes
from ._log_view import Certainty, LogView, format_time_span
from ._losses import list_losses
from ._platform import find_host_bridge, read_host_bridges
from ._probes import FailedProbe
from ._relevance import list_pci_drivers, may_change_diagnosis, select_relevant_events
from ._report import (
    Diagnosis,
    FunctionStatus,
    Incident,
    IncidentOutcome,
    LogDevice,
    LogFinding,
    MessageBurst,
    QuotedLine,
)
from ._states import DOWN_STATES, FunctionState
from .kinds import FINDING_KINDS, classify_line

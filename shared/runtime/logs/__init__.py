"""Logging: one line per entry on stdout, optional rotated files, and a level that can change at runtime.

The log is not the audit trail: events are published through `service`. Start with `_logs`.
"""

from ._console import format_console_fields
from ._devices import register_topology
from ._events import RECOVERY_OBSERVED_LOG_EVENT, RECOVERY_REQUESTED_LOG_EVENT, event_log_level
from ._log_file import log_file_path, release_log_file
from ._logs import LEADING_LOG_KEYS, configure_logging, set_log_level
from ._trace_ids import register_traces

"""Logs: one line per event on stdout, rotated files where asked for, a level that can be changed while it runs.

Never a place for facts: these are recorded (`service`). Begin with `_logs`.
"""

from ._devices import use_topology
from ._events import RECOVERY_OBSERVED, RECOVERY_REQUESTED, level_of
from ._log_file import log_file
from ._logs import KEYS, change_level, configure_logging

"""Prometheus metrics: counters derived from events by one table, and gauges read at scrape time.

No decision depends on a metric. Start with `_counters`, which maps events to counters.
"""

from ._gauges import GaugeSample, sample_findings
from ._metrics import Metrics

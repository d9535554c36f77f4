"""The Prometheus metrics of a process: counters derived from its events, and gauges read at scrape time.

Nothing else is counted, so a metric cannot contradict the events.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache, partial
from typing import Final

import prometheus_client as prometheus
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.routes import event_publishers

from . import _gauges as gauges
from ._counters import ERRORS_METRIC, EVENT_COUNTER_SPECS, EVENTS_METRIC, RECOVERY_DURATION_HISTOGRAM, ErrorCountTracker
from ._gauges import GaugeSample, GaugeSource

_COMMON_LABELS: Final = ("service", "host")
_COUNTER_SUFFIX: Final = "_total"

# The `_created` series are not needed, and would double the number of series.
prometheus.disable_created_metrics()  # type: ignore[no-untyped-call]


class Metrics:
    """The metrics of one process. `sources` are read at every scrape for its whole lifetime."""

    def __init__(self, service: str, *sources: GaugeSource) -> None:
        self._service = service
        self._sources = list(sources)
        self._new_hosts: set[str] = set()  # whose series the next scrape initializes
        self._process = prometheus.ProcessCollector(registry=None)
        self._registry = prometheus.CollectorRegistry()  # of the counters
        # Formatting a thousand unchanged series would be a quarter of an idle service's CPU time.
        self._render_gauges = lru_cache(maxsize=1)(partial(_render_gauges, service))
        self._counters_text: bytes | None = None
        self._events = self._make_counter(EVENTS_METRIC.name, EVENTS_METRIC.description, *EVENTS_METRIC.label_names)
        self._counters = {
            spec: self._make_counter(spec.name, spec.description, *spec.label_names) for spec in EVENT_COUNTER_SPECS
        }
        self._errors = self._make_counter(ERRORS_METRIC.name, ERRORS_METRIC.description, *ERRORS_METRIC.label_names)
        self._durations = prometheus.Histogram(
            RECOVERY_DURATION_HISTOGRAM.name,
            RECOVERY_DURATION_HISTOGRAM.description,
            (*_COMMON_LABELS, *RECOVERY_DURATION_HISTOGRAM.label_names),
            buckets=RECOVERY_DURATION_HISTOGRAM.buckets,
            registry=self._registry,
        )

    def render(self) -> tuple[bytes, str]:
        """Return everything in Prometheus' text format, and its content type. Does not block."""
        while self._new_hosts:
            self._initialize_series(self._new_hosts.pop())
            self._counters_text = None
        if self._counters_text is None:
            self._counters_text = prometheus.generate_latest(self._registry)
        gauges_text = self._render_gauges(tuple(sample for source in self._sources for sample in source()))
        return prometheus.generate_latest(
            self._process
        ) + gauges_text + self._counters_text, prometheus.CONTENT_TYPE_LATEST

    @contextlib.contextmanager
    def temporary_gauge_source(self, source: GaugeSource) -> Iterator[None]:
        """Read these gauges too at every scrape while the block runs."""
        self._sources.append(source)
        try:
            yield
        finally:
            self._sources.remove(source)

    def make_event_counter(self, host: str) -> Callable[[Event], None]:
        """Return a function that counts the events of one ownership period of a host."""
        self._new_hosts.add(host)
        return partial(self._count_event, errors=ErrorCountTracker())

    def _initialize_series(self, host: str) -> None:
        """Create every series that the service can produce, at 0.

        Prometheus would miss the first increase otherwise.
        """
        published_types = frozenset(
            event_type for event_type in EventType if self._service in event_publishers(event_type)
        )
        for event_type in published_types:
            self._events.labels(self._service, host, event_type)
        for counter in EVENT_COUNTER_SPECS:
            if counter.event_types & published_types:
                for labels in counter.label_combinations():
                    self._counters[counter].labels(self._service, host, *labels)
        if RECOVERY_DURATION_HISTOGRAM.event_type in published_types:
            for labels in RECOVERY_DURATION_HISTOGRAM.label_combinations():
                self._durations.labels(self._service, host, *labels)

    def _count_event(self, event: Event, errors: ErrorCountTracker) -> None:
        self._counters_text = None
        common_labels = (self._service, event.host)
        self._events.labels(*common_labels, *EVENTS_METRIC.label_values(event)).inc()
        for spec in EVENT_COUNTER_SPECS:
            if spec.matches(event):
                self._counters[spec].labels(*common_labels, *spec.label_values(event)).inc()
        for labels, increment in errors.counter_increments(event):
            self._errors.labels(*common_labels, *labels).inc(increment)
        duration_s = RECOVERY_DURATION_HISTOGRAM.extract_seconds(event)
        if duration_s is not None:
            self._durations.labels(*common_labels, *RECOVERY_DURATION_HISTOGRAM.label_values(event)).observe(duration_s)

    def _make_counter(self, name: str, description: str, *labels: str) -> prometheus.Counter:
        return prometheus.Counter(name, description, (*_COMMON_LABELS, *labels), registry=self._registry)


def _render_gauges(service: str, samples: Iterable[GaugeSample]) -> bytes:
    return prometheus.generate_latest(_GaugeCollector(service, samples))


class _GaugeCollector(Collector):
    """The gauges of one scrape."""

    def __init__(self, service: str, samples: Iterable[GaugeSample]) -> None:
        self._service = service
        self._samples = samples

    def collect(self) -> Iterator[CounterMetricFamily | GaugeMetricFamily]:
        """Yield every metric, even without samples, so that it does not disappear with its last one."""
        families: dict[str, CounterMetricFamily | GaugeMetricFamily] = {}
        for gauge in gauges.ALL_GAUGES:
            kind = CounterMetricFamily if gauge.name.endswith(_COUNTER_SUFFIX) else GaugeMetricFamily
            families[gauge.name] = kind(gauge.name, gauge.description, labels=("service", *gauge.labels))
        for sample in self._samples:
            families[sample.gauge.name].add_metric((self._service, *sample.labels), sample.value)
        yield from families.values()

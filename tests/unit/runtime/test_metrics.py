"""The output of /metrics, as read by Prometheus' own parser: counters from events, and gauges read at scrape time."""

from collections.abc import Mapping
from typing import Any, cast

import pytest
from prometheus_client.parser import text_string_to_metric_families

from holdfast.shared.pcie import Address
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.events import (
    ContainmentIgnored,
    ErrorCorrectable,
    ErrorData,
    ErrorFatal,
    ErrorIgnored,
    Event,
    EventData,
    EventType,
    IgnoreReason,
    LeaseClosed,
    LeaseRefused,
    LeaseTakenOver,
    LinkUp,
    RecoveryClosed,
    SlotIgnored,
)
from holdfast.shared.protocol.fabric import FunctionResult, Role, Verdict
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.runtime import Bus, BusStatistics
from holdfast.shared.runtime.metrics import GaugeSample, Metrics
from holdfast.shared.runtime.metrics import _gauges as gauges
from holdfast.shared.runtime.metrics._counters import (
    EVENT_COUNTER_SPECS,
    EVENTS_METRIC,
    LABEL_VALUE_OTHER,
    RECOVERY_DURATION_HISTOGRAM,
)
from holdfast.shared.runtime.service import EventPublisher
from holdfast.shared.runtime.service._health import ProcessHealth, ServedHost
from holdfast.shared.runtime.service._process_gauges import process_gauges

PORT = Address.parse("0000:3b:00.0")
DRIVE = Address.parse("0000:3c:00.0")

Labels = Mapping[str, str]


class RecordingBus:
    """A bus that records events and returns fixed statistics."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.stats = BusStatistics(reconnects=3, malformed=2, dropped_messages=1, events_pending=4, connected=True)

    def publish_event(self, event: Event, dedup_id: str = "") -> None:  # noqa: ARG002
        self.events.append(event)

    def statistics(self) -> BusStatistics:
        return self.stats


def make_publisher(metrics: Metrics, service: str, host: str = "lab") -> EventPublisher:
    return EventPublisher(cast("Bus", RecordingBus()), service, host, metrics)


def scrape(metrics: Metrics) -> dict[str, list[tuple[Labels, float]]]:
    """Return every sample by name, as Prometheus would read it."""
    body, content_type = metrics.render()
    assert content_type.startswith("text/plain; version=")
    samples: dict[str, list[tuple[Labels, float]]] = {}
    for family in text_string_to_metric_families(body.decode()):
        for sample in family.samples:
            samples.setdefault(sample.name, []).append((sample.labels, sample.value))
    return samples


def value(metrics: Metrics, name: str, **labels: str) -> float:
    """Return the sum of the samples that have these labels. At least one must exist."""
    values = [
        sample_value
        for sample_labels, sample_value in scrape(metrics).get(name, ())
        if labels.items() <= sample_labels.items()
    ]
    assert values, f"no sample {name} {labels}"
    return sum(values)


# --- Counters ---


def test_every_event_is_counted_by_type_host_and_service() -> None:
    metrics = Metrics("hotplug")
    for host in ("a", "b", "b"):
        make_publisher(metrics, "hotplug", host).publish(LinkUp(why="a card was seated"), PORT)
    assert value(metrics, "holdfast_facts_total", host="a", what="link.up", service="hotplug") == 1
    assert value(metrics, "holdfast_facts_total", host="b", what="link.up") == 2


def test_counters_of_a_service_start_at_zero() -> None:
    metrics = Metrics("fabric")
    make_publisher(metrics, "fabric")
    assert value(metrics, "holdfast_fence_refusals_total", host="lab", reason="fenced") == 0
    assert value(metrics, "holdfast_facts_total", host="lab", what="lease.opened") == 0
    kinds = {labels["what"].partition(".")[0] for labels, _ in scrape(metrics)["holdfast_facts_total"]}
    assert kinds == {"lease", "quarantine", "containment", "recovery"}
    assert "holdfast_events_ignored_total" not in scrape(metrics)


IGNORED = "holdfast_events_ignored_total"
KEPT, REBOUND, REMOVED = Verdict.KEPT, Verdict.REBOUND, Verdict.REMOVED


def taken_over(*, expired: bool) -> EventData:
    return LeaseTakenOver(holder="b", previous_holder="a", heartbeat_age_s=0.1, expired=expired)


def closed(**outcomes: FunctionResult) -> EventData:
    return LeaseClosed(outcomes={function: (result,) for function, result in outcomes.items()})


ROWS: list[tuple[EventData, str, dict[str, str]]] = [
    (closed(), "leases_closed", {"cause": "dpc", "outcome": "none"}),
    (
        closed(a=FunctionResult.RECOVERED, b=FunctionResult.REPLACED, c=FunctionResult.FAILED),
        "leases_closed",
        {"outcome": "failed"},
    ),
    *((closed(a=one), "leases_closed", {"outcome": one.value}) for one in FunctionResult),
    (taken_over(expired=True), "leases_adopted", {"cause": "dpc"}),
    (taken_over(expired=True), "leases_expired", {"cause": "dpc"}),
    (
        LeaseRefused(command="execute", reason=Reason.FENCED, why="", role=Role.HOTPLUG),
        "fence_refusals",
        {"reason": "fenced"},
    ),
    (RecoveryClosed(verdicts={"a": KEPT, "b": REBOUND}), "recoveries", {"outcome": "rebound"}),
    (RecoveryClosed(verdicts={}, preempted_by="r-2"), "recoveries", {"outcome": "absorbed"}),
    (RecoveryClosed(verdicts={}, why="nothing is left"), "recoveries", {"outcome": "none"}),
    *((RecoveryClosed(verdicts={"a": one}), "recoveries", {"outcome": one.value}) for one in Verdict),
    (RecoveryClosed(verdicts={"a": KEPT}, degraded=("a",)), "recoveries_degraded", {"cause": "dpc"}),
    (
        SlotIgnored(slot=1, latched=8, reason=IgnoreReason.SAME_DEVICE, why=""),
        "events_ignored",
        {"reason": "same_device"},
    ),
    (
        ErrorIgnored(reason=IgnoreReason.NO_ERROR_STATUS, why="", severity=Severity.FATAL, functions=()),
        "events_ignored",
        {"reason": "traceless"},
    ),
    (ContainmentIgnored(reason=IgnoreReason.REFUSED, why="", status=1), "events_ignored", {"reason": "refused"}),
]


@pytest.mark.parametrize(("data", "counter", "labels"), ROWS)
def test_p10_event_increments_its_counter_with_its_labels(
    data: EventData, counter: str, labels: dict[str, str]
) -> None:
    metrics = Metrics("any")
    make_publisher(metrics, "any").publish(data, PORT, cause=Cause.DPC)
    assert value(metrics, f"holdfast_{counter}_total", host="lab", **labels) == 1
    assert value(metrics, f"holdfast_{counter}_total") == 1, "and no other series of it"


def test_lease_taken_over_in_time_has_not_expired() -> None:
    metrics = Metrics("fabric")
    make_publisher(metrics, "fabric").publish(taken_over(expired=False), PORT, cause=Cause.DPC)
    assert value(metrics, "holdfast_leases_adopted_total", cause="dpc") == 1
    assert value(metrics, "holdfast_leases_expired_total", cause="dpc") == 0


def test_recovery_with_unchanged_links_is_not_degraded() -> None:
    metrics = Metrics("coordinator")
    make_publisher(metrics, "coordinator").publish(RecoveryClosed(verdicts={"a": KEPT}), PORT, cause=Cause.DPC)
    assert value(metrics, "holdfast_recoveries_degraded_total", cause="dpc") == 0


def test_recovery_duration_is_observed_only_if_the_event_has_one() -> None:
    metrics = Metrics("coordinator")
    publisher = make_publisher(metrics, "coordinator")
    for data in (
        RecoveryClosed(verdicts={}, duration_s=0.7),
        RecoveryClosed(verdicts={}, duration_s=4),
        RecoveryClosed(verdicts={}, preempted_by="r-2"),
    ):
        publisher.publish(data, PORT, cause=Cause.DPC)
    name = "holdfast_recovery_duration_seconds"
    assert value(metrics, f"{name}_count", cause="dpc") == 2
    assert value(metrics, f"{name}_sum", cause="dpc") == pytest.approx(4.7)
    assert value(metrics, f"{name}_bucket", cause="dpc", le="0.5") == 0
    assert value(metrics, f"{name}_bucket", cause="dpc", le="1.0") == 1
    assert value(metrics, f"{name}_bucket", cause="dpc", le="5.0") == 2
    assert value(metrics, f"{name}_count", cause="aer_fatal") == 0


def test_free_text_in_events_adds_no_series() -> None:
    metrics = Metrics("any")
    publisher = make_publisher(metrics, "any")
    for number in range(50):
        free_text = f"free text {number}"
        data: dict[str, Any] = {"reason": free_text, "verdicts": {"a": free_text}, "outcomes": {"a": [free_text]}}
        for event_type in EventType:
            publisher.publish_raw(event_type, data, PORT, lease=free_text, cause=free_text)
    for name, samples in scrape(metrics).items():
        assert name.startswith("process_") or len(samples) <= len(EventType), name
    assert value(metrics, IGNORED, reason=LABEL_VALUE_OTHER) == 150
    assert value(metrics, "holdfast_recoveries_total", cause=LABEL_VALUE_OTHER, outcome=LABEL_VALUE_OTHER) == 50


def test_every_label_has_a_fixed_set_of_values() -> None:
    for row in (*EVENT_COUNTER_SPECS, EVENTS_METRIC, RECOVERY_DURATION_HISTOGRAM):
        for label in row.labels:
            assert len(set(label.values)) == len(label.values)
            assert 0 < len(label.values) <= len(EventType)
            assert LABEL_VALUE_OTHER not in label.values


# --- Errors ---


def publish_error(
    publisher: EventPublisher, name: str, total: int | None, kind: type[ErrorData] = ErrorCorrectable
) -> None:
    counts = {} if total is None else {name: total}
    publisher.publish(kind(function=DRIVE, text=(), names=(name,), counts=counts), PORT)


def test_errors_are_counted_exactly_despite_rate_limiting() -> None:
    metrics = Metrics("aer")
    publisher = make_publisher(metrics, "aer")
    for total in (1, 2, 40):  # 37 were rate-limited
        publish_error(publisher, "BadTLP", total)
    labels = {"host": "lab", "function": str(DRIVE), "severity": "correctable", "error": "BadTLP"}
    assert value(metrics, "holdfast_errors_total", **labels) == 40


def test_error_totals_keep_growing_after_a_change_of_owner() -> None:
    metrics = Metrics("aer")
    publish_error(make_publisher(metrics, "aer"), "BadTLP", 3)
    publish_error(make_publisher(metrics, "aer"), "BadTLP", 5)
    assert value(metrics, "holdfast_errors_total", error="BadTLP") == 8


def test_change_of_owner_does_not_affect_errors_of_another_host() -> None:
    metrics = Metrics("aer")
    host_a, host_b = make_publisher(metrics, "aer", "a"), make_publisher(metrics, "aer", "b")
    publish_error(host_a, "BadTLP", 3)
    publish_error(host_b, "BadTLP", 2)
    make_publisher(metrics, "aer", "b")
    publish_error(host_a, "BadTLP", 4)
    assert value(metrics, "holdfast_errors_total", host="a") == 4
    assert value(metrics, "holdfast_errors_total", host="b") == 2


def test_error_totals_keep_growing_after_an_actor_restart() -> None:
    metrics = Metrics("aer")
    publisher = make_publisher(metrics, "aer")
    for total in (3, 1, 2):
        publish_error(publisher, "BadTLP", total)
    assert value(metrics, "holdfast_errors_total", error="BadTLP") == 5


def test_errors_without_totals_count_one_of_each_name() -> None:
    """The dpc service reports the errors of a contained port in this way."""
    metrics = Metrics("dpc")
    publisher = make_publisher(metrics, "dpc")
    publish_error(publisher, "MalfTLP", None, ErrorFatal)
    publish_error(publisher, "MalfTLP", None, ErrorFatal)
    assert value(metrics, "holdfast_errors_total", severity="fatal", error="MalfTLP") == 2


# --- Gauges ---


def test_gauges_are_read_at_scrape_time_and_only_while_registered() -> None:
    metrics = Metrics("fabric")
    depth = 1

    def read() -> list[GaugeSample]:
        return [gauges.MAILBOX_DEPTH_GAUGE.make_sample(depth, "lab", "fabric")]

    with metrics.temporary_gauge_source(read):
        assert value(metrics, "holdfast_mailbox_depth", host="lab", actor="fabric", service="fabric") == 1
        depth = 7
        assert value(metrics, "holdfast_mailbox_depth") == 7
    assert "holdfast_mailbox_depth" not in scrape(metrics)


def test_gauge_without_a_value_is_still_declared() -> None:
    body, _ = Metrics("coordinator").render()
    declared = {family.name for family in text_string_to_metric_families(body.decode())}
    assert {gauge.name.removesuffix("_total") for gauge in gauges.ALL_GAUGES} <= declared
    assert {counter.name for counter in EVENT_COUNTER_SPECS} <= declared


def test_gauge_rejects_wrong_labels() -> None:
    with pytest.raises(AssertionError, match="holdfast_owner"):
        gauges.OWNER_GAUGE.make_sample(1)


class FakeOwnership:
    store_error = ""

    def __init__(self, *, held: bool, seen_owner: str | None) -> None:
        self.is_held = held
        self.observed_owner = seen_owner
        self.owner = "me"


def metrics_with_ownership(*, held: bool, seen: str | None, connected: bool = True) -> Metrics:
    health = ProcessHealth("coordinator", "me")
    bus = RecordingBus()
    bus.stats = BusStatistics(reconnects=3, malformed=2, dropped_messages=1, events_pending=4, connected=connected)
    health.bus = cast("Bus", bus)
    served = ServedHost(needs_ownership=True)
    served.ownership = cast("Any", FakeOwnership(held=held, seen_owner=seen))
    health.hosts = {"lab": served}
    return Metrics("coordinator", lambda: process_gauges(health))


@pytest.mark.parametrize(
    ("held", "seen", "connected", "owner", "standby"),
    [
        (True, None, True, 1, 0),
        (False, "other", True, 0, 1),
        (False, None, True, 0, 0),  # the owner is unknown
        (False, "other", False, 0, 0),  # a disconnected instance cannot take over
    ],
)
def test_instance_is_owner_standby_or_neither(
    *, held: bool, seen: str | None, connected: bool, owner: int, standby: int
) -> None:
    metrics = metrics_with_ownership(held=held, seen=seen, connected=connected)
    assert value(metrics, "holdfast_owner", host="lab") == owner
    assert value(metrics, "holdfast_standby", host="lab") == standby
    assert value(metrics, "holdfast_bus_connected") == connected


def test_bus_statistics_are_exported() -> None:
    metrics = metrics_with_ownership(held=True, seen=None)
    names = ("bus_reconnects_total", "bus_malformed_total", "bus_slow_total", "facts_pending")
    assert [value(metrics, f"holdfast_{name}", service="coordinator") for name in names] == [3, 2, 1, 4]


def test_bus_is_disconnected_before_the_first_connection() -> None:
    health = ProcessHealth("fabric", "me")
    health.hosts = {"lab": ServedHost(needs_ownership=False)}
    metrics = Metrics("fabric", lambda: process_gauges(health))
    assert value(metrics, "holdfast_bus_connected") == 0
    assert "holdfast_owner" not in scrape(metrics), "the fabric is owned by nobody"


def test_standard_process_metrics_are_exported() -> None:
    assert value(Metrics("aer"), "process_resident_memory_bytes") > 0


def test_number_of_series_is_bounded() -> None:
    """The coordinator has the most series. This counts them for one host."""
    metrics = Metrics("coordinator")
    make_publisher(metrics, "coordinator")
    assert sum(map(len, scrape(metrics).values())) < 40 * len(Cause)

"""The /metrics of real processes, read by the Prometheus parser, agree with the events of the same run."""

import asyncio
import json
import shutil
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final

import pytest
import pytest_asyncio
from prometheus_client.parser import text_string_to_metric_families

from holdfast.services.laboratory.stack.subprocess_stack import SIMULATOR_SERVICES
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Refused, subjects
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.fabric import Open, OpenReply, Priority, Role
from holdfast.shared.protocol.requests import Accepted, AcceptReply, ReleaseQuarantine
from tests.http_client import get
from tests.integration.bench import Bench, make_bench
from tests.integration.conftest import TOPOLOGIES
from tests.integration.invariants import assert_kept

pytestmark = pytest.mark.asyncio(loop_scope="module")

HEARTBEAT_TIMEOUT_S: Final = 3.0
PORT: Final = "0000:00:01.0"
DRIVE: Final = "0000:01:00.0"
AER_PORT: Final = "0000:00:03.0"
AER_DRIVE: Final = "0000:03:00.0"
PULLED: Final = "0000:00:09.0"
STORMY: Final = "0000:00:02.0"
STORM_LIMIT: Final = 4  # more recoveries of one port are a storm

Labels = tuple[str, ...]
Samples = list[tuple[Mapping[str, str], float]]


class Scraper:
    """Finds each service's metrics URL in its log, and scrapes it."""

    def __init__(self) -> None:
        self._urls: dict[str, str] = {}

    def on_log_line(self, name: str, line: str) -> None:
        """Record the URL if this log line announces one."""
        if '"health served"' in line:
            self._urls[name] = json.loads(line)["url"]

    async def text(self, name: str) -> str:
        """Return the text of /metrics."""
        status, _, text = await get(f"{self._urls[name]}/metrics")
        assert status == 200
        return text

    async def samples(self, *names: str) -> dict[str, Samples]:
        """Return the samples of these services, by metric."""
        found: dict[str, Samples] = {}
        for name in names:
            for family in text_string_to_metric_families(await self.text(name)):
                for sample in family.samples:
                    found.setdefault(sample.name, []).append((sample.labels, sample.value))
        return found

    async def value(self, name: str, metric: str, **labels: str) -> float | None:
        """Return the sum of one metric of one service; None where there is no such series."""
        samples = (await self.samples(name)).get(metric, [])
        found = [value for sample_labels, value in samples if labels.items() <= sample_labels.items()]
        return sum(found) if found else None


@pytest.fixture(scope="module")
def scraper() -> Scraper:
    return Scraper()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def bench(tmp_path_factory: pytest.TempPathFactory, scraper: Scraper) -> AsyncIterator[Bench]:
    """One stack for all tests here, which must run in order: the counters accumulate from its start."""
    text = (TOPOLOGIES / "bench.toml").read_text()
    quick = {
        "HOLDFAST_OWNER_S": "2",
        "HOLDFAST_ALLOWED_S": str(HEARTBEAT_TIMEOUT_S),
        "HOLDFAST_STORM_RECOVERIES": str(STORM_LIMIT),
        "HOLDFAST_STORM_S": "3600",
    }
    directory = tmp_path_factory.mktemp("metrics")
    async with make_bench(text, directory, environment=quick, on_line=scraper.on_log_line) as started:
        yield started


# --- Expected values, computed from the events without the metrics code ---


def by_kind(events: list[Event]) -> Counter[Labels]:
    return Counter((event.service, event.what.value) for event in events)


def leases_closed(events: list[Event]) -> Counter[Labels]:
    closed = [event for event in events if event.what is EventType.LEASE_CLOSED]
    return Counter((str(event.cause), outcome(event.data["outcomes"])) for event in closed)


def outcome(outcomes: dict[str, list[str]]) -> str:
    return single_outcome({results[0] for results in outcomes.values()})


def single_outcome(results: set[str]) -> str:
    """Reduce the outcomes that occur in these tests: all recovered, no function, or a quarantine."""
    (result,) = ({"quarantined"} & results) or results or {"none"}
    return result


def recoveries(events: list[Event]) -> Counter[Labels]:
    closed = [event for event in events if event.what is EventType.RECOVERY_CLOSED]
    return Counter((str(event.cause), verdict(event.data)) for event in closed)


def verdict(data: dict[str, Any]) -> str:
    return single_outcome(set(data["verdicts"].values()))


def degraded(events: list[Event]) -> Counter[Labels]:
    return Counter((str(event.cause),) for event in events if event.data.get("degraded"))


def refusals(events: list[Event]) -> Counter[Labels]:
    return Counter((event.data["reason"],) for event in events if event.what is EventType.LEASE_REFUSED)


def ignored(events: list[Event]) -> Counter[Labels]:
    return Counter((event.service, event.data["reason"]) for event in events if event.what.endswith(".ignored"))


def errors(events: list[Event]) -> Counter[Labels]:
    """Return the last totals of each function, or the single errors if the events have no totals."""
    found: Counter[Labels] = Counter()
    for event in events:
        for report in event.data.get("reports", ()) if event.data.get("was_unreadable") else ():
            found.update((event.service, str(event.port), report["severity"], name) for name in report["names"])
        kind, _, severity = event.what.partition(".")
        if kind != "error" or severity == "ignored":
            continue
        key = (event.service, event.data["function"], severity)
        if "counts" in event.data:
            found.update({(*key, name): total - found[*key, name] for name, total in event.data["counts"].items()})
        else:
            found.update((*key, name) for name in event.data.get("names", ()))
    return found


COUNTERS: Final = {
    "holdfast_facts_total": (("service", "what"), by_kind),
    "holdfast_leases_closed_total": (("cause", "outcome"), leases_closed),
    "holdfast_recoveries_total": (("cause", "outcome"), recoveries),
    "holdfast_recoveries_degraded_total": (("cause",), degraded),
    "holdfast_fence_refusals_total": (("reason",), refusals),
    "holdfast_events_ignored_total": (("service", "reason"), ignored),
    "holdfast_errors_total": (("service", "function", "severity", "error"), errors),
}


async def find_disagreements(bench: Bench, scraper: Scraper) -> str:
    """Compare every counter with the events, and return the differences."""
    scraped = await scraper.samples(*SIMULATOR_SERVICES)
    differences = []
    for metric, (labels, count) in COUNTERS.items():
        scraped_counts: Counter[Labels] = Counter()
        for sample_labels, value in scraped.get(metric, []):
            assert sample_labels["host"] == bench.host
            scraped_counts[tuple(sample_labels[label] for label in labels)] += int(value)
        expected = +count(bench.events())
        if +scraped_counts != expected:
            differences.append(
                f"{metric}: scraped {dict(+scraped_counts - expected)} more, {dict(expected - scraped_counts)} less "
                "than the events"
            )
    durations = [event.data["took_s"] for event in bench.events(EventType.RECOVERY_CLOSED) if "took_s" in event.data]
    name = "holdfast_recovery_duration_seconds"
    count_, sum_ = (sum(value for _, value in scraped[f"{name}_{what}"]) for what in ("count", "sum"))
    if count_ != len(durations) or sum_ != pytest.approx(sum(durations)):
        differences.append(f"{name}: {count_}, {sum_} s, and the events have {durations}")
    return "\n".join(differences)


async def wait_until_metrics_match(bench: Bench, scraper: Scraper) -> None:
    """Wait until the stack is idle and every counter agrees with the events."""
    last = ""

    async def do_match() -> bool | None:
        nonlocal last
        last = await find_disagreements(bench, scraper)
        return not last or None

    try:
        await bench.eventually(do_match, "metrics that agree with the events")
    except AssertionError as timeout:
        raise AssertionError(last) from timeout


async def provoke_refusals(bench: Bench, times: int) -> None:
    """Request a recovery lease in hotplug's role, which the fabric refuses."""
    request = Open(id="forged", port=Address.parse(PORT), priority=Priority.RECOVERY, cause="dpc", holder="forger")
    for _ in range(times):
        reply = await bench.request(subjects.command(bench.host, Role.HOTPLUG, "open"), request, OpenReply)
        assert isinstance(reply, Refused)


async def flood(bench: Bench) -> None:
    """Inject errors until the rate limit suppresses some events."""

    async def held_back() -> bool | None:
        await bench.inject("error", AER_DRIVE, names=["BadTLP"])
        return any(event.data.get("held_back") for event in bench.events(EventType.ERROR_CORRECTABLE)) or None

    await bench.eventually(held_back, "errors held back")


async def test_p10_every_counter_agrees_with_the_events(bench: Bench, scraper: Scraper) -> None:
    since = bench.mark()
    async with assert_kept(bench, PORT, resets=True):
        await bench.inject("dpc", PORT, reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)
        await bench.wait_closed(PORT, started.lease)
    async with assert_kept(bench, AER_PORT, resets=True):
        await bench.inject("error", AER_DRIVE, names=["MalfTLP"])
        started = await bench.wait_event(EventType.RECOVERY_STARTED, AER_PORT, since=since)
        await bench.wait_closed(AER_PORT, started.lease)
    await flood(bench)
    await provoke_refusals(bench, 3)
    await bench.inject("remove", PULLED)
    await bench.wait_event(EventType.ERROR_IGNORED, PULLED, since=since)
    await wait_until_metrics_match(bench, scraper)

    # Check the absolute values too, so that the comparison cannot pass with both sides empty.
    assert await scraper.value("coordinator", "holdfast_recoveries_total", cause="dpc", outcome="kept") == 1
    assert await scraper.value("coordinator", "holdfast_recoveries_total", cause="aer_fatal", outcome="kept") == 1
    assert await scraper.value("fabric", "holdfast_fence_refusals_total", reason="role") == 3
    assert await scraper.value("aer", "holdfast_events_ignored_total", reason="gone")
    published = len(bench.events(EventType.ERROR_CORRECTABLE))
    counted = await scraper.value("aer", "holdfast_errors_total", function=AER_DRIVE, error="BadTLP")
    assert counted is not None
    assert counted > published
    fatal = await scraper.value("aer", "holdfast_errors_total", function=AER_DRIVE, severity="fatal", error="MalfTLP")
    assert fatal == 1


async def test_p10_quarantine_gauge_and_counters_agree_with_the_events(bench: Bench, scraper: Scraper) -> None:
    for _ in range(STORM_LIMIT + 1):
        since = bench.mark()
        await bench.inject("dpc", STORMY, reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, STORMY, since=since)
        await bench.wait_closed(STORMY, started.lease)
    await wait_until_metrics_match(bench, scraper)
    assert await scraper.value("fabric", "holdfast_quarantined", host="lab", port=STORMY) == 1
    assert await scraper.value("fabric", "holdfast_facts_total", what="quarantine.entered") == 1
    assert await scraper.value("fabric", "holdfast_leases_closed_total", cause="dpc", outcome="quarantined") == 1
    assert await scraper.value("coordinator", "holdfast_recoveries_total", cause="dpc", outcome="quarantined") == 1

    await bench.inject("degraded_link", STORMY, speed=1, width=1)
    release = ReleaseQuarantine(port=Address.parse(STORMY))
    accepted = await bench.request(subjects.coordinator(bench.host, "lift"), release, AcceptReply)
    assert isinstance(accepted, Accepted), accepted
    await bench.wait_closed(STORMY, accepted.lease)
    await wait_until_metrics_match(bench, scraper)
    assert await scraper.value("fabric", "holdfast_quarantined") is None
    assert await scraper.value("coordinator", "holdfast_recoveries_total", cause="lift", outcome="kept") == 1
    assert await scraper.value("coordinator", "holdfast_recoveries_degraded_total", cause="lift") == 1


async def test_gauges_show_a_mask_only_while_it_lasts(bench: Bench, scraper: Scraper) -> None:
    await bench.hang_driver(DRIVE, "error_detected")
    since = bench.mark()
    await bench.inject("dpc", PORT, reason="uncorrectable")
    masked = await bench.wait_event(EventType.LEASE_MASKED, PORT, since=since)
    (lease,) = [item for item in (await bench.leases()).leases if item.id == masked.lease]
    scraped = await scraper.samples("fabric")
    [(labels, age)] = scraped["holdfast_mask_age_seconds"]
    assert labels == {"service": "fabric", "host": "lab", "port": PORT, "lease": masked.lease, "cause": "dpc"}
    assert 0 <= lease.age_s <= age
    # Hotplug may have a lease of its own for a slot operation, which masks nothing.
    assert [
        (labels["port"], allowed)
        for labels, allowed in scraped["holdfast_lease_allowed_seconds"]
        if labels["lease"] == lease.id
    ] == [(PORT, lease.heartbeat_timeout_s)]
    assert (PORT, lease.id) in {
        (labels["port"], labels["lease"]) for labels, _ in scraped["holdfast_lease_silent_seconds"]
    }
    assert await scraper.value("fabric", "holdfast_leases_open", rank="recovery") == 1
    await bench.unhang_driver(DRIVE)
    await bench.wait_closed(PORT, masked.lease)

    async def gone() -> bool | None:
        return await scraper.value("fabric", "holdfast_mask_age_seconds") is None or None

    await bench.eventually(gone, "no mask")
    assert await scraper.value("fabric", "holdfast_leases_open", rank="recovery") == 0


async def test_dead_holder_shows_missed_heartbeats_and_counts_as_expired(bench: Bench, scraper: Scraper) -> None:
    await bench.hang_driver(DRIVE, "error_detected")
    since = bench.mark()
    await bench.inject("dpc", PORT, reason="uncorrectable")
    started = await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)
    bench.kill("coordinator")

    async def is_overdue() -> bool | None:
        """The condition of the alert HoldfastMaskOutlivesLease, before its `for` duration."""
        silent = await scraper.value("fabric", "holdfast_lease_silent_seconds", lease=str(started.lease))
        allowed = await scraper.value("fabric", "holdfast_lease_allowed_seconds", lease=str(started.lease))
        return (silent is not None and allowed is not None and silent > allowed) or None

    await bench.eventually(is_overdue, "the lease is silent for longer than it is allowed")
    await bench.restart("coordinator")
    await bench.unhang_driver(DRIVE)
    await bench.wait_closed(PORT, started.lease)
    takeover = await bench.wait_event(EventType.LEASE_TAKEN_OVER, PORT, since=since)
    assert takeover.data["expired"]
    assert takeover.data["silent_s"] > HEARTBEAT_TIMEOUT_S
    takeovers = [event for event in bench.events(EventType.LEASE_TAKEN_OVER) if event.cause == "dpc"]
    assert await scraper.value("fabric", "holdfast_leases_adopted_total", cause="dpc") == len(takeovers)
    expired = sum(event.data["expired"] for event in takeovers)
    assert await scraper.value("fabric", "holdfast_leases_expired_total", cause="dpc") == expired


async def test_promtool_accepts_the_metrics_of_every_service(bench: Bench, scraper: Scraper) -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("promtool is not installed (it comes with Prometheus)")
    await provoke_refusals(bench, 1)
    for name in SIMULATOR_SERVICES:
        checking = await asyncio.create_subprocess_exec(
            promtool,
            "check",
            "metrics",
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await checking.communicate((await scraper.text(name)).encode())
        assert (checking.returncode, output) == (0, b""), name


async def test_owner_and_standby_gauges_follow_a_takeover(bench: Bench, scraper: Scraper) -> None:
    await bench.stack.spawn("coordinator", "second")

    async def wait_for_role(name: str, owner: int, standby: int) -> None:
        async def has_role() -> bool | None:
            seen = [await scraper.value(name, f"holdfast_{role}", host="lab") for role in ("owner", "standby")]
            return seen == [owner, standby] or None

        await bench.eventually(has_role, f"{name} owner {owner}, standby {standby}")

    async def listening() -> bool | None:
        return "second" in scraper._urls or None

    await bench.eventually(listening, "the second coordinator serves its metrics")
    await wait_for_role("coordinator", 1, 0)
    await wait_for_role("second", 0, 1)
    bench.kill("coordinator")
    await wait_for_role("second", 1, 0)
    assert await scraper.value("fabric", "holdfast_owner") is None


async def test_nats_outage_and_reconnect_are_reported(bench: Bench, scraper: Scraper) -> None:
    assert await scraper.value("fabric", "holdfast_bus_connected") == 1
    bench.kill("nats")

    async def connected(value: int) -> bool | None:
        return await scraper.value("fabric", "holdfast_bus_connected") == value or None

    await bench.eventually(lambda: connected(0), "the fabric is off the bus")
    await bench.restart("nats")
    await bench.eventually(lambda: connected(1), "the fabric is back")
    assert (await scraper.value("fabric", "holdfast_bus_reconnects_total") or 0) >= 1

"""How often the monitor evaluates its host."""

import asyncio
from types import SimpleNamespace

import pytest

from holdfast.services.monitor import reporter
from holdfast.shared.health import Health
from holdfast.shared.protocol.hosts import HostSummary
from holdfast.shared.runtime import BusUnreachable, wall_clock

pytestmark = pytest.mark.virtual_time


class Host:
    def __init__(self):
        self.health, self.is_connected = Health.HEALTHY, True
        self.published, self.handlers, self.register_reads = [], [], 0

    async def summarize(self, _session, *, reads_registers):
        self.register_reads += reads_registers
        return HostSummary(wall_clock(), self.health)

    async def publish(self, subject, summary):
        if not self.is_connected:
            raise BusUnreachable("down")
        assert (subject, summary.installation) == ("pcie.lab.summary", "abc")
        self.published.append(summary.health)

    async def watch_events(self, _subject, handler):
        if not self.is_connected:
            raise BusUnreachable("down")
        self.handlers.append(handler)
        return self


@pytest.fixture
def host(monkeypatch):
    monkeypatch.setattr(reporter, "summarize_host", (host := Host()).summarize)
    monkeypatch.setattr(reporter, "read_hub_link", lambda _session: asyncio.sleep(0))
    return host


def start(host):
    return asyncio.create_task(reporter.HostReporter(SimpleNamespace(bus=host, host="lab"), "abc").run())


async def test_idle_host_is_reported_at_the_start_and_every_interval(host):
    task = start(host)
    await asyncio.sleep(301)
    assert (len(host.published), len(host.handlers)) == (11, 1)
    assert host.register_reads == 1
    host.handlers[0](None)
    await asyncio.sleep(100)
    assert host.register_reads == 2
    task.cancel()


async def test_flood_of_events_is_rate_limited_and_its_last_state_is_reported(host):
    task = start(host)
    for _ in range(400):
        await asyncio.sleep(0.1)
        host.handlers[0](None)
    host.health = Health.FAILED
    assert len(host.published) <= 11
    await asyncio.sleep(5)
    assert host.published[-1] is Health.FAILED
    task.cancel()


async def test_services_that_start_after_the_monitor_are_soon_reported(host):
    host.health = Health.FAILED
    task = start(host)
    await asyncio.sleep(2)
    host.health = Health.HEALTHY
    await asyncio.sleep(2)
    assert host.published == [Health.FAILED, Health.HEALTHY]
    task.cancel()


async def test_reports_and_subscribes_after_an_outage(host):
    host.is_connected = False
    task = start(host)
    await asyncio.sleep(40)
    host.is_connected = True
    await asyncio.sleep(30)
    assert (len(host.published), len(host.handlers)) == (1, 1)
    task.cancel()

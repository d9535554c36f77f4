"""The monitor's /metrics, over endpoints that the test serves."""

import asyncio
import contextlib

import pytest
from prometheus_client.parser import text_string_to_metric_families

from holdfast.services.monitor import exporter
from holdfast.services.monitor.merge import parse_metrics, select_default_sources
from holdfast.shared.health import Assessment, Health
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.hosts import HostSummary
from holdfast.shared.runtime import Settings, SettingsError, wall_clock
from holdfast.shared.runtime.service import ServiceProcess


def render_service(service, hosts=("lab",)):
    metrics = ServiceProcess(service, Settings()).metrics
    for host in hosts:
        metrics.make_event_counter(host)
    return metrics.render()[0]


def http_response(body, missing_bytes=0):
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body) + missing_bytes, body)


def samples_of(body):
    families = list(text_string_to_metric_families(body.decode()))
    assert len({family.name for family in families}) == len(families)
    samples = [sample for family in families for sample in family.samples]
    assert len({(sample.name, frozenset(sample.labels.items())) for sample in samples}) == len(samples)
    return samples


def service_up(samples):
    return [(sample.labels["service"], sample.value) for sample in samples if sample.name == "holdfast_service_up"]


@contextlib.asynccontextmanager
async def monitor(*responses, summary=None):
    """Serve each (service, response); None never responds. Yield the exporter, and the list of requests."""
    requests, sources = [], []
    async with contextlib.AsyncExitStack() as stack:
        for service, response in responses:

            async def respond(reader, writer, response=response):
                with contextlib.closing(writer):
                    requests.append(await reader.readuntil(b"\r\n\r\n"))
                    writer.write(await reader.read() if response is None else response)

            server = await stack.enter_async_context(await asyncio.start_server(respond, "127.0.0.1", 0))
            sources.append(f"{service}=127.0.0.1:{server.sockets[0].getsockname()[1]}")
        settings = Settings(metrics_sources=tuple(sources))
        yield exporter.Exporter(settings, ServiceProcess("monitor", settings).metrics, lambda: summary), requests


@pytest.fixture(autouse=True)
def _no_deadlines(monkeypatch):
    monkeypatch.setattr(exporter, "_READ_TIMEOUT_S", 60)
    monkeypatch.setattr(exporter, "_REUSE_S", 60)


async def test_every_sample_of_this_host_appears_once_for_each_instance():
    alone, shared = render_service("coordinator"), render_service("coordinator", ("lab", "other"))
    async with monitor(("coordinator", http_response(alone)), ("coordinator", http_response(shared))) as (served, _):
        samples = samples_of((await served.render())[0])
    assert service_up(samples) == [("coordinator", 1), ("coordinator", 1)]
    merged = [sample for sample in samples if sample.labels["service"] == "coordinator"]
    assert len(merged) == 2 * (len(samples_of(alone)) + 1)
    assert {sample.labels.get("host") for sample in merged} == {"lab", None}


@pytest.mark.parametrize(
    "response",
    [
        b"",
        b"SSH-2.0\r\n\r\n",
        http_response(b"# TYPE other gauge\nother 1\n"),
        http_response(render_service("dpc")),
        http_response(render_service("aer"), missing_bytes=1),
        http_response(render_service("aer") + b'holdfast_x{a="} 1\n'),
        http_response(render_service("aer") + b"\xff\n"),
    ],
    ids=["closed", "not HTTP", "another program", "another service", "truncated", "malformed", "not UTF-8"],
)
async def test_bad_endpoint_is_down_and_hides_no_other(response):
    async with monitor(("aer", response), ("fabric", http_response(render_service("fabric")))) as (served, _):
        samples = samples_of((await served.render())[0])
    assert service_up(samples) == [("aer", 0), ("fabric", 1)]
    assert sum(sample.labels["service"] == "aer" for sample in samples) == 1


async def test_frozen_service_is_down(monkeypatch):
    monkeypatch.setattr(exporter, "_READ_TIMEOUT_S", 0.05)
    async with monitor(("aer", None)) as (served, _):
        assert service_up(samples_of((await served.render())[0])) == [("aer", 0)]


async def test_many_scrapes_read_a_service_once():
    async with monitor(("aer", http_response(render_service("aer")))) as (served, requests):
        assert len(set(await asyncio.gather(*(served.render() for _ in range(50))))) == 1
    assert len(requests) == 1


_ODD = Assessment("0000:01:00.0", Health.FAILED, 'driver "x\\y" gave up,\nhost="other"} 1')


@pytest.mark.parametrize(
    ("summary", "expected"),
    [
        (None, {"state": "unknown", "component": "monitor"}),
        (HostSummary(wall_clock(), Health.HEALTHY), {"state": "healthy", "reason": ""}),
        (HostSummary(wall_clock(), Health.FAILED, (_ODD,)), {"state": "failed", "reason": _ODD.reason}),
    ],
)
async def test_host_health(summary, expected):
    async with monitor(("aer", b""), summary=summary) as (served, _):
        (health,) = (item for item in samples_of((await served.render())[0]) if item.name == "holdfast_host_health")
    assert health.labels.items() >= (expected | {"host": "lab"}).items()


def test_process_metrics_name_their_service():
    families = parse_metrics(render_service("aer").decode(), "aer", "[::1]:1", "lab")
    assert families["process_open_fds"].samples[0].startswith('process_open_fds{service="aer",endpoint="[::1]:1"} ')


@pytest.mark.parametrize(
    ("mode", "expected"),
    [
        (None, {"machine", "fabric", "hotplug", "aer", "dpc", "coordinator"}),
        (Mode.PROTECT, {"fabric", "kernel", "coordinator", "hotplug"}),
    ],
)
def test_default_sources_follow_the_mode(mode, expected):
    sources = select_default_sources(Settings().metrics_endpoints, mode)
    assert {source.service for source in sources if source.is_expected} == expected
    assert [source.service for source in sources if not source.is_expected] == ["page"]


def test_addresses_of_the_monitor_and_the_services_are_independent():
    settings = Settings.from_env("monitor", {"HOLDFAST_METRICS": "[::]:1"})
    assert (settings.health_address("monitor"), settings.health_address("aer")) == (("::", 1), ("127.0.0.1", 9463))
    assert Settings(health="off").health_address("monitor") == ("127.0.0.1", 9468)


@pytest.mark.parametrize(
    ("name", "value"), [("METRICS", "9468"), ("METRICS_SOURCES", "aer:9463"), ("METRICS_SOURCES", "monitor=a:1")]
)
def test_bad_address_names_its_setting(name, value):
    with pytest.raises(SettingsError, match=f"HOLDFAST_{name}.*write it as"):
        Settings.from_env("monitor", {f"HOLDFAST_{name}": value})

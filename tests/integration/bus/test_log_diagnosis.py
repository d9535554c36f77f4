"""The diagnosis of the kernel log on a real nats-server, with the keys of the kernel service and the coordinator."""

import asyncio
import contextlib
import math

import pytest

from holdfast.services.coordinator import diagnosis
from holdfast.services.coordinator.diagnosis import DiagnosisActor
from holdfast.services.kernel.findings import LogForwarder
from holdfast.shared.protocol.events import Event
from holdfast.shared.protocol.log_diagnosis import DiagnoseLog
from holdfast.shared.runtime import Settings, cancel_and_wait, connect, timeouts
from holdfast.shared.runtime.metrics import Metrics
from holdfast.shared.runtime.service import ServiceContext
from tests.integration.secured import SecuredServer, make_keys

XID = "NVRM: Xid (PCI:0000:{:02x}:00): 79, pid=1, name=x, GPU has fallen off the bus."


@pytest.fixture(autouse=True)
def no_cpu_limit(monkeypatch):
    """The pause after each diagnosis is a multiple of its CPU time, which would add minutes on a slow machine."""
    monkeypatch.setattr(diagnosis, "MAX_CPU_SHARE", math.inf)


async def find_ports(tmp_path, actor, lines, count):
    """Forward the lines to the actor, and return the ports of the first `count` findings."""
    async with contextlib.AsyncExitStack() as stack:
        server = await stack.enter_async_context(SecuredServer(tmp_path / "bus", make_keys(tmp_path / "keys")))
        coordinator = await connect(Settings.from_env("coordinator", server.settings("coordinator")), "coordinator")
        stack.push_async_callback(coordinator.close)
        settings = Settings.from_env("kernel", server.settings("kernel-lab"))
        kernel = await connect(settings, "kernel")
        stack.push_async_callback(kernel.close)
        findings = asyncio.Queue[Event]()
        await coordinator.serve("coordinator-lab", {"pcie.lab.diagnose_log": (DiagnoseLog, actor.enqueue)})
        await coordinator.watch_events("pcie.lab.*.finding.made", findings.put_nowait)
        forwarder = LogForwarder(
            ServiceContext("kernel", "lab", kernel, settings, None, asyncio.Event(), Metrics("kernel"))
        )
        stack.push_async_callback(
            cancel_and_wait, asyncio.create_task(actor.run()), asyncio.create_task(forwarder.run())
        )
        for line in lines:
            forwarder.add_line(line)
        async with asyncio.timeout(300.0):
            return [str((await findings.get()).port) for _ in range(count)]


async def test_flood_of_long_lines_fits_in_messages(tmp_path):
    lines = [f"{XID.format(1)} {'x ' * 1000}"] * 800 + [XID.format(2)]
    assert await find_ports(tmp_path, DiagnosisActor("lab"), lines, 2) == ["0000:01:00.0", "0000:02:00.0"]


async def test_finding_is_published_although_each_diagnosis_outlasts_the_first_timeout(tmp_path, monkeypatch):
    class SlowActor(DiagnosisActor):
        async def receive(self, message):
            await asyncio.sleep(0.3)
            await super().receive(message)

    monkeypatch.setattr(timeouts, "COORDINATOR_REPLY_TIMEOUT_S", 0.2)
    assert await find_ports(tmp_path, SlowActor("lab"), [XID.format(1)], 1) == ["0000:01:00.0"]

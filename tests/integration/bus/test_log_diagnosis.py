"""The diagnosis of the kernel log on a real nats-server, with the keys of the kernel service and the coordinator."""

import asyncio
import contextlib
from pathlib import Path

from holdfast.services.coordinator.diagnosis import DiagnosisActor
from holdfast.services.kernel.findings import LogForwarder
from holdfast.shared.protocol.events import Event
from holdfast.shared.protocol.log_diagnosis import DiagnoseLog
from holdfast.shared.protocol.requests import SecondStage
from holdfast.shared.runtime import Settings, cancel_and_wait, connect
from holdfast.shared.runtime.metrics import Metrics
from holdfast.shared.runtime.service import ServiceContext
from tests.integration.secured import SecuredServer, make_keys

RELEASED_SUBJECT = "pcie.lab.second_stage"  # the permissions of earlier releases allow no other
XID = "NVRM: Xid (PCI:0000:{:02x}:00): 79, pid=1, name=x, GPU has fallen off the bus."


async def test_flood_of_long_lines_fits_in_messages_on_a_released_subject(tmp_path: Path) -> None:
    async with contextlib.AsyncExitStack() as stack:
        server = await stack.enter_async_context(SecuredServer(tmp_path / "bus", make_keys(tmp_path / "keys")))
        coordinator = await connect(Settings.from_env("coordinator", server.settings("coordinator")), "coordinator")
        stack.push_async_callback(coordinator.close)
        settings = Settings.from_env("kernel", server.settings("kernel-lab"))
        kernel = await connect(settings, "kernel")
        stack.push_async_callback(kernel.close)
        actor, findings = DiagnosisActor("lab"), asyncio.Queue[Event]()
        await coordinator.serve("coordinator-lab", {RELEASED_SUBJECT: ((DiagnoseLog, SecondStage), actor.enqueue)})
        await coordinator.watch_events("pcie.lab.*.finding.made", findings.put_nowait)
        forwarder = LogForwarder(
            ServiceContext("kernel", "lab", kernel, settings, None, asyncio.Event(), Metrics("kernel"))
        )
        stack.push_async_callback(
            cancel_and_wait, asyncio.create_task(actor.run()), asyncio.create_task(forwarder.run())
        )

        for _ in range(800):
            forwarder.add_line(f"{XID.format(1)} {'x ' * 1000}")
        forwarder.add_line(XID.format(2))

        async with asyncio.timeout(120.0):
            ports = [str((await findings.get()).port) for _ in range(2)]
        assert ports == ["0000:01:00.0", "0000:02:00.0"]

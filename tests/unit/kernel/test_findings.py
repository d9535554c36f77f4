"""Findings in the kernel log, with the real kernel service and coordinator on a simulated kernel, in virtual time."""

import asyncio
import logging
import random
import signal
from collections.abc import AsyncIterator
from typing import cast

import pytest
import structlog
from structlog.typing import EventDict

from holdfast.services.kernel.deadlock import DeadlockAction, make_deadlock_finding
from holdfast.services.kernel.findings import MAX_QUEUED_LINES
from holdfast.services.laboratory.simulation.host import SimulatedHost
from holdfast.services.laboratory.simulation.loop import SimulatedLoop
from holdfast.shared.diagnosis import FINDING_KINDS, Certainty
from holdfast.shared.diagnosis.live import LiveDiagnosis
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.runtime import MemoryBus, MemoryServer, Settings
from tests.simulated import simulated
from tests.topologies import slot

pytestmark = simulated()
CARD, OTHER_CARD = Address.parse("01:00.0"), Address.parse("02:00.0")
XID = "NVRM: Xid (PCI:0000:01:00): 79, pid=1, name=x, GPU has fallen off the bus."
OTHER_XID = XID.replace("0000:01:00", "0000:02:00")
NOISE = "usb 1-1: new high-speed USB device number 2"


class Rig:
    def __init__(self) -> None:
        self.loop = cast("SimulatedLoop", asyncio.get_running_loop())
        self.server = MemoryServer()
        settings = Settings(hosts=("lab",))
        self.host = SimulatedHost(self.loop, slot(1) + slot(2), self.server, settings, random.Random(0))  # noqa: S311
        self.printk = self.host.enable_kernel_model(Mode.GUARD).devices.messages.printk
        self.findings: list[Event] = []
        self.warnings: list[str] = []
        structlog.configure(  # the simulation logs only errors, and restores its configuration
            processors=[self._record_warning, *structlog.get_config()["processors"]],
            wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING),
        )

    def _record_warning(self, _logger: object, level: str, entry: EventDict) -> EventDict:
        if level == "warning":
            self.warnings.append(entry["event"])
            raise structlog.DropEvent
        return entry

    @property
    def functions(self) -> list[Address]:
        return [event.port for event in self.findings]

    def signal_coordinator(self, number: signal.Signals) -> None:
        self.host.processes["coordinator"].send_signal(number)

    async def start_coordinator(self) -> None:
        await self.host.launch_service("coordinator").wait_ready()
        await asyncio.sleep(35.0)  # the longest delay between two attempts


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    rig = Rig()
    bus = MemoryBus(rig.server, {"instance": "test", "hosts": "lab"})
    await bus.watch_events(subjects.event("lab", "*", EventType.FINDING_MADE), rig.findings.append)
    await rig.host.start()
    await asyncio.sleep(5.0)
    yield rig
    rig.loop.begin_shutdown()


async def test_kernel_service_publishes_a_finding_one_second_after_its_first_evidence(rig: Rig) -> None:
    rig.printk(NOISE)
    await asyncio.sleep(0.9)
    rig.printk(XID)
    await asyncio.sleep(0.9)
    assert rig.findings == []
    await asyncio.sleep(0.2)
    (event,) = rig.findings
    assert (event.service, event.port, event.data["kind"]) == ("kernel", CARD, "gpu_fell_off_the_bus")
    assert XID in event.data["evidence"][0]


async def test_restarted_coordinator_does_not_repeat_a_finding(rig: Rig) -> None:
    rig.printk(XID)
    await asyncio.sleep(2.0)
    rig.signal_coordinator(signal.SIGKILL)
    rig.printk(XID)
    rig.printk(OTHER_XID)
    await rig.start_coordinator()
    assert rig.functions == [CARD, OTHER_CARD]


async def test_each_episode_is_diagnosed_after_an_outage_of_the_coordinator(rig: Rig) -> None:
    rig.signal_coordinator(signal.SIGKILL)
    for line in (XID, NOISE, OTHER_XID, XID):
        rig.printk(line)
        await asyncio.sleep(100.0)
    assert rig.warnings.count("findings delayed until the coordinator replies") == 1
    await rig.start_coordinator()
    assert rig.functions == [CARD, OTHER_CARD, CARD]


async def test_finding_is_published_once_after_the_coordinator_was_frozen(rig: Rig) -> None:
    rig.signal_coordinator(signal.SIGSTOP)
    rig.printk(XID)
    await asyncio.sleep(20.0)
    rig.signal_coordinator(signal.SIGCONT)
    await asyncio.sleep(60.0)
    assert rig.functions == [CARD]


async def test_full_queue_drops_the_oldest_lines_with_one_warning(rig: Rig) -> None:
    rig.signal_coordinator(signal.SIGKILL)
    rig.printk(XID)
    for _ in range(MAX_QUEUED_LINES // 1000):
        for _ in range(1000):
            rig.printk(NOISE)
        await asyncio.sleep(0.1)
    rig.printk(OTHER_XID)
    await rig.start_coordinator()
    assert sum("diagnosis queue full" in warning for warning in rig.warnings) == 1
    assert rig.functions == [OTHER_CARD]


async def test_crash_of_the_diagnosis_does_not_block_later_lines(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(LiveDiagnosis, "new_findings", lambda _: 1 / 0)
        rig.printk(XID)
        await asyncio.sleep(2.0)
    rig.printk(OTHER_XID)
    await asyncio.sleep(2.0)
    assert rig.functions == [OTHER_CARD]
    assert len(asyncio.get_running_loop().take_crashes()) == 1


@pytest.mark.parametrize("action", [DeadlockAction.REPORT_WAIT, DeadlockAction.WARN_OF_DEADLOCK])
async def test_deadlock_finding_has_the_text_of_the_catalogue(action: DeadlockAction) -> None:
    finding = make_deadlock_finding(action, {CARD: "vfio-pci"}, ())
    kind = FINDING_KINDS[finding.kind]
    expected = [text.replace("{device}", str(CARD)) for text in (kind.title, kind.cause, *kind.advice)]
    assert [finding.title, finding.why, *finding.advice] == expected
    assert finding.certainty == Certainty.CERTAIN

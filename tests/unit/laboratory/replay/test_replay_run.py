"""Running a replay plan against fake services: its waits, its results and its JSON document."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, cast

import msgspec
import pytest

from holdfast.services.laboratory.replay import run as replay_run
from holdfast.services.laboratory.replay.plan import ReplayPlan, make_replay_plans
from holdfast.services.laboratory.replay.premises import PremiseSource, ReplayPremise
from holdfast.services.laboratory.replay.steps import LinkOutcome
from holdfast.services.laboratory.stack.device_results import DeviceResult
from holdfast.services.laboratory.stack.experiment import ObservedStack
from holdfast.shared.base.errors import Failure
from holdfast.shared.client import Session
from holdfast.shared.diagnosis import classify_line
from holdfast.shared.kernel_log import parse_log
from holdfast.shared.pcie import Address, Capabilities, Function, Identity, Topology
from holdfast.shared.pcie.registers import DeviceType
from holdfast.shared.protocol import LeaseRef, Message, encode, subjects
from holdfast.shared.protocol.events import DeviceAdded, Event, EventType, RecoveryClosed, RecoveryStarted
from holdfast.shared.protocol.fabric import GetTopology, HostTopology, LeaseList, Priority, RetiredLease, Scope, Verdict
from holdfast.shared.protocol.records import Device, RecoveryRecord, RecoveryState
from holdfast.shared.protocol.requests import Inject, Injected
from holdfast.shared.runtime import Bus
from holdfast.shared.runtime.bus import KvRecordEntry
from holdfast.shared.settings.target import BusTarget
from tests.unit.console.event_factory import build_event
from tests.unit.console.logs import DATA, load

pytestmark = pytest.mark.virtual_time

LOG = load(DATA / "03.txt")
(PLAN,) = make_replay_plans(LOG)
PORT = Address.parse("0004:00:00.0")
FUNCTIONS = (Address.parse("0004:01:00.0"), Address.parse("0004:01:00.1"))
CARD = Identity(vendor=0x15B3, device=0x1017, class_code=0x020000, revision=0, subsystem=0, serial=1)
KEPT = dict.fromkeys(map(str, FUNCTIONS), Verdict.KEPT)


class FakeServices:
    """A bus that stands in for all services. Each injection causes one recovery, which closes at once."""

    def __init__(self, *, generation_after: int = 1, registers: bool = True, closes_late: bool = False) -> None:
        self.injected: list[Inject] = []
        self.stored: list[Event] = [build_event(DeviceAdded)]
        self.generation_after = generation_after
        self.registers = registers
        self.closes_late = closes_late  # the first journal read finds the record open
        self.journal_reads: list[int] = []  # the number of injections at each journal read

    async def request(self, _subject: str, message: Message, _reply: Any, *, timeout_s: float) -> Any:
        assert timeout_s > 0
        if isinstance(message, Inject):
            self.injected.append(message)
            self.stored += [
                build_event(RecoveryStarted, lease="L1"),
                build_event(RecoveryClosed, lease="L1", verdicts=KEPT),
            ]
            return Injected(what=message.what, target=message.target)
        if isinstance(message, GetTopology):
            cards = (Function(item, DeviceType.ENDPOINT, CARD, Capabilities(), parent=PORT) for item in FUNCTIONS)
            return HostTopology(topology=Topology(tuple(cards)))
        ref = LeaseRef(id="L1", port=str(PORT), priority="recovery", cause="dpc", holder="c")
        return LeaseList(
            leases=(), retired=(RetiredLease(lease=ref), RetiredLease(lease=msgspec.structs.replace(ref, id="older")))
        )

    async def keys(self, prefix: str) -> tuple[KvRecordEntry, ...]:
        if prefix.startswith("recovery."):
            self.journal_reads.append(len(self.injected))
            return (KvRecordEntry("r", encode(self.record()), 1),) if self.injected else ()
        generation = self.generation_after if self.injected else 1
        return tuple(
            KvRecordEntry(
                subjects.device_key("lab", function),
                encode(Device(function=function, port=PORT, identity=CARD, generation=generation, present=True)),
                1,
            )
            for function in FUNCTIONS
            if self.registers
        )

    def record(self) -> RecoveryRecord:
        is_open = self.closes_late and len(self.journal_reads) == 1
        return RecoveryRecord(
            lease="L1", port=PORT, cause="dpc", priority=Priority.RECOVERY, scope=Scope.LINK_RESET, step="closed",
            verdicts=KEPT,
            state=RecoveryState.OPEN if is_open else RecoveryState.CLOSED,
        )  # fmt: skip

    async def read_events(self, _subjects: tuple[str, ...] = (), *, follow: bool = False) -> AsyncIterator[Event]:
        position = 0
        while follow or position < len(self.stored):
            if position < len(self.stored):
                yield self.stored[position]
                position += 1
            else:
                await asyncio.sleep(0.01)


async def run(
    services: FakeServices, received: list[Event] | None = None, plan: ReplayPlan = PLAN
) -> replay_run.ReplayResult:
    session = Session(cast("Bus", services), BusTarget("nats://nowhere", "lab", 5.0))
    experiment = ObservedStack(session, {}, ([] if received is None else received).append)
    follow_task = asyncio.create_task(experiment.record_events())
    try:
        return await replay_run.execute_plan(experiment, plan, lambda _: None)
    finally:
        follow_task.cancel()


async def test_plan_is_injected_and_only_later_events_are_reported() -> None:
    services = FakeServices()
    received: list[Event] = []

    result = await run(services, received)

    assert [inject.names for inject in services.injected] == [("CmpltAbrt",)]
    assert [event.what for event in received] == [EventType.RECOVERY_STARTED, EventType.RECOVERY_CLOSED]
    assert [event.what for event in result.events] == [EventType.RECOVERY_STARTED, EventType.RECOVERY_CLOSED]


async def test_kernel_and_holdfast_results_are_both_reported() -> None:
    result = await run(FakeServices())

    assert [(str(d.function), d.kernel_result, d.holdfast_result) for d in result.devices] == [
        ("0004:01:00.0", DeviceResult.LOST, DeviceResult.KEPT),
        ("0004:01:00.1", DeviceResult.LOST, DeviceResult.KEPT),
    ]


async def test_p3_new_generation_means_lost_whatever_the_verdict() -> None:
    result = await run(FakeServices(generation_after=2))

    assert {device.holdfast_result for device in result.devices} == {DeviceResult.LOST}


async def test_json_has_the_documented_keys() -> None:
    document = (await run(FakeServices())).as_json()

    assert list(document) == ["log", "devices", "real_host", "facts", "leases"]
    assert list(document["devices"][0]) == ["function", "kernel", "holdfast", "why"]
    assert list(document["facts"][0]) == ["what", "from", "line"]
    assert {event["from"] for event in document["facts"]} == {"log", "inferred", "assumed"}
    assert [lease["id"] for lease in document["leases"]] == ["L1"], "only those of the replay"


async def test_unregistered_device_fails_the_replay_and_is_named() -> None:
    with pytest.raises(Failure, match=r"hotplug did not register 0004:01:00\.0, 0004:01:00\.1 within"):
        await run(FakeServices(registers=False))


async def test_step_after_a_long_gap_waits_for_the_previous_recovery() -> None:
    (step,) = PLAN.steps
    again = msgspec.structs.replace(
        PLAN, steps=(step, msgspec.structs.replace(step, after_s=0.0, wait_until_idle=True))
    )
    services = FakeServices(closes_late=True)

    await run(services, plan=again)

    assert len(services.injected) == 2
    assert services.journal_reads[:2] == [1, 1], "it looked again before it went on"


async def test_variants_share_one_document_and_tag_their_own_premises() -> None:
    result = await run(FakeServices())
    returns, gone = (msgspec.structs.replace(result, variant=ending) for ending in LinkOutcome)
    gone = msgspec.structs.replace(
        gone, premises=(*gone.premises[1:], ReplayPremise("it stays down", PremiseSource.ASSUMED, 6))
    )

    document = replay_run.merge_as_json((returns, gone))

    assert document["variants"] == ["returns", "gone"]
    assert [item["variant"] for item in document["devices"]] == ["returns", "returns", "gone", "gone"]
    assert [(event["what"], event["variant"]) for event in document["facts"] if "variant" in event] == [
        (result.premises[0].statement, "returns"),
        ("it stays down", "gone"),
    ]
    assert len(document["facts"]) == len(result.premises) + 1, "what holds in both is told once"


async def test_unambiguous_log_has_no_variants() -> None:
    result = await run(FakeServices())

    assert replay_run.merge_as_json((result,)) == result.as_json()


@pytest.mark.parametrize(
    ("last_line", "result"),
    [
        ("acme 0004:01:00.0: function reset failed: -110", DeviceResult.UNKNOWN),
        ("acme 0004:01:00.0: not ready 65535ms after DPC; giving up", DeviceResult.UNKNOWN),
        ("acme 0004:01:00.0: link is idle", DeviceResult.KEPT),
    ],
)
async def test_device_that_stayed_dead_in_the_log_is_not_reported_as_kept(last_line, result):
    lines = (
        "pcieport 0004:00:00.0: DPC: containment event, status:0x1f03, ERR_NONFATAL received from 0004:01:00.0",
        "acme 0004:01:00.0: AER: can't recover (no error_detected callback)",
        "pcieport 0004:00:00.0: AER: device recovery failed",
        last_line,
    )
    (plan,) = make_replay_plans(parse_log("\n".join(lines), "", classify_line))
    assert (await run(FakeServices(), plan=plan)).devices[0].holdfast_result is result

"""Every event has the id of its cause, and every view reads that, however close together the faults are.

Each case draws two or three faults and requests. The test knows what it has done, and reads in the simulator what that
has latched. CAUSES=1000 SEED=7 in the environment selects more and other cases.
"""

import asyncio
import contextlib
import os
import random
import signal
from dataclasses import dataclass, field
from datetime import datetime, timedelta

import pytest

from holdfast.shared.base.errors import Failure
from holdfast.shared.client import HostClient, wait_for_recovery
from holdfast.shared.history.operations import RowBuilder
from holdfast.shared.history.search import find_lease_record
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.registers import DPC_STATUS, DpcStatus
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.requests import SlotReply, SlotRequest
from holdfast.shared.runtime import BusError, make_trace_id, use_trace, wall_clock
from holdfast.shared.settings.target import BusTarget
from tests.integration.bench import make_bench
from tests.simulated import SIMULATED
from tests.topologies import card, function, port

pytestmark = pytest.mark.asyncio(loop_factories=[SIMULATED])

ROOT, SWITCH, BAY, DRIVE = "0000:00:01.0", "0000:01:00.0", "0000:02:00.0", "0000:03:00.0"
PLAIN, CARD = "0000:00:04.0", "0000:04:00.0"  # a slot without DPC
SLOT = {"power_controller": True, "button": True}
TOPOLOGY = (
    port(1, last=3, dpc=True)
    + function(SWITCH, "upstream_port", bus=[2, 3])
    + function(BAY, "downstream_port", bus=[3, 3], dpc=True, slot={"number": 1, **SLOT})
    + card(3, flr=True)
    + port(4, slot={"number": 2, **SLOT}, vectors={"hotplug": 0, "aer": 1})
    + card(4, flr=True)
)
PATHS = {DRIVE: (BAY, SWITCH, ROOT), CARD: (PLAIN,)}
FAULTS = {
    "corrected": ("error", {"names": ["RxErr"]}),
    "nonfatal": ("error", {"names": ["CmpltTO"]}),
    "fatal": ("error", {"names": ["MalfTLP"]}),
    "short drop": ("link_down", {"for_s": 0.3}),
    "long drop": ("link_down", {"for_s": 15.0}),
    "button": ("button", {}),
}
REQUESTS = ("reset", "power off")
KINDS = {CARD: (*FAULTS, *REQUESTS, "fatal"), DRIVE: (*FAULTS, *REQUESTS, "dpc", "dpc", "dpc above")}
GAPS_S = (0.0, 0.002, 0.05, 0.11, 0.3, 1.0, 2.0, 4.0, 8.0, 8.0, 30.0, 600.0)
LASTING, LASTS_FOR = {"button", "long drop"}, timedelta(seconds=60)  # also after a retry of the card
AT_REST_AFTER = timedelta(seconds=1.5)
STALLS_S = (0.5, 3.0, 7.0, 90.0)
ERROR_CAUSES = {"dpc", "aer_fatal", "aer_nonfatal"}
FIRST_CASE = int(os.environ.get("SEED", "0")) * 100_000
CASES = range(FIRST_CASE, FIRST_CASE + int(os.environ.get("CAUSES", "48")))


@dataclass
class Action:
    """One injected fault or request, and its effect in the simulator."""

    kind: str
    at: datetime
    trace_id: str = field(default_factory=make_trace_id)
    contained: frozenset = frozenset()
    needs_recovery: bool = False
    result: object = None  # of `--wait`, or its failure


def list_contained(bench):
    board = bench.stack.simulated_host.machine.board
    ports = filter(None, (board.find_function(Address.parse(name)) for name in (ROOT, BAY)))
    return frozenset(str(item.address) for item in ports if item.get_register(DPC_STATUS) & DpcStatus.TRIGGER)


async def perform(bench, host, device, action):
    slot = PATHS[device][0]
    with use_trace(action.trace_id), contextlib.suppress(Failure, BusError):  # a refusal is an answer too
        if action.kind == "reset":
            await host.reset(device, method="bus")
        elif action.kind == "power off":
            subject = subjects.slot(bench.host, Address.parse(slot), "power_off")
            await bench.request(subject, SlotRequest(), SlotReply)
        else:
            what, fields = FAULTS.get(action.kind, ("dpc", {}))
            target = ROOT if action.kind == "dpc above" else device if what == "error" else slot
            injection = await host.resolve_injection(what, target, **fields)
            before = list_contained(bench)
            reply = await host.send_injection(injection)
            action.contained = list_contained(bench) - before
            action.needs_recovery = reply.needs_recovery
            try:
                action.result = await wait_for_recovery(host, reply)
            except Failure as failure:
                action.result = failure


async def stall(bench, service, after_s, for_s):
    await asyncio.sleep(after_s)
    bench.kill(service, signal.SIGSTOP)
    await asyncio.sleep(for_s)
    bench.kill(service, signal.SIGCONT)


async def play(bench, host, rng):
    """Return the device, the actions, and whether a service was stalled."""
    device = rng.choice((DRIVE, DRIVE, CARD))
    await host.inject("driver", device, driver={"slot_reset": rng.choice(("recovered",) * 4 + ("disconnect",))})
    actions = []
    async with asyncio.TaskGroup() as tasks:
        if is_stalled := rng.random() < 0.4:
            service = rng.choice(("coordinator", "coordinator", "hotplug", "aer", "dpc"))
            tasks.create_task(stall(bench, service, rng.choice((0.0, 0.0, 0.05, 1.0)), rng.choice(STALLS_S)))
        for gap_s in (0.01, *rng.choices(GAPS_S, k=rng.choice((1, 2)))):
            await asyncio.sleep(gap_s)
            actions.append(Action(rng.choice(KINDS[device]), wall_clock()))
            tasks.create_task(perform(bench, host, device, actions[-1]))
    await asyncio.sleep(60)
    return device, actions, is_stalled


def is_routine(event):
    is_of_no_fault = event.what in {"lease.acknowledged", "finding.made", "error.ignored"} and not event.trace_id
    is_restart = event.data.get("why") == "found at startup"  # of a service that was stalled for long
    return event.what == "error.correctable" or is_restart or is_of_no_fault


def list_possible_causes(event, actions):
    """Return the actions that an event can follow from, by what it says."""
    earlier = [action for action in actions if action.at <= event.at and action.kind != "corrected"]
    why = str(event.data.get("why"))
    if event.what == "slot.button" or "attention button" in why:
        return [action for action in earlier if action.kind == "button"]
    if "by request" in why:
        return [action for action in earlier if action.kind == "power off"]
    if event.what == "recovery.started" and event.cause == "user_reset":
        return [action for action in earlier if action.kind == "reset"]
    if event.what in {"containment.entered", "error.fatal", "error.nonfatal", "recovery.started"}:
        return [action for action in earlier if action.kind not in {"button", "power off", "reset"}]
    return earlier


def check_ids(events, actions):
    for event in (event for event in events if not is_routine(event)):
        assert event.trace_id in {action.trace_id for action in list_possible_causes(event, actions)}, event


def check_separate_faults(events, actions):
    """Check that the events of a fault on an idle host are not attributed to an earlier fault."""
    for index, action in enumerate(actions[1:], 1):
        earlier = actions[:index]
        last_at = max(item.at for item in (*events, *earlier) if item.at < action.at)
        is_lasting = any(item.kind in LASTING and action.at - item.at < LASTS_FOR for item in earlier)
        if action.at - last_at > AT_REST_AFTER and not is_lasting:
            later = (event for event in events if event.at > action.at and event.what != "finding.made")
            assert {item.trace_id for item in earlier}.isdisjoint(event.trace_id for event in later), action


def check_results(events, actions, device):
    closings = [event for event in events if event.what == "recovery.closed" and event.data["verdicts"]]
    starts = [event for event in events if event.what == "recovery.started" and event.cause in ERROR_CAUSES]
    for index, action in enumerate(actions):
        assert not isinstance(action.result, Failure), action
        if action.result is None:
            continue
        later = [item.at for item in actions[index + 1 :] if item.kind != "corrected"]
        is_first_error = not any(item.needs_recovery for item in actions[:index])
        own = {
            event.lease
            for event in starts
            if event.trace_id == action.trace_id
            or (is_first_error and action.at <= event.at and all(event.at < at for at in later))
        }
        if action.kind != "corrected" and not action.result.verdicts:
            assert own.isdisjoint(event.lease for event in closings), action
            assert not action.contained or later, action
        if action.result.verdicts:
            (closed,) = (event for event in closings if event.lease == action.result.lease)
            assert closed.at > action.at, action
            if action.result.verdicts.get(device) == "failed" and not later:
                assert closed is closings[-1], action


def check_failures(events):
    builder = RowBuilder()
    rows = [*(row for event in events for row in builder.add_event(event)), *builder.finish()]
    lost = set()
    for event in events:
        is_requested = any(word in str(event.data.get("why")) for word in ("button", "request"))
        if event.what == "device.removed" and not is_requested:
            lost.add(event.lease)
        if event.what == "recovery.closed" and not event.data.get("next_fault"):
            lost |= {event.lease for verdict in event.data["verdicts"].values() if verdict not in {"kept", "rebound"}}
        if event.what in {"slot.not_ready", "quarantine.entered"}:
            lost.add(event.lease)
    continued = {event.data.get("continues") for event in events if event.what == "recovery.progress"}
    assert {row.lease for row in rows if row.has_failed} == lost - continued


def describe(events, actions):
    names = {action.trace_id: f"{index}:{action.kind}" for index, action in enumerate(actions)}
    lines = [(action.at, f"{names[action.trace_id]} {action.result}") for action in actions]
    shown = (event for event in events if event.what not in {"recovery.step", "recovery.vote", "lease.executed"})
    lines += (
        (item.at, f"{names.get(item.trace_id)} {item.what} {item.port} {item.lease} {item.data}") for item in shown
    )
    return "\n".join(f"{at:%M:%S.%f} {line}" for at, line in sorted(lines))


@pytest.mark.parametrize("case", CASES)
async def test_events_results_and_failures_follow_the_cause(tmp_path, request, case):
    async with make_bench(TOPOLOGY, tmp_path) as bench:
        await asyncio.sleep(2)
        host = HostClient(bench.bus, BusTarget("memory", "lab", 200.0))
        since = bench.mark()
        device, actions, is_stalled = await play(bench, host, random.Random(case))  # noqa: S311
        events = bench.events(since=since)
        request.node.add_report_section("call", "events", describe(events, actions))
        check_ids(events, actions)
        if not is_stalled:
            check_separate_faults(events, actions)
        check_results(events, actions, device)
        check_failures(events)
        for action in actions:
            if getattr(action.result, "verdicts", None):
                assert (await find_lease_record(host, action.trace_id)).lease


@pytest.mark.smoke
async def test_a_new_error_takes_the_result_over(tmp_path):
    async with make_bench(TOPOLOGY, tmp_path) as bench:
        host = HostClient(bench.bus, BusTarget("memory", "lab", 200.0))
        await host.inject("driver", DRIVE, driver={"delay_s": {"slot_reset": 1}})
        waiting = asyncio.create_task(host.inject("dpc", BAY, wait=True))
        await asyncio.sleep(0.6)
        second = await host.inject("dpc", BAY)
        assert (await waiting).verdicts[DRIVE] == "kept"
        first, last = bench.events("recovery.closed")
        assert (first.data["verdicts"][DRIVE], first.data["next_fault"]) == ("failed", second.trace_id)
        assert "a new error" in first.data["why"]
        assert (await find_lease_record(host, first.trace_id)).lease == last.lease
        check_failures(bench.events())


@pytest.mark.parametrize(
    ("prefix", "device", "second"),
    [("", CARD, "link_down"), ("firmware_first = true\n", DRIVE, "dpc")],
    ids=["link is cut", "firmware first"],
)
async def test_a_failure_stands_if_no_recovery_follows(tmp_path, prefix, device, second):
    async with make_bench(prefix + TOPOLOGY, tmp_path) as bench:
        host = HostClient(bench.bus, BusTarget("memory", "lab", 200.0))
        await host.inject("driver", device, driver={"delay_s": {"slot_reset": 1}})
        waiting = asyncio.create_task(host.inject("error", device, names=["MalfTLP"], wait=True))
        await asyncio.sleep(0.6)
        await host.inject(second, PATHS[device][0])
        assert (await waiting).verdicts[device] == "failed"
        await asyncio.sleep(60)
        (closed,) = bench.events("recovery.closed")
        assert not closed.data.get("next_fault")
        check_failures(bench.events())


async def test_an_interrupted_recovery_has_failed_if_the_new_error_gets_none(tmp_path):
    async with make_bench(TOPOLOGY, tmp_path) as bench:
        host = HostClient(bench.bus, BusTarget("memory", "lab", 200.0))
        await host.inject("driver", DRIVE, driver={"delay_s": {"slot_reset": 1}})
        waiting = asyncio.create_task(host.inject("dpc", BAY, wait=True))
        await asyncio.sleep(0.6)
        bench.kill("dpc", signal.SIGSTOP)
        await host.inject("dpc", BAY)
        await bench.wait_event("recovery.closed")
        bench.kill("coordinator", signal.SIGSTOP)
        bench.kill("dpc", signal.SIGCONT)
        await asyncio.sleep(0.2)
        bay = bench.stack.simulated_host.machine.board.find_function(Address.parse(BAY))
        bay.clear_bits(DPC_STATUS, DpcStatus.TRIGGER)
        bench.kill("coordinator", signal.SIGCONT)
        outcome = await waiting
        assert outcome.verdicts[DRIVE] == "failed"
        assert "has had no recovery" in outcome.why


async def test_a_hold_that_clears_an_error_has_its_result(tmp_path):
    async with make_bench(TOPOLOGY, tmp_path) as bench:
        host = HostClient(bench.bus, BusTarget("memory", "lab", 200.0))
        await host.inject("driver", DRIVE, driver={"delay_s": {"slot_reset": 1}, "slot_reset": "disconnect"})
        async with host.hold(SWITCH):
            waiting = asyncio.create_task(host.inject("dpc", BAY, wait=True))
            await asyncio.sleep(4)
        assert (await waiting).verdicts[DRIVE] == "failed"
        queued, hold = bench.events("recovery.closed")
        assert (queued.data["verdicts"], hold.cause) == ({}, "hold")


async def test_no_recovery_is_awaited_for_an_error_that_the_firmware_keeps(tmp_path):
    async with make_bench("firmware_first = true\n" + TOPOLOGY, tmp_path) as bench:
        host = HostClient(bench.bus, BusTarget("memory", "lab", 200.0))
        outcome = await host.inject("error", CARD, names=["MalfTLP"], wait=True)
        assert "the firmware owns AER" in outcome.why


@pytest.mark.parametrize("what", ["dpc", "link_down", "button"])
async def test_two_faults_without_an_injected_id_get_two_ids(tmp_path, what):
    """As on real hardware, whose faults bring none along."""
    async with make_bench(TOPOLOGY, tmp_path) as bench:
        bench.stack.simulated_host.machine.injector.on_fault = lambda *_: None
        ids = []
        for _ in range(2):
            await asyncio.sleep(2)
            since = bench.mark()
            await bench.inject(what, BAY, **({"for_s": 0.3} if what == "link_down" else {}))
            await asyncio.sleep(8)
            ids += {event.trace_id for event in bench.events(since=since)}
        assert len(set(ids) - {None}) == len(ids) == 2


async def test_an_error_keeps_its_id_through_a_restart_of_the_fabric(tmp_path):
    async with make_bench(TOPOLOGY, tmp_path) as bench:
        since = bench.mark()
        bench.kill("coordinator")
        await bench.inject("dpc", BAY)
        await bench.inject("error", CARD, names=["MalfTLP"])
        await asyncio.sleep(1)
        await bench.restart("fabric")
        await asyncio.sleep(300)
        await bench.restart("coordinator")
        await asyncio.sleep(60)
        names = {"containment.entered", "error.fatal", "recovery.closed"}
        assert len({(event.port, event.trace_id) for event in bench.events(since=since) if event.what in names}) == 2
        check_failures(bench.events())


async def test_a_recovery_covers_an_error_below_it_without_an_injected_id(tmp_path):
    async with make_bench(TOPOLOGY, tmp_path) as bench:
        bench.stack.simulated_host.machine.injector.on_fault = lambda *_: None
        bench.kill("coordinator")
        await bench.inject("error", DRIVE, names=["CmpltTO"])
        await asyncio.sleep(5)
        await bench.inject("dpc", ROOT)
        await asyncio.sleep(5)
        await bench.restart("coordinator")
        await asyncio.sleep(30)
        assert bench.events("error.nonfatal")
        check_failures(bench.events())


async def test_a_new_error_below_is_the_reason_for_a_failure(tmp_path):
    async with make_bench(TOPOLOGY, tmp_path) as bench:
        host = HostClient(bench.bus, BusTarget("memory", "lab", 200.0))
        await host.inject("driver", DRIVE, driver={"delay_s": {"slot_reset": 1}})
        waiting = asyncio.create_task(host.inject("dpc", ROOT, wait=True))
        await asyncio.sleep(0.8)
        second = await host.inject("dpc", BAY, wait=True)
        assert f"a new error has contained {BAY}" in (await waiting).why
        assert second.verdicts[DRIVE] == "kept"

"""A third-party client over plain TCP: JSON requests work, and forged messages change nothing."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import subjects, to_builtins
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import ConfigSpaceDump, DumpConfigSpace, DumpReply
from holdfast.shared.protocol.records import Step
from holdfast.shared.protocol.requests import Accepted
from tests.integration.bench import Bench
from tests.integration.cli import Cli
from tests.integration.hold_client import HeldPort
from tests.integration.invariants import assert_kept, verdicts, wait_quiet
from tests.integration.raw_client import RawClient, raw_client_for
from tests.simulated import simulated

pytestmark = simulated("session")

PORT: Final = Address.parse("0000:00:01.0")
DRIVE: Final = Address.parse("0000:01:00.0")
SETTLE_S: Final = 0.6  # longer than the removal grace
HEARTBEAT_INTERVAL_S: Final = 1.0
HARDWARE_KEYS: Final = ("port", "drive", "registry", "open")

# The register values of a port that has lost its device, and of one that is contained.
FORGED_REGISTERS: Final[dict[str, dict[str, int | None]]] = {
    "hotplug": {"slot_control": 0, "slot_status": 0x0108, "link_status": 0},
    "aer": {"root_error_status": 0x7C, "error_source": 0x0100_0100},
    "dpc": {"dpc_control": 0x9, "dpc_status": 0x1F09, "dpc_source": 0x0100},
}
PUBLISHER_BY_CATEGORY: Final = {
    "link": "hotplug", "slot": "hotplug", "device": "hotplug", "error": "aer", "containment": "dpc",
    "lease": "fabric", "recovery": "coordinator",
}  # fmt: skip
FORGED_EVENTS: Final[tuple[tuple[EventType, dict[str, Any]], ...]] = (
    (EventType.LINK_DOWN, {}),
    (EventType.SLOT_CHANGED, {"from": "on", "to": "off", "why": "forged"}),
    (EventType.SLOT_BUTTON, {}),
    (EventType.DEVICE_REMOVED, {"function": str(DRIVE), "generation": 1, "why": "forged"}),
    (EventType.DEVICE_CHANNEL, {"function": str(DRIVE), "from": "normal", "to": "perm_failure"}),
    (EventType.ERROR_FATAL, {"function": str(DRIVE), "names": ["MalfTLP"]}),
    (EventType.CONTAINMENT_ENTERED, {"reason": "uncorrectable"}),
    (EventType.LEASE_OPENED, {"rank": "recovery", "reach": "reset", "holder": "nobody"}),
    (EventType.LEASE_PREEMPTED, {"heir": "nobody"}),
    (EventType.LEASE_TAKEN_OVER, {"holder": "nobody"}),
    (EventType.LEASE_CLOSED, {"outcomes": {str(DRIVE): ["removed"]}}),
    (EventType.RECOVERY_VOTE, {"step": "error_detected", "function": str(DRIVE), "vote": "disconnect"}),
    (EventType.RECOVERY_CLOSED, {"verdicts": {str(DRIVE): "removed"}}),
)


async def dump_config(bench: Bench, function: Address) -> bytes:
    reply = await bench.request(subjects.fabric(bench.host, "dump"), DumpConfigSpace(function=function), DumpReply)
    assert isinstance(reply, ConfigSpaceDump)
    return reply.config


async def snapshot(bench: Bench) -> dict[str, Any]:
    """Return the state that a forged message must not change: registers, registry, journal and leases."""
    leases = await bench.leases()
    return {
        "port": await dump_config(bench, PORT),
        "drive": await dump_config(bench, DRIVE),
        "registry": {name: to_builtins(device) for name, device in (await bench.registry()).items()},
        "journal": to_builtins(await bench.recovery(PORT)),
        "open": [lease.ref for lease in leases.leases],
        "retired": [retired.lease for retired in leases.retired],
    }


async def send_forgeries(client: RawClient, bench: Bench, lease: str | None) -> None:
    """Forge interrupts, events and votes about the port, each in the format that its subscriber expects."""
    host = bench.host
    for service, registers in FORGED_REGISTERS.items():
        for values in (registers, dict.fromkeys(registers)):
            notification = {"port": str(PORT), "services": [service], "registers": values}
            await client.publish(subjects.irq(host, PORT), notification)
    for number, (event_type, data) in enumerate(FORGED_EVENTS):
        event = {
            "what": event_type, "host": host, "port": str(PORT),
            "service": PUBLISHER_BY_CATEGORY[event_type.split(".")[0]], "seq": number,
            "at": "2026-01-01T00:00:00Z", "lease": lease, "cause": "forged", "data": data,
        }  # fmt: skip
        await client.publish(subjects.event(host, PORT, event_type), event)
    for vote in ("disconnect", "need_reset", "none"):
        answer = {"type": "answer", "vote": vote, "driver": "nvme", "has_callbacks": True}
        await client.publish(subjects.driver(host, DRIVE), answer)
        await client.publish(subjects.driver(host, DRIVE), answer, reply=subjects.inject(host))
        await client.publish("_INBOX.coordinator", answer)
    await client.flush()


@asynccontextmanager
async def assert_no_change(bench: Bench) -> AsyncIterator[None]:
    """Assert that the messages sent in the body change nothing (P9)."""
    before = await snapshot(bench)
    yield
    await asyncio.sleep(SETTLE_S)
    after = await snapshot(bench)
    for name, old_value in before.items():
        assert after[name] == old_value, f"P9: {name} changed"


async def test_json_injection_is_answered_in_json(bench: Bench) -> None:
    async with raw_client_for(bench) as client:
        request = {"what": "interrupt", "target": str(PORT), "service": "hotplug"}
        answer = await client.request(f"pcie.{bench.host}.inject", request)
        assert answer is not None
        reply = json.loads(answer)
        assert reply.pop("note")  # the port has no event to report
        assert all((reply.pop("at"), reply.pop("trace_id"), reply.pop("needs_recovery") is False))
        assert reply == {"type": "injected", "v": 1, "what": "interrupt", "target": str(PORT)}
        since = bench.mark()
        async with assert_kept(bench, str(PORT), resets=True):
            request = {"what": "dpc", "target": "00:01.0", "reason": "uncorrectable"}
            answer = await client.request(f"pcie.{bench.host}.inject", request)
            assert answer is not None
            assert json.loads(answer)["type"] == "injected"
            started = await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)
            assert verdicts(await bench.wait_closed(PORT, started.lease)) == {str(DRIVE): "kept"}


async def test_every_json_query_is_answered_in_json(bench: Bench) -> None:
    async with raw_client_for(bench) as client:
        for subject, request, kind in (
            ("fabric.topology", {}, "topology"),
            ("fabric.leases", {"port": str(PORT)}, "leases"),
            ("fabric.dump", {"function": str(DRIVE)}, "dumped"),
            (f"{PORT.token}.slot.status", {}, "slot"),
            ("all.slot.status", {}, "slots"),
        ):
            answer = await client.request(f"pcie.{bench.host}.{subject}", request)
            assert answer is not None, subject
            assert json.loads(answer)["type"] == kind, answer


async def test_p9_forged_interrupts_events_and_votes_change_nothing(bench: Bench) -> None:
    async with raw_client_for(bench) as client, assert_no_change(bench):
        await send_forgeries(client, bench, None)
        await send_forgeries(client, bench, "r-0000-00-01-0-nobody-1")


async def test_p9_forgeries_do_not_end_or_unmask_an_open_lease(bench: Bench) -> None:
    before = await snapshot(bench)
    async with raw_client_for(bench) as client:
        hold = await HeldPort.take(bench, PORT)

        async def send_heartbeats() -> None:
            while True:
                await hold.send_heartbeat()
                await asyncio.sleep(HEARTBEAT_INTERVAL_S)

        heartbeat_task = asyncio.create_task(send_heartbeats())
        await bench.eventually(lambda: is_hold_established(bench, hold.lease), "the journal says that it is held")
        async with assert_no_change(bench):
            await send_forgeries(client, bench, hold.lease)
        assert [lease.id for lease in (await bench.leases()).leases] == [hold.lease]
        heartbeat_task.cancel()
        assert isinstance(await hold.release(), Accepted)
        assert verdicts(await bench.wait_closed(PORT, hold.lease)) == {str(DRIVE): "kept"}
    await wait_quiet(bench, str(PORT))
    after = await snapshot(bench)
    assert {name: after[name] for name in HARDWARE_KEYS} == {name: before[name] for name in HARDWARE_KEYS}


async def is_hold_established(bench: Bench, lease: str) -> bool | None:
    """Return True once the device's channel is frozen and the journal is idle, so that no write is pending."""
    record = await bench.recovery(PORT)
    frozen = (await bench.registry())[str(DRIVE)].channel == "frozen"
    return (frozen and record is not None and record.lease == lease and record.step != Step.OPENED) or None


async def test_p9_unsolicited_vote_during_recovery_is_ignored(bench: Bench) -> None:
    since = bench.mark()
    await bench.inject("dpc", PORT, reason="uncorrectable")  # so that Link Status already shows a retraining
    started = await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)
    await bench.wait_closed(PORT, started.lease)
    await wait_quiet(bench, str(PORT))
    await bench.hang_driver(DRIVE, "error_detected")
    before = await snapshot(bench)
    async with raw_client_for(bench) as client:
        since = bench.mark()
        await bench.inject("dpc", PORT, reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)
        await send_forgeries(client, bench, started.lease)
        await bench.unhang_driver(DRIVE)
        record = await bench.wait_closed(PORT, started.lease)
    assert record.get_votes("error_detected")[DRIVE] == "need_reset"
    assert verdicts(record) == {str(DRIVE): "kept"}
    await wait_quiet(bench, str(PORT))
    after = await snapshot(bench)
    assert {name: after[name] for name in HARDWARE_KEYS} == {name: before[name] for name in HARDWARE_KEYS}


async def test_p9_forged_recovery_closed_does_not_end_waiting_command(bench: Bench) -> None:
    """The journal record decides whether and how it closed; the event is only a wake-up."""
    await bench.hang_driver(DRIVE, "reset_prepare")
    async with raw_client_for(bench) as client:
        since = bench.mark()
        resetting = asyncio.create_task(Cli(bench).run("reset", str(DRIVE), "--method", "flr"))
        started = await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)
        await send_forgeries(client, bench, started.lease)
        assert not resetting.done()
        await bench.unhang_driver(DRIVE)
        code, _, err = await resetting
    assert code == 0, err
    assert f"{DRIVE} kept" in err
    await bench.wait_closed(PORT, started.lease)

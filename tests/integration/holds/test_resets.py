"""Every user reset method, in the kernel's order: the functions that it affects, its masks and its verdicts."""

from typing import Any

import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Reason, Refused, subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.requests import (
    Accepted,
    AcceptReply,
    Cause,
    PlanReply,
    PlanReset,
    Recover,
    Reset,
    ResetMethod,
    ResetPlan,
)
from tests.integration.bench import Bench, simulated_stack_fixture
from tests.integration.invariants import assert_kept, opened_leases, verdicts
from tests.simulated import simulated
from tests.topologies import card, function, port, slot

pytestmark = simulated("module")


TOPOLOGY = (
    port(1, slot={"number": 1}) + card(1, af_flr=True)
    + port(2, slot={"number": 2}) + card(2, pm_reset=True)
    + port(3) + card(3)
    + port(4, last=5) + function("0000:04:00.0", "pci_bridge", bus=[5, 5])
    + card("0000:05:00.0", "8139too", kind="conventional") + card("0000:05:04.0", "8139too", kind="conventional")
    + card("0000:00:1a.0", kind="integrated_endpoint", flr=True)
)  # fmt: skip
SHARED_BUS = ["0000:05:00.0", "0000:05:04.0"]


bench = simulated_stack_fixture(TOPOLOGY)  # each method has a port of its own


# As in Linux 4.18: the driver of a device that was reset is rebound.
rebinding = simulated_stack_fixture(slot(1), recovery="reenumerate")


async def request_reset(bench: Bench, function: str, **fields: Any) -> Accepted | Refused:
    message = Reset(function=Address.parse(function), **fields)
    reply = await bench.request(subjects.coordinator(bench.host, "reset"), message, AcceptReply)
    assert isinstance(reply, Accepted | Refused)
    return reply


async def request_plan(bench: Bench, function: str, **fields: Any) -> ResetPlan | Refused:
    message = PlanReset(function=Address.parse(function), **fields)
    reply = await bench.request(subjects.coordinator(bench.host, "plan"), message, PlanReply)
    assert isinstance(reply, ResetPlan | Refused)
    return reply


def driver_calls(bench: Bench, since: int) -> list[tuple[str, str]]:
    events = bench.events(EventType.RECOVERY_VOTE, since=since)
    return [(str(event.data["function"]), event.data["step"]) for event in events]


@pytest.mark.parametrize(
    ("function", "above", "method", "masks", "resets"),
    [
        ("0000:01:00.0", "0000:00:01.0", "af_flr", False, False),
        ("0000:02:00.0", "0000:00:02.0", "pm", False, False),
        ("0000:03:00.0", "0000:00:03.0", "bus", False, True),
        ("0000:00:1a.0", "0000:00:1a.0", "flr", False, False),
    ],
    ids=["af_flr", "pm", "bus_without_a_slot", "integrated"],
)
async def test_p1_p3_first_supported_method_is_used_and_keeps_the_device(
    bench: Bench, function: str, above: str, method: str, masks: bool, resets: bool
) -> None:
    since = bench.mark()
    async with assert_kept(bench, above, resets=resets):
        reply = await request_reset(bench, function)
        assert isinstance(reply, Accepted), reply
        record = await bench.wait_closed(above, reply.lease)
    assert {str(verdict) for verdict in record.verdicts.values()} == {"kept"}
    started = await bench.wait_event(EventType.RECOVERY_STARTED, above, since=since)
    assert started.data["method"] == method
    assert bool(bench.events(EventType.LEASE_MASKED, above, since)) is masks
    assert driver_calls(bench, since) == [(function, "reset_prepare"), (function, "reset_done")]


async def test_p3_whole_bus_behind_a_conventional_bridge_is_reset_on_request(bench: Bench) -> None:
    refused = await request_reset(bench, SHARED_BUS[0])
    assert isinstance(refused, Refused)
    assert refused.reason is Reason.POLICY
    assert SHARED_BUS[1] in refused.message
    since = bench.mark()
    async with assert_kept(bench, "0000:04:00.0", resets=True):
        reply = await request_reset(bench, SHARED_BUS[0], whole_subtree=True)
        assert isinstance(reply, Accepted), reply
        record = await bench.wait_closed("0000:04:00.0", reply.lease)
    assert verdicts(record) == dict.fromkeys(SHARED_BUS, "kept")
    assert sorted(driver_calls(bench, since)) == [
        (address, step) for address in SHARED_BUS for step in ("reset_done", "reset_prepare")
    ]


async def test_dry_run_lists_affected_functions_and_changes_nothing(bench: Bench) -> None:
    since = bench.mark()
    planned = await request_plan(bench, "0000:01:00.0", method=ResetMethod.BUS)
    assert isinstance(planned, ResetPlan), planned
    assert [str(address) for address in planned.affected] == ["0000:01:00.0"]
    assert [str(address) for address in planned.masked] == [str(planned.port)] == ["0000:00:01.0"]
    beyond = await request_plan(bench, SHARED_BUS[0], whole_subtree=True)
    assert isinstance(beyond, ResetPlan), beyond
    assert [str(address) for address in beyond.collateral] == SHARED_BUS[1:]
    assert isinstance(await request_plan(bench, SHARED_BUS[0]), Refused)
    assert not opened_leases(bench, since)
    assert not bench.events(EventType.LEASE_EXECUTED, since=since)


@pytest.mark.parametrize("bridge", ["0000:00:01.0", "0000:04:00.0"], ids=["port", "pci_bridge"])
async def test_bridge_reset_is_refused_with_advice(bench: Bench, bridge: str) -> None:
    refused = await request_reset(bench, bridge)
    assert isinstance(refused, Refused)
    assert refused.reason is Reason.UNSUPPORTED
    assert "below it" in refused.message


async def test_p9_integrated_endpoint_is_not_recovered_on_a_message_alone(bench: Bench) -> None:
    since = bench.mark()
    message = Recover(port=Address.parse("0000:00:1a.0"), cause=Cause.AER_FATAL)
    reply = await bench.request(subjects.coordinator(bench.host, "recover"), message, AcceptReply)
    assert isinstance(reply, Accepted), reply
    closed = await bench.wait_event(EventType.RECOVERY_CLOSED, "0000:00:1a.0", since=since)
    assert closed.data["why"] == "no error is pending; nothing to recover"
    assert not opened_leases(bench, since)


async def test_p3_reenumerate_policy_rebinds_and_reregisters_the_device(rebinding: Bench) -> None:
    function, above, since = "0000:01:00.0", "0000:00:01.0", rebinding.mark()
    before = (await rebinding.registry())[function].generation
    await rebinding.inject("dpc", above, reason="uncorrectable")
    started = await rebinding.wait_event(EventType.RECOVERY_STARTED, above, since=since)
    assert verdicts(await rebinding.wait_closed(above, started.lease)) == {function: "rebound"}
    assert [step for _, step in driver_calls(rebinding, since)] == ["error_detected", "unbind", "bind"]

    async def is_registered_again() -> bool | None:
        return (await rebinding.registry())[function].generation == before + 1 or None

    await rebinding.eventually(is_registered_again, "a new generation")
    assert not rebinding.events(EventType.DEVICE_REMOVED, above, since)


async def test_p10_dead_driver_fails_a_recovery_and_is_restarted_by_a_plain_reset(bench: Bench) -> None:
    drive, above = "0000:01:00.0", "0000:00:01.0"
    await bench.inject("driver", drive, driver={"dead": True})
    since = bench.mark()
    await bench.inject("error", drive, names=["MalfTLP"])
    closed = await bench.wait_event(EventType.RECOVERY_CLOSED, above, since=since)
    assert closed.data["verdicts"][drive] == "failed"
    reply = await request_reset(bench, drive)
    assert isinstance(reply, Accepted), reply
    assert verdicts(await bench.wait_closed(above, reply.lease))[drive] == "rebound"

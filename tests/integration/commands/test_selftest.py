"""`holdfast selftest` on the simulator. `tests/guest` has the cases that need a kernel."""

import json
from typing import Final

import pytest

from holdfast.services.fabric.hardware.no_kernel import NoKernel
from holdfast.services.selftest import command
from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import HostClient
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Use, UseKind
from tests.integration.bench import simulated_stack_fixture
from tests.integration.cli import Cli
from tests.integration.invariants import assert_invariants, opened_leases, wait_quiet
from tests.simulated import simulated
from tests.topologies import card, function, port, slot

pytestmark = simulated("module")

PORT, CARD = "0000:00:01.0", "0000:01:00.0"
NO_DPC_CARD, EMPTY_PORT, INTEGRATED = "0000:02:00.0", "0000:00:03.0", "0000:00:1a.0"
TOPOLOGY: Final = (
    slot(1)
    + port(2, slot={"number": 2}) + card(NO_DPC_CARD, "igb")
    + port(3, dpc=True, slot={"number": 3})
    + card(INTEGRATED, "ioatdma", kind="integrated_endpoint", flr=True)
    + function("0000:00:00.0", "integrated_endpoint", **{"class": 0x060000})
)  # fmt: skip
STEPS: Final = ("hold", "bus-reset", "dpc", "fatal-error", "killed-client", "restored")

bench = simulated_stack_fixture(TOPOLOGY)


async def selftest(bench, device, *options):
    code, out, err = await Cli(bench).run("selftest", device, "--yes", "--json", *options)
    report = json.loads(out or pytest.fail(err))
    return code, report["answer"], {row["step"]: (row["result"], "; ".join(row["details"])) for row in report["steps"]}


async def test_every_step_really_happens_and_passes(bench):
    since = bench.mark()
    async with assert_invariants(bench):
        code, answer, steps = await selftest(bench, CARD, "--pull")
        await wait_quiet(bench, PORT)
    assert (code, {result for result, _ in steps.values()}) == (0, {"pass"})
    assert answer.startswith(
        f"Holdfast was safe on {PORT} in the steps that ran (not tested: a device in use; mode protect,"
    )
    assert "--linux-alone" not in answer
    assert "and a quick reseat" in steps["pull"][1]
    causes = [event.cause for event in bench.events(EventType.LEASE_OPENED, since=since)]
    assert causes[:5] == ["hold", "user_reset", "dpc", "dpc", "hold"], (
        "unlike aer_inject, a real fatal error triggers DPC"
    )
    assert len(bench.events(EventType.DEVICE_REMOVED, since=since)) == 1


async def read_traces(bench):
    code, out, err = await Cli(bench).run("selftest", CARD, "--yes", "--json")
    return code, {row["step"]: row["port_trace"] for row in json.loads(out or pytest.fail(err))["steps"]}


def values_of(trace, bit):
    """Return the initial value of a bit, and each value that it changed to."""
    return [trace["initial"][bit], *(change["bits"][bit] for change in trace["changes"] if bit in change["bits"])]


async def test_each_step_that_takes_the_link_down_has_a_trace_of_the_port(bench):
    _, traces = await read_traces(bench)
    assert [step for step, trace in traces.items() if trace] == ["hold", "bus-reset", "dpc", "fatal-error"]
    assert values_of(traces["hold"], "link_active") == [True, False, True]
    assert values_of(traces["hold"], "dpc_trigger_status") == [False]


async def test_a_failed_step_keeps_its_trace(bench):
    await bench.inject("driver", CARD, driver={"slot_reset": "disconnect"})
    code, traces = await read_traces(bench)
    assert code == ExitCode.FAILED
    assert False in values_of(traces["dpc"], "link_active")
    assert traces["fatal-error"] is None


async def test_a_port_that_cannot_be_sampled_fails_no_step(bench, monkeypatch):
    async def refuse(_session, _ports):
        raise Failure(ExitCode.UNREACHABLE, "no reply")

    monkeypatch.setattr(HostClient, "ports", refuse)
    code, traces = await read_traces(bench)
    assert code == ExitCode.OK
    assert (traces["dpc"]["samples"], traces["dpc"]["error"]) == (0, "cannot read the port: no reply")


async def test_a_quarantine_that_the_test_causes_is_named_with_its_release(start_stack):
    bench = await start_stack(TOPOLOGY, environment={"HOLDFAST_STORM_RECOVERIES": "1", "HOLDFAST_STORM_S": "3600"})
    code, _, steps = await selftest(bench, CARD)
    assert code == ExitCode.FAILED
    assert f"holdfast quarantine release {PORT}" in next(text for result, text in steps.values() if result == "fail")
    code, _, err = await Cli(bench).run("quarantine", "release", PORT, "--yes")
    assert code == ExitCode.OK, err


async def test_it_does_not_ask_for_a_card_that_has_come_into_use(bench, monkeypatch):
    async def find_uses(_kernel, functions, **_options):
        return (Use(function=max(functions), kind=UseKind.MOUNTED, name="/data"),)

    monkeypatch.setattr(NoKernel, "find_device_uses", find_uses)  # the check before the first step has found none
    since = bench.mark()
    _, _, steps = await selftest(bench, CARD, "--pull")
    assert (steps["pull"][0], "--override /data" in steps["pull"][1]) == ("skipped", True)
    assert not bench.events(EventType.DEVICE_REMOVED, since=since)


async def test_a_fabric_that_does_not_respond_is_no_reason_to_test_this_machine(bench, monkeypatch):
    monkeypatch.setattr(command.LinuxHost, "__init__", lambda *_: pytest.fail("it has opened the real host"))
    monkeypatch.setattr(command.socket, "gethostname", lambda: "server")
    code, _, err = await Cli(bench).run("selftest", "--host", "server")
    assert (code, "there is no host 'server'" in err) == (ExitCode.UNREACHABLE, True), err


async def test_a_port_without_dpc_skips_that_step_and_claims_nothing_about_it(bench):
    code, answer, steps = await selftest(bench, NO_DPC_CARD)
    assert (code, steps["dpc"]) == (0, ("skipped", "0000:00:02.0 has no DPC capability"))
    assert "not tested: dpc" in answer
    assert answer.endswith("is unknown. This was the simulator, not this server.")


async def test_a_driver_that_does_not_recover_is_named_and_ends_the_test(bench):
    await bench.inject("driver", CARD, driver={"slot_reset": "disconnect"})
    code, answer, steps = await selftest(bench, CARD)
    assert code == ExitCode.FAILED
    assert steps["dpc"][0] == "fail"
    assert f"driver nvme of {CARD} did not recover" in steps["dpc"][1]
    assert steps["fatal-error"] == ("skipped", "an earlier step has failed")
    assert "NOT shown to be safe" in answer


async def test_a_link_that_comes_back_narrower_fails(bench):
    await bench.inject("degraded_link", PORT, width=1)
    code, answer, _ = await selftest(bench, CARD)
    assert code == ExitCode.FAILED
    assert f"the link of {PORT} was" in answer


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        ((), ExitCode.OK, "yes, without dpc"),
        ((CARD,), ExitCode.USAGE, "add --yes"),
        ((EMPTY_PORT, "--yes"), ExitCode.POLICY, "no device responds"),
        ((INTEGRATED, "--yes"), ExitCode.POLICY, "no port above it"),
        (("0000:77:00.0", "--yes"), ExitCode.ABSENT, "not found"),
        (("--pull",), ExitCode.USAGE, "need a DEVICE"),
        ((CARD, "--yes", "--report", "/no/such/directory/report.json"), ExitCode.USAGE, "cannot be written"),
    ],
)
async def test_a_listing_or_a_refusal_touches_nothing(bench, arguments, code, text):
    since = bench.mark()
    actual, out, err = await Cli(bench).run("selftest", *arguments)
    assert (actual, text in out + err) == (code, True), out + err
    assert not opened_leases(bench, since)

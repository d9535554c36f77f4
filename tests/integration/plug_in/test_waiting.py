"""A test needs no sleep: it waits for its own recovery, and reads only its own events."""

import asyncio
import contextlib
import tempfile

import psutil
import pytest

import holdfast
from holdfast.services.machine import endpoints
from holdfast.shared.client import HostClient
from holdfast.shared.protocol.events import EventType
from holdfast.shared.settings.target import BusTarget
from tests.integration.cli import Cli
from tests.simulated import SIMULATED

PORT, CARD = "0000:00:02.0", "0000:02:00.0"
simulated = pytest.mark.asyncio(loop_factories=[SIMULATED])


def connect(bench):
    return HostClient(bench.bus, BusTarget("memory", "lab", 300.0))


@simulated
async def test_each_injection_gets_the_result_of_its_own_recovery(bench):
    host = connect(bench)
    outcomes = []
    for vote in ("recovered", "disconnect", "recovered"):
        await host.inject("driver", CARD, driver={"slot_reset": vote})
        outcomes.append(await host.inject("dpc", CARD, wait=True, after_s=0.001))
    assert [outcome.verdicts[CARD] for outcome in outcomes] == ["kept", "failed", "kept"]
    assert [outcome.lease for outcome in outcomes] == [item.lease for item in bench.events(EventType.RECOVERY_STARTED)]


@simulated
@pytest.mark.parametrize("delay_s", [0.0, 0.002, 0.01, 0.05, 0.1, 0.15, 0.2, 0.3])
@pytest.mark.parametrize("second", [("dpc", PORT, {}), ("error", CARD, {"name": "CmpltTO", "severity": "nonfatal"})])
async def test_an_injection_during_a_recovery_gets_an_answer(bench, delay_s, second):
    host = connect(bench)
    await host.inject("dpc", PORT)
    await asyncio.sleep(delay_s)
    outcome = await host.inject(*second[:2], wait=True, **second[2])
    assert outcome.verdicts.get(CARD) == "kept" or "has caused no recovery" in outcome.why


@simulated
@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        (("dpc", PORT), 0, f"{CARD} kept"),
        (("remove", PORT), 5, f"{CARD} removed"),
        (("error", CARD, "--name", "RxErr"), 0, "has caused no recovery"),
        (("slow_ready", CARD, "--for", "1"), 0, "has caused no recovery"),
    ],
)
async def test_the_command_exits_as_reset_does(bench, arguments, code, text):
    exit_code, out, err = await Cli(bench).run("inject", *arguments, "--wait")
    assert exit_code == code
    assert text in out + err


@simulated
async def test_the_reason_for_no_recovery_is_printed_once(bench):
    exit_code, _, err = await Cli(bench).run("inject", "slow_ready", CARD, "--for", "1", "--wait")
    assert (exit_code, err.count("when its link next trains")) == (0, 1)
    assert err.endswith("has caused no recovery\n")


@simulated
async def test_events_start_at_the_present_or_at_an_injection(bench):
    host = connect(bench)
    earlier = await host.inject("dpc", PORT, wait=True)
    await asyncio.sleep(1)
    from_now = host.events(CARD, follow=True, since="now")
    injected = await host.inject("dpc", PORT)
    await asyncio.sleep(1)
    for stream in (from_now, host.events(CARD, follow=True, since=injected)):
        async with contextlib.aclosing(stream):
            closed = await anext(event async for event in stream if event.what == "recovery.closed")
        assert (closed.trace_id, closed.lease != earlier.lease) == (injected.trace_id, True)
    with pytest.raises(holdfast.UsageError, match="since"):
        host.events(since="yesterday")


@simulated
async def test_injections_beyond_the_rate_are_refused_with_a_reply(bench):
    host = connect(bench)
    injection = await host.resolve_injection("slow_ready", CARD, for_s=0)
    sent = (host.send_injection(injection) for _ in range(2 * endpoints.MAX_INJECTION_BURST))
    refusals = [reply for reply in await asyncio.gather(*sent, return_exceptions=True) if isinstance(reply, Exception)]
    assert 0.9 < len(refusals) / endpoints.MAX_INJECTION_BURST <= 1
    assert {refusal.code for refusal in refusals} == {holdfast.ExitCode.POLICY}


async def test_simulate_leaves_nothing_behind(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    before = set(psutil.Process().children(recursive=True))
    with contextlib.suppress(KeyError):
        async with holdfast.simulate() as host:
            assert (await host.inject("dpc", "3b:00.0", wait=True)).exit_code == 0
            raise KeyError
    assert set(psutil.Process().children(recursive=True)) <= before
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("vendor = 0x8086", "vendor = 0x18086", "vendor"),
        ('name = "nvme"', 'name = "nvme\\nforged"', "line break"),
        ('name = "nvme"', f'name = "{"n" * 201}"', "limit is 200"),
        ("bars = [", "bars = [0x8000000, 0x8000000, 0x8000000, 0x8000000, ", "the BARs need"),
    ],
    ids=["vendor", "newline", "long name", "BARs"],
)
async def test_a_bad_topology_is_a_usage_error(tmp_path, old, new, problem):
    from holdfast.shared.examples import DATA_DIRECTORY  # noqa: PLC0415

    text = (DATA_DIRECTORY / "lab.toml").read_text()
    (file := tmp_path / "bad.toml").write_text(text.replace(old, new))
    with pytest.raises(holdfast.Failure, match=problem) as caught:
        async with holdfast.simulate(file):
            pass
    assert caught.value.code is holdfast.ExitCode.USAGE


@simulated
async def test_each_of_many_errors_at_one_root_port_needs_a_recovery(bench):
    host = connect(bench)
    injection = await host.resolve_injection("error", CARD, name="CmpltTO", severity="nonfatal")
    replies = await asyncio.gather(*(host.send_injection(injection) for _ in range(4)))
    assert [reply.needs_recovery for reply in replies] == [True] * 4


@simulated
async def test_an_injection_without_effect_does_not_lend_its_id_to_the_next(bench):
    host = connect(bench)
    await host.inject("link_up", PORT)
    injected = await host.inject("dpc", PORT)
    await asyncio.sleep(1)
    assert [event.trace_id for event in bench.events(EventType.RECOVERY_CLOSED)] == [injected.trace_id]


@simulated
async def test_the_result_is_that_of_the_coordinator_that_takes_over(bench):
    waiting = asyncio.create_task(connect(bench).inject("dpc", PORT, wait=True))
    await asyncio.sleep(0.05)
    bench.kill("coordinator")
    await asyncio.sleep(30)
    assert bench.events(EventType.RECOVERY_CLOSED), "the fabric has ended the lease"
    await bench.restart("coordinator")
    assert (await waiting).verdicts[CARD] == "kept"

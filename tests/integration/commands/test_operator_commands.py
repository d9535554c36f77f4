"""The operator's commands for leases, quarantines, resets and dry runs."""

import json
from typing import Any, Final

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.events import EventType
from tests.integration.bench import Bench, simulated_stack_fixture
from tests.integration.cli import Cli
from tests.integration.invariants import assert_invariants, opened_leases, wait_quiet
from tests.simulated import simulated
from tests.topologies import card, function, port, slot

pytestmark = simulated("module")

PORT, CARD = "0000:00:01.0", "0000:01:00.0"
NIC = ("0000:02:00.0", "0000:02:00.1")
SOLDERED = "0000:03:00.0"
BRIDGE, BUS_DEVICES = "0000:04:00.0", ("0000:05:00.0", "0000:05:04.0", "0000:05:08.0")
UNSTABLE_PORT, UNSTABLE_CARD = "0000:00:06.0", "0000:06:00.0"
HUNG_PORT, HUNG_CARD = "0000:00:07.0", "0000:07:00.0"
INTEGRATED, HOST_BRIDGE = "0000:00:1a.0", "0000:00:00.0"


TOPOLOGY: Final = (
    slot(1)
    + port(2, dpc=True, slot={"number": 2}) + card(NIC[0], "mlx5_core") + card(NIC[1], "mlx5_core")
    + port(3, dpc=True) + card(SOLDERED, "igb")
    + port(4, last=5, dpc=True) + function(BRIDGE, "pci_bridge", bus=[5, 5])
    + "".join(card(item, "8139too", kind="conventional") for item in BUS_DEVICES)
    + slot(6)
    + slot(7)
    + card(INTEGRATED, "ioatdma", kind="integrated_endpoint", flr=True)
    + function(HOST_BRIDGE, "integrated_endpoint", **{"class": 0x060000})
)  # fmt: skip


# Each command has its own port. The driver timeout is so long that a hung driver never times out during a test.
bench = simulated_stack_fixture(TOPOLOGY, driver_s=3600, ready_s=2, link_s=1)


# --- lease ---


@pytest.mark.campaign
async def test_unknown_lease_is_named_and_nothing_is_broken(bench: Bench) -> None:
    for verb in ("show", "break"):
        code, _, err = await Cli(bench).run("lease", verb, "no-such-lease")
        assert code == ExitCode.ABSENT
        assert "no-such-lease" in err
    code, _, err = await Cli(bench).run("lease", "break", "")
    assert code == ExitCode.USAGE


async def test_p2_breaking_a_recovery_with_a_hung_driver_exits_as_failed(
    bench: Bench,
) -> None:
    await bench.inject("driver", HUNG_CARD, driver={"name": "nvme", "never": ["error_detected"]})
    since = bench.mark()
    await bench.inject("dpc", HUNG_PORT, reason="uncorrectable")
    started = await bench.wait_event(EventType.RECOVERY_STARTED, HUNG_PORT, since=since)
    assert started.lease is not None
    code, out, err = await Cli(bench).run("lease", "break", started.lease, "--json", "--yes")
    assert code == ExitCode.FAILED, err
    assert json.loads(out)["verdicts"][HUNG_CARD] == "failed"
    await bench.inject("driver", HUNG_CARD, driver={"name": "nvme"})


# --- quarantine ---


async def test_quarantine_is_listed_with_its_reason_and_released_by_slot(bench: Bench) -> None:
    assert (await Cli(bench).run("quarantine", "list"))[1].startswith("no port is quarantined")
    # An unstable link would not do: it recovers if it happens to be up at every read.
    await bench.inject("slow_ready", UNSTABLE_PORT, for_s=3600.0)
    since = bench.mark()
    await bench.inject("dpc", UNSTABLE_PORT, reason="uncorrectable")
    await bench.wait_event(EventType.QUARANTINE_ENTERED, UNSTABLE_PORT, since=since, timeout_s=60)
    quarantine = await Cli(bench).json("quarantine", "list")
    assert (quarantine["port"], quarantine["slot"], quarantine["held_down_by"]) == (UNSTABLE_PORT, 6, ["DPC"])
    assert UNSTABLE_CARD in quarantine["behind"]
    assert quarantine["why"]
    code, out, _ = await Cli(bench).run("doctor")
    assert code == ExitCode.FAILED
    assert f"holdfast quarantine release {UNSTABLE_PORT}" in " ".join(out.split())
    assert f"mask of {UNSTABLE_PORT}" not in out, "the quarantine answers for it"
    status = await Cli(bench).json("status")
    (row,) = [item for item in status["ports"] if item["port"] == UNSTABLE_PORT]
    assert row["quarantine"] == quarantine["why"]
    code, out, err = await Cli(bench).run("audit", "--json")
    report = json.loads(out)
    problems = [item["check"] for item in report["findings"] if item["severity"] != "note"]
    assert (code, problems) == (ExitCode.FAILED, ["quarantine"]), "it accounts for the port that it holds down"
    assert any(f"quarantine of {UNSTABLE_PORT}" in item["by"] for item in report["explained"])
    code, _, err = await Cli(bench).run("reset", UNSTABLE_CARD, "--dry-run")
    assert code == ExitCode.POLICY, err
    await bench.inject("slow_ready", UNSTABLE_PORT)  # clears the fault
    code, _, err = await Cli(bench).run("quarantine", "release", "Slot(6)", "--yes")
    assert code == ExitCode.OK, err
    assert f"{UNSTABLE_CARD} kept" in err
    await wait_quiet(bench, UNSTABLE_PORT)
    assert (await bench.leases()).quarantines == ()


@pytest.mark.campaign
async def test_release_of_a_port_without_quarantine_is_refused(bench: Bench) -> None:
    code, _, err = await Cli(bench).run("quarantine", "release", PORT)
    assert code == ExitCode.ABSENT
    assert "holdfast quarantine list" in err


# --- reset ---


async def dry_run_reset(bench: Bench, function: str, *options: str) -> tuple[int, dict[str, Any], str]:
    code, out, err = await Cli(bench).run("reset", function, "--dry-run", *options, "--json")
    return code, json.loads(out), err


@pytest.mark.parametrize(
    ("function", "options", "method", "hits", "masked"),
    [
        pytest.param(NIC[0], (), "slot", dict.fromkeys(NIC, "mlx5_core"), ["0000:00:02.0"], id="two functions"),
        pytest.param(SOLDERED, (), "bus", {SOLDERED: "igb"}, [], id="a slotless root port"),
        pytest.param(INTEGRATED, (), "flr", {INTEGRATED: "ioatdma"}, [], id="an integrated endpoint"),
        pytest.param(
            BUS_DEVICES[0], ("--subtree",), "bus", dict.fromkeys(BUS_DEVICES, "8139too"), [], id="a conventional bus"
        ),
    ],
)
async def test_dry_run_lists_affected_functions_and_changes_nothing(
    bench: Bench, function: str, options: tuple[str, ...], method: str, hits: dict[str, str], masked: list[str]
) -> None:
    since = bench.mark()
    code, result, err = await dry_run_reset(bench, function, *options)
    assert code == ExitCode.OK, err
    assert (result["method"], result["masked"], result["refused"]) == (method, masked, None)
    assert {hit["function"]: hit["driver"] for hit in result["hits"]} == hits
    assert not opened_leases(bench, since)
    assert not bench.events(EventType.RECOVERY_STARTED, since=since)


async def test_dry_run_beyond_the_device_is_refused_and_shows_the_scope(bench: Bench) -> None:
    code, result, err = await dry_run_reset(bench, BUS_DEVICES[1])
    assert code == ExitCode.POLICY
    assert "--subtree" in result["refused"]
    assert "--subtree" in err
    assert {hit["function"]: hit["beyond"] for hit in result["hits"]} == {
        item: item != BUS_DEVICES[1] for item in BUS_DEVICES
    }
    code, out, _ = await Cli(bench).run("reset", BUS_DEVICES[1], "--dry-run")
    assert code == ExitCode.POLICY
    assert all(item in out for item in BUS_DEVICES)
    assert "needs --subtree" in out


@pytest.mark.parametrize(
    ("function", "said"),
    [pytest.param(HOST_BRIDGE, "host bridge", id="host bridge"), pytest.param(BRIDGE, "is a bridge", id="bridge")],
)
async def test_reset_of_a_bridge_is_refused_with_a_reason(bench: Bench, function: str, said: str) -> None:
    code, result, err = await dry_run_reset(bench, function)
    assert code == ExitCode.POLICY
    assert said in err
    assert said in result["refused"]
    assert result["hits"] == []


@pytest.mark.campaign
async def test_whole_bus_is_reset_on_request(bench: Bench) -> None:
    code, _, err = await Cli(bench).run("reset", BUS_DEVICES[2])
    assert code == ExitCode.POLICY
    async with assert_invariants(bench):
        code, out, err = await Cli(bench).run("reset", BUS_DEVICES[2], "--subtree", "--json")
        assert code == ExitCode.OK, err
    verdicts = json.loads(out)["verdicts"]
    assert {item: verdicts[item] for item in BUS_DEVICES} == dict.fromkeys(BUS_DEVICES, "kept")


@pytest.mark.campaign
async def test_topology_names_each_function_type(bench: Bench) -> None:
    _, out, _ = await Cli(bench).run("topology")
    for expected in (
        f"{BRIDGE}  pci bridge",
        f"{BUS_DEVICES[0]}  conventional device",
        f"{INTEGRATED}  integrated endpoint",
        f"{HOST_BRIDGE}  host bridge",
    ):
        assert expected in out


async def test_link_that_retrains_narrower_is_kept_and_reported_degraded(bench: Bench) -> None:
    await bench.inject("degraded_link", "0000:00:02.0", speed=1, width=1)
    code, out, err = await Cli(bench).run("reset", NIC[0], "--method", "bus", "--json")
    assert code == ExitCode.OK, err
    assert json.loads(out)["degraded"] == list(NIC)
    code, out, _ = await Cli(bench).run("doctor")
    assert code == ExitCode.OK
    assert "capable of 8 GT/s x4" in " ".join(out.split())

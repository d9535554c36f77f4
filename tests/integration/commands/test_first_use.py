"""Command lines and API calls that a new user tries first, and released spellings that must keep working."""

import asyncio
import pydoc
from typing import get_args

import pytest

import holdfast
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.events import EventType
from holdfast.shared.settings.target import BusTarget
from tests.integration.bench import simulated_stack_fixture
from tests.integration.cli import Cli
from tests.simulated import simulated
from tests.topologies import slot

pytestmark = simulated("module")

PORT, CARD, OTHER = "0000:00:01.0", "0000:01:00.0", "0000:02:00.0"

bench = simulated_stack_fixture(slot(1) + slot(2) + slot(3) + slot(4))


@pytest.fixture
def host(bench):
    return holdfast.HostClient(bench.bus, BusTarget("memory", bench.host))


@pytest.mark.parametrize(
    "line",
    [
        "lease list",
        "reset 01:00.0 --method BUS --subtree --override open --wait 1m --timeout 2m --yes",
        "power ON slot:1",
    ],
)
async def test_spelling_is_accepted(bench, line):
    code, _, err = await Cli(bench).run(*line.split())
    assert code == 0, err


async def test_status_shows_device_names_within_100_columns(bench):
    code, out, err = await Cli(bench).run("status", "--verbose")
    assert code == 0, err
    assert out.count("NVMe drive") == 4
    assert max(map(len, out.splitlines())) <= 100


@pytest.mark.parametrize("name", ["01:00.0", "00:01.0", "slot:1", "slot 1"])
async def test_status_of_one_device(bench, name):
    assert [row["port"] for row in (await Cli(bench).json("status", name))["ports"]] == [PORT]
    _, out, _ = await Cli(bench).run("status", name)
    assert CARD in out
    assert OTHER not in out


async def test_status_of_an_unknown_device(bench):
    assert (await Cli(bench).run("status", "7f:00.0"))[0] == ExitCode.ABSENT


async def test_status_names_the_lease_that_masks_a_port(bench, host):
    async with host.hold(CARD) as held:
        _, out, _ = await Cli(bench).run("status")
        assert f"{PORT}: hotplug masked by lease {held}" in out


async def test_status_json_always_has_switched_off(bench):
    async def switched_off():
        ports = (await Cli(bench).json("status"))["ports"]
        return {device["function"]: device["switched_off"] for row in ports for device in row["devices"]}

    assert set((await switched_off()).values()) == {False}
    assert (await Cli(bench).run("power", "off", "slot:2", "--yes"))[0] == 0
    assert [function for function, off in (await switched_off()).items() if off] == [OTHER]
    assert (await Cli(bench).run("power", "on", "slot:2"))[0] == 0
    assert set((await switched_off()).values()) == {False}


async def test_events_are_selected_by_any_device_name(host):
    await host.reset(CARD, method="bus", check=True)
    expected = [event async for event in host.read_events(await host.related_addresses(CARD))]
    assert EventType.RECOVERY_CLOSED in {event.what for event in expected}
    for events in (host.events("01:00.0"), host.events(["slot:1"])):
        assert [event async for event in events][: len(expected)] == expected
    assert {str(event.port) for event in [event async for event in host.events(CARD)]} <= {PORT, CARD}
    with pytest.raises(holdfast.UsageError):
        await anext(host.events("01:00"))


@pytest.mark.parametrize(
    "terms",
    [
        {"accept": "device"},
        {"accept": ["device,revision"], "override": "open", "disable_error_reporting": True},
        {"override": ["open"], "disable_error_reporting": True, "drivers": "keep"},
    ],
)
async def test_hold_takes_strings_and_lists(bench, host, terms):
    async with host.hold([CARD, OTHER], check=True, **terms) as held:
        leases = [lease for lease in (await bench.leases()).leases if lease.id in held.leases]
        assert len(leases) == 2
        assert all(("device" in lease.accepted_fields) == ("accept" in terms) for lease in leases)
        assert all(bool(lease.saved_reporting) == (len(terms) > 1) for lease in leases)
    assert held.outcomes == {CARD: "kept", OTHER: "kept"}


@pytest.mark.parametrize(
    ("devices", "terms", "message"),
    [
        ((CARD,), {"accept": "devise"}, "unknown identity field 'devise'"),
        ((CARD,), {"wait": 3}, "did you mean `wait_s`"),
        ((CARD,), {"wait_s": "3s"}, "expected a number of seconds"),
        ((CARD,), {"drivers": "off"}, "choose from unbind, keep"),
        ((5,), {}, "expected a string"),
        (([],), {}, "at least one device"),
    ],
)
async def test_hold_rejects_bad_arguments(host, devices, terms, message):
    with pytest.raises(holdfast.UsageError, match=message):
        async with host.hold(*devices, **terms):
            pytest.fail("the block ran")


async def test_reset_rejects_an_unknown_method(host):
    with pytest.raises(holdfast.UsageError, match="unknown reset method 'kick'"):
        await host.reset(CARD, method="kick")


async def pull_during_hold(host, card, **terms):
    async with host.hold(card, **terms) as held:
        await host.inject("remove", card)
        await asyncio.sleep(1)
    return held


async def test_card_pulled_during_hold_raises_with_check(host):
    with pytest.raises(holdfast.Failure, match=r"0000:03:00\.0 removed") as failed:
        await pull_during_hold(host, "03:00.0", check=True)
    assert failed.value.code is ExitCode.ABSENT


async def test_card_pulled_during_hold_warns_without_check(host):
    warnings = []
    host.on_warning = warnings.append
    held = await pull_during_hold(host, "04:00.0")
    assert (held.outcomes, held.exit_code) == ({"0000:04:00.0": "removed"}, ExitCode.ABSENT)
    assert warnings == ["after the hold: 0000:04:00.0 removed"]


async def test_dir_and_help_show_the_api():
    assert set(holdfast.__all__) <= set(dir(holdfast))
    text = pydoc.plain(pydoc.render_doc(holdfast))
    assert all(name in text for name in ("class HostClient", "hold(", "connect", " events(", "class ResetMethod"))
    assert set(get_args(holdfast.ResetMethodName)) == set(holdfast.ResetMethod)

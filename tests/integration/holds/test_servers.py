"""Holds and resets on the port layouts of real servers: what is masked, what is refused, and what is restored."""

import asyncio
import json
from typing import Any, Final

import pytest

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import HostClient
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.settings.target import BusTarget
from tests.integration.bench import Bench
from tests.integration.cli import Cli
from tests.integration.conftest import StartStack
from tests.integration.hold_client import HeldPort
from tests.servers import SERVERS
from tests.simulated import on_processes, simulated
from tests.topologies import card, function, port

PORT, CARD = "0000:00:01.0", "0000:01:00.0"
PLAIN: Final = port(1, dpc=True, slot={"number": 1, "hotplug": False}) + card(1)
_REACTIONS: Final = (EventType.CONTAINMENT_ENTERED, EventType.ERROR_FATAL, EventType.DEVICE_REMOVED)
# By layout: the reactions that a hold masks, those that it cannot mask, and the override that it needs.
HOLDS: Final = {
    "plain": ([], ["surprise-down"], "surprise-down"),
    "plain, masked": ([], [], None),
    "plain, unreported": ([], [], None),
    "bay": (["hotplug"], ["surprise-down", "dpc"], "surprise-down"),
    "bay, masked": (["hotplug"], ["dpc"], None),
    "acpiphp, intx": (["surprise-down", "dpc"], ["hotplug"], "hotplug"),
}


def kinds(reactions: Any) -> list[str]:
    return [reaction["kind"] for reaction in reactions]


async def read_register(bench: Bench, address: str, definition: reg.Register) -> int | None:
    node = (await bench.topology()).get(Address.parse(address))
    return (
        await bench.read(address, definition, node.register_offset(definition) - definition.offset)
        if node.has_register(definition)
        else None
    )


async def read_controls(bench: Bench, address: str) -> list[int | None]:
    rows = (
        reg.SLOT_CONTROL,
        reg.UNCORRECTABLE_MASK,
        reg.DPC_CONTROL,
        reg.COMMAND,
        reg.BRIDGE_CONTROL,
        reg.DEVICE_CONTROL,
    )
    return [await read_register(bench, address, row) for row in rows]


def reactions(bench: Bench) -> list[str]:
    return [f"{event.port} {event.what}" for event_type in _REACTIONS for event in bench.events(event_type)]


@pytest.mark.parametrize("model", SERVERS)
@simulated()
async def test_every_surveyed_server_allows_a_reset_and_reports_reactions(start_stack: StartStack, model: str) -> None:
    bench = await start_stack(SERVERS[model].topology)
    cli, client = Cli(bench), HostClient(bench.bus, BusTarget("", bench.host, 60.0))
    for number, layout in enumerate(SERVERS[model].ports, start=1):
        root, device = f"0000:00:{number:02x}.0", f"0000:{number:02x}:00.0"
        masked, unmasked, override = HOLDS[layout]
        before = await read_controls(bench, root)

        planned = await cli.json("reset", device, "--method", "bus", "--dry-run")
        assert planned["masked"] == ([root] if "hotplug" in masked else [])
        for method in ("flr", "bus"):
            outcome = await cli.json("reset", device, "--method", method, "--yes")
            assert outcome["verdicts"][device] == Verdict.KEPT
        assert kinds(outcome["unmasked"]) == kinds(planned["unmasked"]) == [k for k in unmasked if k == "hotplug"]

        code, out, _ = await cli.run("hold", device, "--dry-run", "--json")
        assert code == (ExitCode.POLICY if override else ExitCode.OK)
        assert (kinds(json.loads(out)["masked"]), kinds(json.loads(out)["unmasked"])) == (masked, unmasked)
        if override:
            code, _, err = await cli.run("hold", device, "--", "true")
            assert (code, f"--override {override}" in err) == (ExitCode.POLICY, True)

        async with client.hold(device, override=override or ()) as held:
            assert [reaction.kind for reaction in held.unmasked] == unmasked
            if "hotplug" not in masked:
                assert (await read_controls(bench, root))[0] == before[0], "Slot Control is not ours"
            await bench.inject("link_flap", root)
            await asyncio.sleep(0.5)
        assert held.outcomes == {device: Verdict.KEPT}
        assert [reaction.kind for reaction in (await bench.leases()).retired[0].unmasked_reactions] == unmasked
        assert await read_controls(bench, root) == before
    assert reactions(bench) == []


@on_processes("function")
async def test_hold_reports_unmasked_reactions_before_and_after_the_tool(start_stack: StartStack) -> None:
    bench = await start_stack(SERVERS["HPE DL380 Gen11"].topology)
    code, out, err = await Cli(bench).run("hold", CARD, "--override", "surprise-down", "--json", "--", "true")
    assert code == ExitCode.OK, err
    assert [(found["port"], found["kind"]) for found in json.loads(out)["unmasked"]] == [(PORT, "surprise-down")]
    assert "Surprise Down" in err
    assert (await Cli(bench).run("hold", CARD, "--override", "hotplug", "--", "true"))[0] == ExitCode.POLICY


@simulated()
async def test_firmware_first_hold_is_refused_if_a_surprise_slot_may_trigger_dpc(start_stack: StartStack) -> None:
    bench = await start_stack(f"firmware_first = true\n{port(1, dpc=True, slot={'number': 1})}{card(1)}")
    client = HostClient(bench.bus, BusTarget("", bench.host, 60.0))
    with pytest.raises(Failure, match="--override surprise-down") as refused:  # noqa: PT012 - the block must not run
        async with client.hold(CARD):
            await bench.inject("link_flap", PORT)
            await asyncio.sleep(5)
    assert refused.value.code is ExitCode.POLICY
    assert reactions(bench) == []


@simulated()
async def test_firmware_first_hold_of_a_surprise_slot_without_dpc_warns(start_stack: StartStack) -> None:
    bench, warnings = await start_stack(f"firmware_first = true\n{port(1, slot={'number': 1})}{card(1)}"), []
    async with HostClient(bench.bus, BusTarget("", bench.host, 60.0), on_warning=warnings.append).hold(CARD):
        assert ["Hot-Plug Surprise" in warning for warning in warnings] == [True]


@pytest.mark.parametrize("aer", [True, False])
@pytest.mark.parametrize("victim", [None, "fabric", "coordinator", "client"])
@simulated()
async def test_hold_without_hotplug_masks_errors_and_restores_them(
    start_stack: StartStack, victim: str | None, aer: bool
) -> None:
    bench = await start_stack(port(1, aer=aer, dpc=aer, slot={"number": 1, "hotplug": False}) + card(1))
    before = await read_controls(bench, PORT)
    held = await HeldPort.take(bench, PORT)
    if victim in {"fabric", "coordinator"}:
        bench.kill(victim)
    if victim == "fabric":
        await bench.restart(victim)
    await bench.inject("link_flap", PORT)
    await asyncio.sleep(0.5)
    if aer:
        assert not await read_register(bench, PORT, reg.DPC_STATUS) & reg.DpcStatus.TRIGGER
        assert not await read_register(bench, PORT, reg.DPC_CONTROL) & reg.DpcControl.TRIGGER_ON_FATAL
        assert not await read_register(bench, PORT, reg.ROOT_ERROR_STATUS)
    else:
        assert not await read_register(bench, PORT, reg.DEVICE_CONTROL) & reg.DeviceControl.FATAL_REPORTING
    if victim in {None, "fabric"}:
        await held.release()

    closed = await bench.wait_event(EventType.LEASE_CLOSED, PORT, lease=held.lease, timeout_s=600)
    assert closed.data["outcomes"][CARD][0] == "recovered"
    assert await read_controls(bench, PORT) == before
    assert reactions(bench) == []


@simulated()
async def test_preempting_recovery_restores_the_masks_of_the_hold(start_stack: StartStack) -> None:
    bench = await start_stack(PLAIN)
    before = await read_controls(bench, PORT)
    held = await HeldPort.take(bench, PORT)
    await bench.inject("error", CARD, names=["MalfTLP"])

    successor = (await bench.wait_event(EventType.LEASE_PREEMPTED, lease=held.lease)).data["heir"]
    await bench.wait_closed(PORT, successor)
    assert await read_controls(bench, PORT) == before


@simulated()
async def test_the_masks_of_a_hold_are_restored_after_a_quarantine(start_stack: StartStack) -> None:
    bench = await start_stack(PLAIN)
    before = await read_controls(bench, PORT)
    await HeldPort.take(bench, PORT)
    await bench.inject("unstable_link", PORT, count=0)
    await bench.inject("error", CARD, names=["MalfTLP"])
    await bench.wait_event(EventType.QUARANTINE_ENTERED, PORT)
    await bench.wait_closed(PORT)

    await bench.inject("link_up", PORT)
    code, _, err = await Cli(bench).run("quarantine", "release", PORT, "--yes")
    assert code == ExitCode.OK, err
    assert await read_controls(bench, PORT) == before


@simulated()
async def test_an_error_under_a_hold_does_not_trigger_dpc_above_the_switch(start_stack: StartStack) -> None:
    held_port, device = "0000:02:00.0", "0000:03:00.0"
    switch = function("0000:01:00.0", "upstream_port", bus=[2, 4]) + "".join(
        function(f"0000:02:0{n}.0", "downstream_port", bus=[3 + n, 3 + n], dpc=True) + card(3 + n) for n in (0, 1)
    )
    bench = await start_stack(port(1, last=4, dpc=True) + switch)
    before = await read_controls(bench, held_port)
    held = await HeldPort.take(bench, held_port)
    await bench.inject("error", device, names=["MalfTLP"])
    await asyncio.sleep(0.5)
    await held.release()

    await bench.wait_closed(held_port)
    assert bench.events(EventType.CONTAINMENT_ENTERED, PORT) == []
    assert await read_controls(bench, held_port) == before


@simulated()
async def test_dpc_is_restored_on_a_switch_that_was_reset_during_a_hold(start_stack: StartStack) -> None:
    below = "0000:02:00.0"
    switch = function("0000:01:00.0", "upstream_port", bus=[2, 3]) + function(
        below, "downstream_port", bus=[3, 3], dpc=True
    )
    bench = await start_stack(port(1, last=3) + switch + card(3))
    before = await read_controls(bench, below)
    held = await HeldPort.take(bench, PORT)
    await bench.inject("link_flap", PORT)
    await asyncio.sleep(0.5)
    await held.release()

    await bench.wait_closed(PORT, held.lease)
    assert await read_controls(bench, below) == before
    assert reactions(bench) == []


@simulated()
async def test_a_bus_reset_is_refused_below_a_cxl_port_that_would_ignore_it(start_stack: StartStack) -> None:
    bench = await start_stack(port(1, cxl=True) + card(1) + port(2, cxl=True) + card(2, flr=True))
    for arguments in ((CARD,), (CARD, "--dry-run"), ("0000:02:00.0", "--method", "bus")):
        code, _, err = await Cli(bench).run("reset", *arguments, "--yes")
        assert (code, "CXL" in err) == (ExitCode.POLICY, True), err
    assert (await Cli(bench).json("reset", "0000:02:00.0", "--dry-run"))["method"] == "flr"


@simulated()
async def test_dry_run_reports_the_conflicting_lease_and_changes_nothing(start_stack: StartStack) -> None:
    bench = await start_stack(PLAIN)
    before = await read_controls(bench, PORT)
    assert kinds((await Cli(bench).json("hold", CARD, "--dry-run"))["masked"]) == ["surprise-down", "dpc"]
    assert await read_controls(bench, PORT) == before
    assert [event for event in bench.events(EventType.LEASE_OPENED) if event.cause == "hold"] == []

    held = await HeldPort.take(bench, PORT)
    for command in ("hold", "reset"):
        code, _, err = await Cli(bench).run(command, CARD, "--dry-run")
        assert (code, held.lease in err) == (ExitCode.HELD, True)


@pytest.mark.parametrize("command", ["hold", "hold --dry-run", "reset --yes", "reset --dry-run"])
@simulated()
async def test_an_override_that_matches_nothing_is_an_error(start_stack: StartStack, command: str) -> None:
    bench = await start_stack(SERVERS["ASRock Rack ALTRAD8UD"].topology)
    options = ("--override", "hotplug", "--override", "/mnt/dta")
    options += ("--method", "bus") if "reset" in command else ("--", "true")
    code, _, err = await Cli(bench).run(*command.split(), CARD, *options)
    assert (code, "--override /mnt/dta matches no use" in err, "--override hotplug" in err) == (2, True, False), err
    assert not bench.events(EventType.LEASE_MASKED)

"""A hub with one complete host, `a`, and further hosts that are only a NATS server."""

import asyncio
import json
import os
import signal
from datetime import timedelta

import nats.errors
import pytest
import pytest_asyncio

from holdfast.services.console.commands.hub import server as admin
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.keys import hub_store
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.runtime import wall_clock

from .rig import CARD, PORT, BareHost, Cable, Fleet, eventually, heard, run, stored_sequences

OUTAGE_S = float(os.environ.get("HUB_OUTAGE_S", "0"))  # `make campaign` sets 600
pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(600 + OUTAGE_S)]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fleet(tmp_path_factory):
    async with Fleet(tmp_path_factory.mktemp("fleet")) as started, Cable(started.servers[0].port) as cable:
        started.cable = cable
        await started.join(cable.reroute(await started.add("a")), "a")
        await started.start_host("a")
        yield started


async def test_commands_reach_a_host_through_the_hub_under_the_operators_name(fleet):
    hub = fleet.servers[0].directory
    await run("keys", "add", hub, "alice", "--may", "operate", "--hosts", "a.example.com")
    alice = "operator-alice@a"
    await fleet.on_hub("hold", CARD, "--host", "a.example.com", "--drivers", "unbind", "--", "true", key=alice)
    await fleet.on_hub("log-level", "dpc", "info", "--host", "a")
    await fleet.on_hub("doctor", "--host", "a", key="viewer")
    _, err = await fleet.on_hub("reset", CARD, "--yes", "--host", "a", key="viewer", code=ExitCode.DENIED)
    assert "your key does not permit this on host 'a'" in err
    started = [event for event in await fleet.events("a", on_hub=False) if event.what is EventType.RECOVERY_STARTED]
    assert started[-1].data["holder"].startswith("alice ")
    await run("keys", "revoke", hub, "alice")
    await fleet.assert_hub_has_every_event_once("a")


async def test_a_leaked_shared_key_is_replaced_at_once(fleet):
    hub = fleet.servers[0].directory
    (hub / "leaked.nk").write_bytes((hub / "operator.nk").read_bytes())
    await fleet.on_hub("status", "--host", "a", key="leaked")
    await run("keys", "revoke", hub, "operator.nk")
    await fleet.on_hub("status", "--host", "a", key="leaked", code=ExitCode.DENIED)
    await fleet.on_hub("status", "--host", "a")


async def test_a_lost_card_is_brought_back_through_the_hub(fleet):
    async def count(event_type):
        return sum(event.what is event_type for event in await fleet.events("a", on_hub=False))

    async def is_removed():
        return await count(EventType.DEVICE_REMOVED) > removals

    removals = await count(EventType.DEVICE_REMOVED)
    await run("inject", "hang", CARD, "--reason", "link_down", **fleet.environment("a"))
    await eventually(is_removed, "the removal of the card")
    command = ("reset", CARD, "--escalate", "--yes", "--json", "--host", "a")
    await fleet.on_hub(*command, key="viewer", code=ExitCode.DENIED)
    out, _ = await fleet.on_hub(*command)
    assert [(step["step"], step["result"]) for step in json.loads(out)["steps"]] == [("bus_reset", "cured")]
    await fleet.on_hub("doctor", "--host", "a", key="viewer")


@pytest.mark.parametrize("command", ["status", "doctor", "history", "lease list"])
async def test_a_missing_host_option_names_the_hosts(fleet, command):
    _, err = await fleet.on_hub(*command.split(), code=None)
    assert "there is no host 'lab'; use --host with a" in err


async def test_adding_and_joining_can_be_repeated(fleet):
    first = (fleet.directory / "a.json").read_text()
    credential = fleet.cable.reroute(await fleet.add("a"))
    assert credential.read_text() == first
    out, _ = await fleet.join(credential, "a")
    assert json.loads(out) == {"host": "a", "changed": False}


@pytest.mark.parametrize("outage", ["frozen", "partitioned", "killed"])
async def test_a_host_works_without_the_hub_which_later_gets_every_event_once(fleet, outage):
    server = fleet.servers[0]
    async with fleet.connect("a", on_hub=False) as host:
        async with host.hold(CARD, drivers="unbind") as hold:
            {
                "frozen": lambda: server.process.send_signal(signal.SIGSTOP),
                "partitioned": fleet.cable.connected.clear,
                "killed": server.kill,
            }[outage]()
        assert hold.outcomes == {CARD: "rebound"}
        deadline = asyncio.get_running_loop().time() + OUTAGE_S
        while True:
            await recover_and_reset(host)
            if asyncio.get_running_loop().time() >= deadline:
                break
            await asyncio.sleep(20)  # fewer recoveries than a storm
    fleet.cable.connected.set()
    if outage == "killed":
        await server.start()
    server.process.send_signal(signal.SIGCONT)
    await fleet.assert_hub_has_every_event_once("a")


async def recover_and_reset(host):
    async def list_recoveries():
        return [
            event async for event in host.events() if event.what is EventType.RECOVERY_CLOSED and event.cause == "dpc"
        ]

    before = len(await list_recoveries())
    await host.inject("dpc", PORT)

    async def find_new():
        return (await list_recoveries())[before:]

    assert (await eventually(find_new, "the recovery"))[0].data["verdicts"][CARD] == "kept"
    assert (await host.reset(CARD, wait_s=30)).exit_code is ExitCode.OK


async def delete_inbox(directory, host):
    hub, ca = hub_store.read_hub(directory), (directory / "ca.pem").read_text()
    async with admin._connect_member(hub, ca, f"INBOX_{host}") as client:
        await client.request(f"$JS.API.STREAM.DELETE.INBOX_{host}")


async def test_the_credential_of_one_host_cannot_read_forge_or_command_another(fleet, tmp_path):
    async with BareHost(tmp_path / "b", await fleet.add("b")) as b:
        received = []

        async def record(message):
            received.append(message)

        await b.client.subscribe(">", cb=record)
        await b.create_stream()
        await heard(fleet, b)
        async with fleet.connect("a") as viewer:
            live = []
            await viewer.bus.watch_events(subjects.event("*", "*", EventType.LINK_UP), live.append)
            await viewer.reset(CARD)
            await viewer.status()
            await fleet.assert_hub_has_every_event_once("a")
            assert not [item.subject for item in received if ".a." in item.subject or b"0000:01:00.0" in item.data]

            for subject in (
                subjects.inject("a"),
                subjects.slot("a", PORT.replace(":", "-").replace(".", "-"), "power_off"),
                subjects.relayed("a", "$SRV.PING.fabric"),
                f"{subjects.jetstream_api('a')}.STREAM.INFO.KV_PCIE",
                "$JS._hub.API.DIRECT.GET.PCIE_FACTS",
            ):
                with pytest.raises((nats.errors.NoRespondersError, nats.errors.TimeoutError)):
                    await b.client.request(subject, b"{}", timeout=0.5)

            live.clear()
            await b.publish_summary("a")
            await b.store_event(1001, subject_host="a", claimed_host="a")
            await b.store_event(1002, claimed_host="a")
            await b.store_event(1003)
            assert await stored_sequences(fleet, "b", 3) == [1001, 1002, 1003]  # as its own, whichever host they name
            assert {event.host for event in await fleet.events("b", on_hub=True)} == {"b"}
            assert [event.seq for event in live if event.seq > 1000] == [1003]
        await fleet.assert_hub_has_every_event_once("a")
        assert (await fleet.hosts())["a"]["mode"] is None  # a has no monitor

        # JetStream answers a source's flow control on whichever subject the host names.
        creations = (json.loads(item.data) for item in received if ".CONSUMER.CREATE." in item.subject)
        deliver = [request["config"]["deliver_subject"] for request in creations][-1]
        header = b"NATS/1.0 100 FlowControl Request\r\n\r\n"
        power_off = subjects.slot("a", PORT.replace(":", "-").replace(".", "-"), "power_off")

        async def have_the_hub_publish(subject):
            command = f"HPUB {deliver} {subject} {len(header)} {len(header)}\r\n".encode()
            await b.client._send_command(command + header + b"\r\n")

        for subject in ("$JS.API.STREAM.DELETE.PCIE_HOSTS", subjects.summary("a"), power_off):
            await have_the_hub_publish(subject)
        await b.store_event(1004)
        assert await stored_sequences(fleet, "b", 4) == [1001, 1002, 1003, 1004]
        assert {name: row["mode"] for name, row in (await fleet.hosts()).items()} == {"a": None, "b": "protect"}
        async with fleet.connect("a") as viewer:
            assert (await viewer.status()).ports[0].state == "on"

        # Before nats-server 2.15.3 it can delete its own inbox, which takes nothing from the history.
        for stream in ("PCIE_FACTS", "HISTORY_a", "HISTORY_b", "INBOX_a", "INBOX_b"):
            await have_the_hub_publish(f"$JS.API.STREAM.DELETE.{stream}")
        await delete_inbox(fleet.servers[0].directory, "b")
        row = await heard(fleet, b)
        assert (row["health"], "run `holdfast hub init`" in row["problems"][0]["reason"]) == ("degraded", True)
        assert len(list(fleet.servers[0].store.glob("jetstream/*/streams/HISTORY_[ab]"))) == 2
        async with fleet.connect("a") as viewer:
            await viewer.reset(CARD)
        await fleet.assert_hub_has_every_event_once("a")
        await b.store_event(1005)
        await run("hub", "init", "--directory", fleet.servers[0].directory)
        assert (await stored_sequences(fleet, "b", 5))[:4] == [1001, 1002, 1003, 1004]


async def test_a_revoked_host_is_cut_off_at_once_and_keeps_its_history(fleet, tmp_path):
    credential = await fleet.add("c")
    async with BareHost(tmp_path / "c", credential) as c:
        await c.create_stream()
        await c.store_event(1)
        await stored_sequences(fleet, "c", 1)
        connections = fleet.servers[0].log.read_text().count("Leafnode connection closed")
        await run("hub", "revoke", "c", "--directory", fleet.servers[0].directory)
        closed = [
            line for line in fleet.servers[0].log.read_text().splitlines() if "Leafnode connection closed" in line
        ]
        assert ["holdfast-c" in line for line in closed[connections:] if "Remote" in line] == [True]
        await c.store_event(2)
    assert "c" not in await fleet.hosts()
    out, _ = await fleet.on_hub("history", "--host", "c", "--json")
    assert [json.loads(line)["seq"] for line in out.splitlines()] == [1]
    _, err = await fleet.join(credential, "c", code=ExitCode.DENIED)
    assert "revoked or replaced" in err


async def test_a_reinstalled_host_continues_its_history_and_locks_out_its_predecessor(fleet, tmp_path):
    old = await fleet.add("d.east.example.com")
    async with BareHost(tmp_path / "old", old) as first:
        await first.create_stream()
        for sequence in (1, 2, 3):
            await first.store_event(sequence)
        await stored_sequences(fleet, "d", 3)
        await heard(fleet, first, installation="the old one")
    _, err = await run(
        "hub", "add", "d.west.example.com", "--directory", fleet.servers[0].directory, code=ExitCode.POLICY
    )
    assert "belongs to d.east.example.com" in err
    _, err = await fleet.join(old, "d", code=ExitCode.POLICY)
    assert "another machine has joined as d" in err

    new = await fleet.add("d", "--replace")
    await fleet.join(new, "d")
    await fleet.join(old, "d", code=ExitCode.DENIED)
    async with BareHost(tmp_path / "new", new) as second:
        await second.create_stream()
        for sequence in (11, 12):
            await second.store_event(sequence)
        assert await stored_sequences(fleet, "d", 5) == [1, 2, 3, 11, 12]


async def test_hosts_lists_the_worst_first_and_reports_a_wrong_clock(fleet, tmp_path):
    async with BareHost(tmp_path / "e", await fleet.add("e")) as e:
        row = await heard(fleet, e, at=wall_clock() - timedelta(hours=3), open_leases=2)
    assert (row["health"], row["open_leases"], row["silent_s"] < 90) == ("degraded", 2, True)
    assert "180 min behind" in row["problems"][0]["reason"]
    states = [row["health"] for row in (await fleet.hosts()).values()]
    assert states == sorted(states, key=("failed", "unknown", "degraded", "healthy").index)
    await fleet.on_hub("hosts", code=ExitCode.FAILED)


async def test_history_across_hosts_names_each_host(fleet):
    out, _ = await fleet.on_hub("history", "--all-hosts", "--since", "1h", "--verbose")
    assert {line.split()[2] for line in out.splitlines() if line[:4].isdigit()} >= {"a", "b", "d"}


async def test_a_search_by_time_does_not_read_the_older_history(fleet):
    async with fleet.connect("a") as session:
        assert [
            item async for item in session.bus.read_events_newest_first(stored_after=wall_clock() - timedelta(days=1))
        ]
        later = wall_clock() + timedelta(days=1)
        assert not [item async for item in session.bus.read_events_newest_first(stored_after=later)]

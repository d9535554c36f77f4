"""On a hub no host displaces another's events, a limited key reads only its hosts, and commands name their sender."""

import asyncio
import json

import msgspec
import pytest

import holdfast
from holdfast.services.console.commands.hub import server as admin
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.client._client import build_injection
from holdfast.shared.keys import hub as layout
from holdfast.shared.keys import hub_store
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.runtime import NoResponders, NotPermitted

from .rig import CARD, PORT, BareHost, Fleet, eventually, heard, run, stored_sequences

pytestmark = pytest.mark.timeout(900)
ALL_HOSTS = (subjects.event("*", "*", EventType.LINK_UP),)


async def limit_history(fleet, monkeypatch, kilobytes):
    directory = fleet.servers[0].directory
    monkeypatch.setattr(layout, "BYTES_PER_GB", 1024)
    small = msgspec.structs.replace(hub_store.read_hub(directory), history_gb=kilobytes)
    await admin.apply_configuration(small, (directory / "ca.pem").read_text(), {}, requested=["history_gb"])


async def read_both_ways(fleet, key="operator"):
    """Return the host and number of all events that a key reads. Each position gives the rest, in both directions."""
    async with fleet.connect("a", key=key) as session:
        bus = session.bus
        forwards = [(event.host, event.seq) async for event in bus.read_events(ALL_HOSTS)]
        backwards = [(number, (event.host, event.seq)) async for number, event in bus.read_events_newest_first()][::-1]
        assert [event for _, event in backwards] == forwards
        for index in {0, 1, len(forwards) // 2, len(forwards) - 1}:
            number = backwards[index][0]
            later = [(event.host, event.seq) async for event in bus.read_events(since_sequence=number)]
            earlier = [(e.host, e.seq) async for _, e in bus.read_events_newest_first(before_sequence=number)]
            assert (earlier[::-1], later) == (forwards[:index], forwards[index:])
        assert await bus.read_last_event_sequence() == backwards[-1][0]
    return forwards


async def wait_for_event(fleet, host, sequence, key="operator"):
    async def probe():
        async with fleet.connect(host, key=key) as session:
            return sequence in [event.seq async for event in session.events()]

    await eventually(probe, f"event {sequence} of {host}")


async def test_a_flood_displaces_only_the_oldest_events_of_its_own_host(tmp_path, monkeypatch):
    async with Fleet(tmp_path) as fleet:
        server, credentials = fleet.servers[0], {name: await fleet.add(name) for name in "ab"}
        await run("keys", "add", server.directory, "ann", "--hosts", "a,b")
        await limit_history(fleet, monkeypatch, 400)
        async with BareHost(tmp_path / "a", credentials["a"]) as a, BareHost(tmp_path / "b", credentials["b"]) as b:
            await asyncio.gather(a.create_stream(), b.create_stream())
            for host, sequences in ((a, range(3)), (b, range(5000)), (a, (3,))):
                for sequence in sequences:
                    await host.store_event(sequence)
                await wait_for_event(fleet, host.credential.host, sequences[-1], "viewer-ann@a,b")

            async def check(last_of_a):
                for key in ("operator", "viewer-ann@a,b"):
                    events = await read_both_ways(fleet, key)
                    of_a, of_b = ([number for host, number in events if host == name] for name in "ab")
                    assert of_a == list(range(last_of_a + 1))
                    assert (of_b, 256 < len(of_b) < 2500) == (list(range(5000 - len(of_b), 5000)), True)

            await check(3)
            rows = {host: (row := await heard(fleet, item))["share_full"] for host, item in {"a": a, "b": b}.items()}
            assert (rows, row["health"]) == ({"a": False, "b": True}, "healthy")
            assert "share of the history is full for b," in (await fleet.on_hub("hosts"))[1]


async def test_no_event_is_stored_twice_after_the_shared_stream_has_dropped_all_of_a_host(tmp_path, monkeypatch):
    async with Fleet(tmp_path) as fleet:
        server, credentials = fleet.servers[0], {name: await fleet.add(name) for name in "ab"}
        await limit_history(fleet, monkeypatch, 100)
        async with BareHost(tmp_path / "a", credentials["a"]) as a, BareHost(tmp_path / "b", credentials["b"]) as b:
            await asyncio.gather(a.create_stream(), b.create_stream())
            for host, count in ((a, 3), (b, 2000)):
                for sequence in range(count):
                    await host.store_event(sequence)
                await wait_for_event(fleet, host.credential.host, count - 1)
            await fleet.add("c")  # which updates the sources
            server.kill()
            await server.start()
            await a.store_event(3)
            await wait_for_event(fleet, "a", 3)
            assert await stored_sequences(fleet, "a", 4) == [0, 1, 2, 3]


async def test_a_limited_key_reads_only_its_hosts(tmp_path):
    async with Fleet(tmp_path) as fleet:
        credentials, key = {name: await fleet.add(name) for name in "ab"}, "viewer-ann@a"
        await run("keys", "add", fleet.servers[0].directory, "ann", "--hosts", "a")
        async with (
            BareHost(tmp_path / "a", credentials["a"]) as a,
            BareHost(tmp_path / "b", credentials["b"]) as b,
            fleet.connect("a", key=key) as session,
        ):
            live = []
            await session.bus.watch_events(ALL_HOSTS[0], live.append)
            followed = session.bus.read_events(follow=True)
            await asyncio.gather(a.create_stream(), b.create_stream())
            for host in (b, a):
                await heard(fleet, host)
            for sequence, host in enumerate((b, a, b, a)):
                await host.store_event(sequence)
                await wait_for_event(fleet, host.credential.host, sequence)
                if host is a:
                    assert (await anext(followed)).seq == sequence
            await followed.aclose()
            assert await read_both_ways(fleet, key) == [("a", 1), ("a", 3)] == [(item.host, item.seq) for item in live]
            for subject in (
                *(f"$JS.API.DIRECT.GET.{stream}" for stream in ("PCIE_FACTS", "PCIE_HOSTS", "HISTORY_b")),
                "$JS.API.STREAM.INFO.PCIE_HOSTS",
                "holdfast.hub.history.PCIE_FACTS",
                *(make("b") for make in (subjects.hub_history, subjects.hub_inbox, subjects.hub_summary)),
            ):
                with pytest.raises((NotPermitted, NoResponders)):
                    await session.bus.query_server(subject, 30, b'{"seq": 1}')
            info = await session.bus.query_server("$JS.API.STREAM.INFO.PCIE_FACTS", 30, b'{"subjects_filter": ">"}')
            assert [subject.split(".")[1] for subject in json.loads(info)["state"]["subjects"]] == ["a"]

            out, _ = await fleet.on_hub("hosts", "--json", key=key, code=None)
            assert [(row["host"], row["mode"]) for row in map(json.loads, out.splitlines())] == [("a", "protect")]
            out, _ = await fleet.on_hub("history", "--all-hosts", "--json", key=key)
            assert {json.loads(line)["host"] for line in out.splitlines()} == {"a"}
            _, err = await fleet.on_hub("history", "--host", "b", key=key, code=ExitCode.DENIED)
            assert "your key does not permit this on host 'b'" in err


async def test_a_command_keeps_its_senders_name_whatever_account_the_header_has(tmp_path):
    """Since nats-server 2.15.3, that header has the account SERVICES. Here the hub's own server writes that."""
    async with Fleet(tmp_path) as fleet:
        (server,), key = fleet.servers, "operator-alice"
        await fleet.join(await fleet.add("a"), "a")
        await run("keys", "add", server.directory, "alice", "--may", "operate")
        server.kill()
        config = server.directory / "server/nats.conf"
        before, account, after = config.read_text().partition('"alice": {')
        assert account
        config.write_text(f'{before}"SERVICES": {{{after}')
        await server.start()
        await fleet.start_host("a")

        await fleet.on_hub("hold", CARD, "--host", "a", "--drivers", "unbind", "--", "true", key=key)
        await fleet.on_hub("reset", CARD, "--host", "a", "--yes", key=key)
        async with fleet.connect("a", key=key) as session:  # as any other NATS client would send it
            request = json.dumps({"function": CARD}).encode()
            assert b'"lease"' in await session.bus.query_server(subjects.coordinator("a", "reset"), 30, request)
            with pytest.raises(NotPermitted):
                await session.bus.query_server(subjects.with_sender("bob", "pcie.a.reset"), 30, request)

        async def list_holders():
            events = await fleet.events("a", on_hub=False)
            started = [event.data["holder"] for event in events if event.what is EventType.RECOVERY_STARTED]
            return len(started) >= 3 and started

        assert [holder.split()[0] for holder in await eventually(list_holders, "three leases")] == ["alice"] * 3
        await fleet.stacks["a"].stop()

        async def is_unanswered():  # at once, and not after a timeout
            async with fleet.connect("a", key=key) as session:
                with pytest.raises(holdfast.Failure) as raised:
                    await session.send_injection(build_injection({"what": "dpc", "target": PORT}, "test"))
            return not raised.value.is_listening

        await eventually(is_unanswered, "no responders")

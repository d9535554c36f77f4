"""A clone, a rename, a restore, a full disk and a late join."""

import json
import re
import shutil

import pytest

from holdfast.services.console.commands.hub import server as admin
from holdfast.services.monitor.merge import make_hub_connected
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.client import read_hub_link
from holdfast.shared.keys import hub as layout
from holdfast.shared.keys import hub_registry, hub_store, store
from tests.integration.disk import disk  # noqa: F401 - a fixture

from .rig import CARD, BareHost, Fleet, eventually, follow_manual, run, stored_sequences

pytestmark = pytest.mark.timeout(900)


async def read_doctor_line(fleet, host):
    async def probe():  # on a busy machine, the probes of `doctor` time out
        out, _ = await run("doctor", "--json", code=None, **fleet.environment(host))
        return [(row["grade"], row["says"]) for row in map(json.loads, out.splitlines()) if row["name"] == "hub"]

    return (await eventually(probe, "the line of the hub"))[0]


async def wait_for_metric(fleet, host, value):
    async with fleet.connect(host, on_hub=False, key="monitor") as session:

        async def has_value():
            (family,) = make_hub_connected(host, await read_hub_link(session)).values()
            return family.samples == [f'holdfast_hub_connected{{host="{host}"}} {value}']

        await eventually(has_value, f"the metric with {value}")


async def test_a_key_directory_that_was_moved_keeps_its_link(tmp_path):
    async with Fleet(tmp_path) as fleet:
        await fleet.join(await fleet.add("a"), "a")
        moved = fleet.keys("a").rename(tmp_path / "moved")
        await run("keys", "init", moved, "--if-missing")
        assert store.read_keys(moved).active_link is not None
        assert store.read_keys(shutil.copytree(moved, tmp_path / "copy")).active_link is None


async def test_a_clone_is_refused_and_named_until_it_replaces_its_original(tmp_path):
    async with Fleet(tmp_path) as fleet:
        (server,) = fleet.servers
        await fleet.join(credential := await fleet.add("a"), "a")
        clone = shutil.copytree(fleet.keys("a"), fleet.keys("clone"))
        _, err = await run("keys", "init", clone, "--if-missing")
        assert "copied from another machine, a," in err
        async with BareHost(tmp_path / "original", credential) as original:
            await original.create_stream()
            await fleet.start_host("a", "clone", is_linked=False)
            grade, details = await read_doctor_line(fleet, "a")
            assert (grade, "hub add a --replace" in details) == ("warning", True)
            await fleet.on_hub("reset", CARD, "--yes", "--host", "a", code=ExitCode.UNREACHABLE)
            await original.store_event(1)
            assert await stored_sequences(fleet, "a", 1) == [1]
            assert len(set(re.findall(r"lid:\d+", server.log.read_text()))) == 1
        await fleet.stacks.pop("a").stop()

        await fleet.join(credential, "a", "clone", code=ExitCode.POLICY)
        await run("leave", "--keys", clone)
        assert "another machine has joined" in (await fleet.join(credential, "a", "clone", code=ExitCode.POLICY))[1]

        await fleet.join(await fleet.add("a", "--replace"), "a", "clone")  # as with a new mainboard
        await fleet.start_host("a", "clone")
        assert await read_doctor_line(fleet, "a") == ("ok", "connected")
        await wait_for_metric(fleet, "a", "1.0")
        server.kill()
        await wait_for_metric(fleet, "a", "0.0")


async def test_a_renamed_host_names_its_link_and_its_earlier_events_stay_readable(tmp_path):
    async with Fleet(tmp_path) as fleet:
        await fleet.join(await fleet.add("old"), "old", "machine")
        await run("keys", "init", fleet.keys("machine"), "--hosts", "new", "--if-missing")
        await fleet.start_host("new", "machine", is_linked=False)
        grade, details = await read_doctor_line(fleet, "new")
        assert (grade, "new has joined its hub as old" in details) == ("warning", True)
        async with BareHost(tmp_path / "bare", await fleet.add("new")) as host:
            await host.create_stream()
            await host.store_event(1, subject_host="old", claimed_host="old")
            await host.store_event(2)
            assert await stored_sequences(fleet, "new", 2) == [1, 2]


async def test_a_backup_that_is_older_than_the_store_undoes_nothing(tmp_path):
    async with Fleet(tmp_path) as fleet:
        (server,) = fleet.servers
        hub, backup = server.directory, tmp_path / "backup.tar"
        gone = await fleet.add("gone")
        await run("keys", "add", hub, "alice")
        shutil.copy(hub / "viewer-alice.nk", hub.parent / "alice.nk")
        follow_manual("back up", hub, backup)
        await run("hub", "revoke", "gone", "--directory", hub)
        await run("keys", "revoke", hub, "alice")
        await run("keys", "add", hub, "bob")
        late, before = await fleet.add("late"), hub_store.read_hub(hub)

        server.kill()
        shutil.rmtree(hub)
        follow_manual("restore", hub, backup)
        await server.start()
        _, err = await run("hub", "init", "--directory", hub)
        for text in (
            "older than",
            "gone stays revoked",
            "late keeps",
            "viewer-alice stays revoked",
            "viewer-bob has no",
        ):
            assert text in err
        assert hub_store.read_hub(hub) == before
        await fleet.join(gone, "gone", code=ExitCode.DENIED)
        await fleet.on_hub("hosts", key="../alice", code=ExitCode.DENIED)
        await fleet.join(late, "late")

        follow_manual("restore", hub, backup)  # and `hub init` is forgotten
        await fleet.add("next")
        assert hub_store.read_hub(hub).active_hosts == ("late", "next")

        server.kill()
        shutil.rmtree(server.store)
        await server.start()
        assert "repeat each `hub add`" in (await run("hub", "init", "--directory", hub))[1]


async def test_a_new_hub_does_not_inherit_the_hosts_in_an_old_store(tmp_path):
    async with Fleet(tmp_path) as fleet:
        (server,) = fleet.servers
        await fleet.add("a")
        address = hub_store.read_hub(server.directory).servers[0].address()
        server.kill()
        shutil.rmtree(server.directory)
        await run("hub", "init", address, "--directory", server.directory)
        await server.start()
        await run("hub", "init", "--directory", server.directory)
        assert hub_store.read_hub(server.directory).hosts == {}


def test_a_restored_key_that_the_store_does_not_list_is_named():
    hub = layout.Hub(secret="s", servers=(), history_gb=1, history_days=1)  # noqa: S106
    (line,) = hub_registry.describe_missed_changes(hub, {"viewer-alice": "UA"}, hub_registry.Registry())
    assert "viewer-alice works" in line


async def test_a_hub_resumes_by_itself_after_its_disk_was_full(tmp_path, disk):  # noqa: F811
    fleet = Fleet(tmp_path)
    (server,) = fleet.servers
    server.store, server.is_supervised = disk.path / "store", True
    async with fleet, BareHost(tmp_path / "a", await fleet.add("a")) as host:
        await host.create_stream()
        await host.store_event(1)
        await stored_sequences(fleet, "a", 1)
        disk.fill()

        async def is_reported():
            return "the hub's disk is full" in (await fleet.on_hub("hosts", code=None))[1]

        await eventually(is_reported, "the full disk")
        assert "disk is full" in (await run("hub", "init", "--directory", server.directory, code=ExitCode.FAILED))[1]
        disk.fill()  # the reserve too
        for sequence in range(2, 101):
            await host.store_event(sequence)
        disk.free()

        async def has_restarted():
            return server.log.read_text().count("Server is ready") >= 3

        await eventually(has_restarted, "the restart")
        assert await stored_sequences(fleet, "a", 100) == list(range(1, 101))


async def test_a_hub_whose_oldest_event_has_expired_fetches_the_whole_history_of_a_new_host(tmp_path):
    async with Fleet(tmp_path) as fleet:
        directory, first, late = fleet.servers[0].directory, await fleet.add("a"), await fleet.add("b")
        b = BareHost(tmp_path / "b", late)
        linked = (config := tmp_path / "b/nats.conf").read_text()
        config.write_text(re.sub(r"(?ms)^leafnodes: .*?^}\n", "", linked))
        async with b:
            await b.create_stream()
            for sequence in range(1, 6):
                await b.store_event(sequence)
        async with BareHost(tmp_path / "a", first) as a:
            await a.create_stream()
            for sequence in (1, 2, 3):
                await a.store_event(sequence)
            await stored_sequences(fleet, "a", 3)
        hub = hub_store.read_hub(directory)
        stream = layout.build_stream_configs(hub)[layout.EVENTS_ACCOUNT]
        async with admin._connect_member(hub, (directory / "ca.pem").read_text(), layout.EVENTS_ACCOUNT) as client:
            for limits in ({"max_msgs": 1}, {}):
                await admin._configure_stream(client, stream | limits)
        config.write_text(linked)
        async with b:
            assert await stored_sequences(fleet, "b", 5) == [1, 2, 3, 4, 5]

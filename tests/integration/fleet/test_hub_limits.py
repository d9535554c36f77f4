"""Only an option lowers a limit of the hub's history, and the command then says what is lost."""

import datetime as dt
import shutil

import msgspec
import pytest

from holdfast.services.console.commands.hub import server as admin
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.keys import hub as layout
from holdfast.shared.keys import hub_limits, hub_store
from tests.releases.stored_files import read_files

from .rig import BareHost, Cable, Fleet, follow_manual, free_ports, run, stored_sequences

pytestmark = pytest.mark.timeout(900)
RAISED = ("--history-days", 730, "--history-gb", 20)


async def read_limits(server):
    """Return the days and the GB of the store, which must be those of the directory too."""
    hub, ca = hub_store.read_hub(server.directory), (server.directory / "ca.pem").read_text()
    async with admin._connect_member(hub, ca, layout.EVENTS_ACCOUNT) as client:
        config = (await admin._call(client, "$JS.API.STREAM.INFO.PCIE_FACTS"))["config"]
    limits = config["max_age"] / 86_400e9, config["max_bytes"] / 2**30
    assert limits == (hub.history_days, hub.history_gb)
    return limits


async def test_no_command_after_a_restore_lowers_a_limit(tmp_path):
    async with Fleet(tmp_path) as fleet:
        (server,) = fleet.servers
        hub, backup = server.directory, tmp_path / "backup.tar"
        await fleet.add("a")
        follow_manual("back up", hub, backup)
        await run("hub", "init", *RAISED, "--directory", hub)
        for command in (
            ("hub", "init", "--directory", hub),
            ("hub", "add", "b", "--directory", hub),
            ("hub", "revoke", "a", "--directory", hub),
            ("keys", "add", hub, "alice"),
            ("keys", "revoke", hub, "alice"),
        ):
            follow_manual("restore", hub, backup)
            _, err = await run(*command)
            assert await read_limits(server) == (730, 20), command
            assert "`holdfast hub init --history-days 90`" in err
            assert "`holdfast hub init --history-gb 16`" in err
        assert "--history" not in (await run("hub", "init", "--directory", hub))[1]

        follow_manual("restore", hub, backup)
        _, err = await run("hub", "init", "--history-gb", 2, "--directory", hub)
        assert "from 20 to 2 GB: the stored events still fit" in err
        assert await read_limits(server) == (730, 2)

        follow_manual("restore", hub, backup)  # which now has the larger size
        _, err = await run("hub", "init", "--directory", hub)
        assert "`holdfast hub init --history-gb 2`" in err
        assert await read_limits(server) == (730, 16)


async def test_a_new_hub_keeps_the_limits_of_an_old_store(tmp_path):
    async with Fleet(tmp_path) as fleet:
        (server,) = fleet.servers
        await run("hub", "init", *RAISED, "--directory", server.directory)
        server.kill()
        shutil.rmtree(server.directory)
        await run("hub", "init", f"127.0.0.1:{server.port}", "--directory", server.directory)
        await server.start()
        await fleet.add("a")
        assert await read_limits(server) == (730, 20)


async def test_a_stopped_hub_names_the_command_that_lowers_its_limit(tmp_path):
    async with Fleet(tmp_path) as fleet:
        (server,) = fleet.servers
        lower = ("hub", "init", "--history-days", 7, "--directory", server.directory)
        await fleet.add("a")
        server.kill()
        assert "repeat `holdfast hub init --history-days 7`" in (await run(*lower))[1]
        await server.start()
        assert "from 90 to 7 days: no stored event is that old" in (await run(*lower))[1]
        assert await read_limits(server) == (7, 16)


async def test_a_member_of_a_cluster_does_not_undo_the_limit_that_another_has_raised(tmp_path):
    async with Fleet(tmp_path, size=3) as fleet:
        first, second, _ = fleet.servers
        await fleet.add("a")
        await run("hub", "init", *RAISED, "--member", 1, "--directory", first.directory)
        await run("hub", "add", "b", "--directory", second.directory)
        assert await read_limits(second) == (730, 20)


async def test_a_size_that_no_server_accepts_is_not_saved(tmp_path):
    arguments = ("hub", "init", "127.0.0.1", "--history-gb", 10**11, "--directory", tmp_path / "hub")
    assert "--history-gb" in (await run(*arguments, code=ExitCode.USAGE))[1]
    assert not (tmp_path / "hub").exists()


def test_a_lowered_limit_names_the_events_that_it_deletes():
    hub = layout.Hub(secret="s", servers=(), history_gb=1, history_days=30)  # noqa: S106
    reply = {
        "config": {"max_age": 0, "max_bytes": 16 << 30},
        "state": {"messages": 9, "bytes": 3 << 30, "first_ts": dt.datetime(2025, 1, 2, tzinfo=dt.UTC)},
        "ts": dt.datetime(2026, 7, 31, 12, tzinfo=dt.UTC),
    }
    stored = msgspec.convert(reply, hub_limits.StoredHistory)
    age, size = hub_limits.describe_choice(hub, stored, ("history_days", "history_gb"))
    assert "from 2025-01-02 00:00 to 2026-07-01 12:00 UTC" in age
    assert "the oldest 2,048 MB" in size
    assert hub_limits.choose_limits(hub, stored, ()).history_days == hub_limits.MAX_HISTORY_DAYS


async def test_a_cluster_does_not_start_on_the_history_of_a_single_server(tmp_path):
    async with Fleet(tmp_path) as fleet, BareHost(tmp_path / "a", await fleet.add("a")) as host:
        await host.create_stream()
        await host.store_event(1)
        await stored_sequences(fleet, "a", 1)
    server = fleet.servers[0]
    before, server.is_supervised = read_files(server.store), True
    shutil.rmtree(server.directory)
    names = ",".join(f"127.0.0.1:{port}" for port in (server.port, free_ports(), free_ports()))
    await run("hub", "init", names, "--member", 1, "--directory", server.directory)
    try:
        with pytest.raises(AssertionError, match="has the history of a single server"):
            await server.start()
        assert read_files(server.store) == before
        (server.store / "jetstream").rename(tmp_path / "earlier")
        await server.start()
    finally:
        server.kill()


async def test_a_backlog_that_needs_flow_control_arrives_whole(tmp_path):
    async with Fleet(tmp_path) as fleet, Cable(fleet.servers[0].port) as cable:
        credential = cable.reroute(await fleet.add("a"))
        await run("keys", "add", fleet.servers[0].directory, "ann", "--hosts", "a")
        cable.connected.clear()
        async with BareHost(tmp_path / "a", credential) as host:
            await host.create_stream()
            for sequence in range(30_000):
                await host.store_event(sequence)
            cable.connected.set()
            for key in ("operator", "viewer-ann@a"):
                assert await stored_sequences(fleet, "a", 30_000, key) == list(range(30_000))

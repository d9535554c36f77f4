"""Bad input to `hub` and `join`: a clear message, and nothing is changed."""

import datetime as dt

import msgspec
import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.keys import hub_store, identity, store
from holdfast.shared.keys.hub import Hub, JoinedHost
from holdfast.shared.keys.link import HubLink, HubServer
from holdfast.shared.runtime import wall_clock

from .rig import Cable, Fleet, free_ports, run


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("init",), "give the name"),
        (("init", "a,b"), "three or five"),
        (("init", "hub:99999"), "is not a server"),
        (("init", "x1,x2,x3"), "--member"),
        (("add", "node1"), "has no hub"),
        (("add", "10.0.0.1"), "is not a host name"),
    ],
)
async def test_a_mistake_creates_no_hub(tmp_path, arguments, text):
    _, err = await run("hub", *arguments, "--directory", tmp_path, code=ExitCode.USAGE)
    assert text in err
    assert not list(tmp_path.iterdir())


async def test_a_hub_without_hosts_is_not_reported_as_healthy(tmp_path):
    async with Fleet(tmp_path) as fleet:
        await run("hub", "init", "--directory", fleet.servers[0].directory)
        out, _ = await fleet.on_hub("hosts", code=ExitCode.FAILED)
    assert "holdfast hub add" in out


def make_credential(directory):
    hub = Hub(secret="s", servers=(HubServer("127.0.0.1", free_ports()),), history_gb=1, history_days=1)  # noqa: S106
    directory.mkdir()
    hub_store.write_hub(directory, hub, wall_clock())
    hub = msgspec.structs.replace(hub, hosts={"a": JoinedHost(full_name="a")})
    return hub.make_credential("a", (directory / "ca.pem").read_bytes())


@pytest.mark.parametrize(
    ("host", "cut", "code", "text"),
    [
        ("b", None, ExitCode.POLICY, "this credential is for a, but this host is b"),
        ("a", 200, ExitCode.USAGE, "not a credential"),
        ("a.example.com", None, ExitCode.UNREACHABLE, "cannot connect to the hub"),
    ],
)
async def test_a_join_that_fails_writes_nothing(tmp_path, host, cut, code, text):
    (tmp_path / "a.json").write_bytes(msgspec.json.encode(make_credential(tmp_path / "hub"))[:cut])
    _, err = await run("join", tmp_path / "a.json", "--keys", tmp_path / "host/keys", code=code, HOLDFAST_HOST=host)
    assert text in err
    assert not (tmp_path / "host").exists()


@pytest.mark.parametrize(
    ("before", "encoding", "code", "text"),
    [
        ("", "utf-16", ExitCode.UNREACHABLE, "cannot connect to the hub"),
        ("Authorized use only\n", "utf-8", ExitCode.USAGE, "login banner"),
    ],
)
async def test_a_credential_from_another_shell_is_read_or_explained(tmp_path, before, encoding, code, text):
    credential = msgspec.json.encode(make_credential(tmp_path / "hub")).decode()
    (tmp_path / "a.json").write_text(f"{before}{credential}\r\n", encoding=encoding)
    _, err = await run("join", tmp_path / "a.json", "--keys", tmp_path / "keys", code=code, HOLDFAST_HOST="a")
    assert text in err


RACK = tuple(f"gpu-rack12-node{number:02}" for number in range(15))


async def test_a_key_for_more_hosts_than_fit_in_a_file_name(tmp_path):
    await run("keys", "init", tmp_path, "--hosts", ",".join(RACK))
    before = set(tmp_path.iterdir())
    _, err = await run("keys", "add", tmp_path, "alice", "--may", "operate", "--hosts", ",".join(RACK[:14]))
    assert str(next(tmp_path.glob("operator-alice*.nk"))) in err
    assert f"operator-alice@{','.join(RACK[:14])}" in store.read_keys(tmp_path).seed_by_user
    await run("keys", "revoke", tmp_path, "alice")
    assert set(tmp_path.iterdir()) == before


async def test_a_key_for_many_hosts_of_a_hub(tmp_path):
    async with Fleet(tmp_path) as fleet:
        hub, hosts = fleet.servers[0].directory, {name: JoinedHost(full_name=name) for name in RACK}
        hub_store.write_hub(hub, msgspec.structs.replace(hub_store.read_hub(hub), hosts=hosts), wall_clock())
        await run("keys", "add", hub, "alice", "--hosts", ",".join(RACK[:14]))
        (file,) = hub.glob("viewer-alice*.nk")
        await fleet.on_hub("lease", "list", "--host", RACK[13], key=file.stem, code=ExitCode.UNREACHABLE)
        await fleet.on_hub("lease", "list", "--host", RACK[14], key=file.stem, code=ExitCode.DENIED)
        await run("keys", "revoke", hub, "alice")
        assert not list(hub.glob("viewer-alice*"))


async def test_a_second_machine_is_refused_before_the_first_has_started(tmp_path):
    async with Fleet(tmp_path) as fleet:
        credential = await fleet.add("a")
        await fleet.join(credential, "a", machine="first")
        _, err = await fleet.join(credential, "a", machine="second", code=ExitCode.POLICY)
        assert "another machine has joined as a" in err
        await fleet.join(credential, "a", machine="first")
        assert (await fleet.hosts())["a"]["health"] == "unknown"


async def test_join_repeats_a_connection_that_the_hub_has_dropped(tmp_path):
    """A hub does that while it reloads for another host."""

    async with Fleet(tmp_path) as fleet, Cable(fleet.servers[0].port) as cable:
        cable.connections_to_drop = 3
        await fleet.join(cable.reroute(await fleet.add("a")), "a")
        assert cable.connections_to_drop == 0


async def test_join_says_how_to_move_from_a_central_server(tmp_path):
    (tmp_path / "a.json").write_bytes(msgspec.json.encode(make_credential(tmp_path / "hub")))
    (store.ensure_keys(tmp_path / "keys", "a") / "ca-key.pem").unlink()
    _, err = await run("join", tmp_path / "a.json", "--keys", tmp_path / "keys", code=ExitCode.USAGE, HOLDFAST_HOST="a")
    assert "move from a central server" in err


async def test_an_interrupted_replacement_skips_no_credential(tmp_path):
    async with Fleet(tmp_path) as fleet:
        (server,) = fleet.servers
        await fleet.add("a")
        server.kill()
        await run("hub", "add", "a", "--replace", "--directory", server.directory, code=ExitCode.UNREACHABLE)
        await server.start()
        await fleet.add("a", "--replace")
        assert hub_store.read_hub(server.directory).hosts["a"].generation == 2


async def test_a_copied_directory_of_a_cluster_needs_its_member_number(tmp_path):
    names = ",".join(f"127.0.0.1:{free_ports()}" for _ in range(3))
    await run("hub", "init", names, "--member", 1, "--directory", tmp_path)
    _, err = await run("hub", "init", "--directory", tmp_path, code=ExitCode.USAGE)
    assert "add --member" in err


def test_the_ca_outlasts_the_renewed_certificate_of_a_hub(tmp_path):
    make_credential(hub := tmp_path / "hub")
    hub_store.write_hub(hub, hub_store.read_hub(hub), later := wall_clock() + dt.timedelta(days=3660))
    ca = store.read_certificate_pair(hub, store.CA_FILE_NAMES).certificate
    server = store.read_certificate_pair(hub / "server", store.SERVER_CERTIFICATE_FILE_NAMES).certificate
    assert later < server.not_valid_after_utc < ca.not_valid_after_utc


async def test_a_mistyped_name_revokes_and_replaces_nothing(tmp_path):
    async with Fleet(tmp_path) as fleet:
        hub = fleet.servers[0].directory
        await fleet.add("a.east.example.com")
        before = hub_store.read_hub(hub)
        for arguments in (("revoke", "a.west.example.com"), ("revoke", "b"), ("add", "b", "--replace")):
            await run("hub", *arguments, "--directory", hub, code=ExitCode.ABSENT)
        assert hub_store.read_hub(hub) == before


async def test_the_case_of_a_domain_does_not_make_another_machine(tmp_path):
    async with Fleet(tmp_path) as fleet:
        assert (await fleet.add("a.example.com")).read_text() == (await fleet.add("a.EXAMPLE.com")).read_text()


def make_joined_keys(directory):
    keys, ca_file = store.ensure_keys(directory / "keys", "a"), str(directory / "hub-ca.pem")
    machine = identity.read_machine(keys)
    link = HubLink(
        credential=make_credential(directory / "hub"), ca_file=ca_file, machine=machine.id, hardware=machine.hardware
    )
    store.write_keys(keys, msgspec.structs.replace(store.read_keys(keys), link=link))
    return keys, link


@pytest.mark.parametrize("lost", ["hub-ca.pem", "keys/users.conf"])
async def test_keys_init_restores_what_the_server_of_a_joined_host_reads(tmp_path, lost):
    keys, _ = make_joined_keys(tmp_path)
    content = (tmp_path / lost).read_bytes()
    (tmp_path / lost).unlink()
    await run("keys", "init", keys, "--if-missing")
    assert (tmp_path / lost).read_bytes() == content


async def test_replacing_the_keys_keeps_the_link(tmp_path):
    keys, link = make_joined_keys(tmp_path)
    await run("keys", "init", keys, "--force", "--hosts", "a")
    assert store.read_keys(keys).link == link


async def test_a_clone_of_a_joined_host_does_not_use_its_link(tmp_path):
    keys, link = make_joined_keys(tmp_path)
    await run("keys", "init", keys, "--if-missing")
    assert "leafnodes" in (keys / "users.conf").read_text()
    (keys / store.LINK_FILE_NAME).write_bytes(msgspec.json.encode(msgspec.structs.replace(link, machine="another")))
    _, err = await run("keys", "init", keys, "--if-missing")
    assert "copied from another machine" in err
    assert "leafnodes" not in (keys / "users.conf").read_text()


async def test_an_expired_certificate_is_named_and_renewed_without_a_restart(tmp_path):
    async with Fleet(tmp_path) as fleet:
        (server,) = fleet.servers
        credential = await fleet.add("a")
        server.kill()
        (server.directory / "server/server.pem").unlink()
        hub_store.write_hub(
            server.directory, hub_store.read_hub(server.directory), wall_clock() - dt.timedelta(days=2), days=1
        )
        await server.start()
        _, err = await fleet.join(credential, "a", code=ExitCode.UNTRUSTED)
        assert "certificate has expired" in err
        await run("hub", "init", "--directory", server.directory)
        await fleet.join(credential, "a")

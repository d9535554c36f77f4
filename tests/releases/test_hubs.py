"""Open the hub, the joined host and the credential of an earlier release, and refuse those of a later one."""

import hashlib
import json
import shutil
from pathlib import Path

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.keys import hub_store, store
from tests.integration.fleet.rig import BareHost, Fleet, run, stored_sequences

from . import extract
from .stored_files import contains, read_files

HUBS = sorted((Path(__file__).parent / "hubs").iterdir())


def unpack_fleet(file, directory):
    """Unpack a capture of `make_hub`, as if it had been made on this machine, in this directory and on free ports."""
    extract(file, directory)
    fleet = Fleet(directory)
    old, new = hub_store.read_hub(directory / "hub1").servers[0].port, fleet.servers[0].port
    for path in map(directory.joinpath, ("hub1/hub.json", "hub1/server/nats.conf", "a.json", "a/keys/link.json")):
        text = path.read_text()
        for before, offset in (('"port": ', 0), ('"port":', 0), ("127.0.0.1:", 0), ("127.0.0.1:", 1)):
            text = text.replace(f"{before}{old + offset}", f"{before}{new + offset}")
        path.write_text(text)
    machine_id, machine = Path("/etc/machine-id"), ""
    if machine_id.exists():
        machine = hashlib.sha256(b"holdfast" + machine_id.read_bytes().strip()).hexdigest()[:16]
    update(directory / "a/keys/link.json", machine=machine, ca_file=str(directory / "a/hub-ca.pem"))
    if "directory" in json.loads((link := directory / "a/keys/link.json").read_text()):
        update(link, directory=str(link.parent))  # as that release records a move
    return fleet


def update(file, **fields):
    file.write_text(json.dumps(json.loads(file.read_text()) | fields))


@pytest.mark.parametrize("file", HUBS, ids=lambda file: file.name)
async def test_a_hub_and_its_host_open_whole(tmp_path, file):
    fleet = unpack_fleet(file, tmp_path)
    (server,), credential, keys = fleet.servers, tmp_path / "a.json", fleet.keys("a")
    documents = {path: json.loads(path.read_text()) for path in (server.directory / "hub.json", keys / "link.json")}
    await server.start()
    try:
        await run("hub", "init", "--directory", server.directory)
        await run("keys", "init", keys, "--if-missing")
        assert "leafnodes" in (keys / "users.conf").read_text()
        assert json.loads((await fleet.join(credential, "a"))[0])["changed"] is False
        for path, old in documents.items():
            assert contains(json.loads(path.read_text()), old | {"format": 1})
        assert contains(
            json.loads((await run("hub", "add", "a", "--directory", server.directory))[0]),
            json.loads(credential.read_text()),
        )

        host = BareHost(tmp_path / "running", credential)
        (tmp_path / "bare/jetstream").rename(tmp_path / "running/jetstream")
        async with host:
            await host.store_event(4)
            assert await stored_sequences(fleet, "a", 4) == [1, 2, 3, 4]
            assert await stored_sequences(fleet, "a", 4, "viewer-alice@a") == [1, 2, 3, 4]
        assert (
            '"host":"b"' not in (await fleet.on_hub("hosts", "--json", key="viewer-alice@a", code=ExitCode.FAILED))[0]
        )
    finally:
        server.kill()
    assert store.read_keys(shutil.copytree(keys, tmp_path / "clone")).active_link is None


@pytest.mark.parametrize("had_new_hub", [False, True])
async def test_the_registry_of_0_5_0_restores_the_hosts_of_an_older_backup(tmp_path, had_new_hub):
    (server,) = unpack_fleet(HUBS[0].with_name("6e0e2e97.tar.xz"), tmp_path).servers
    before = hub_store.read_hub(server.directory)
    update(server.directory / "hub.json", hosts={})
    (server.directory / "viewer-alice@a.nk").unlink()
    if had_new_hub:  # which was set up before the backup was found
        backup = server.directory.rename(tmp_path / "backup")
        await run("hub", "init", f"127.0.0.1:{server.port}", "--directory", server.directory)
        await server.start()
        try:
            await run("hub", "init", "--directory", server.directory)
        finally:
            server.kill()
        shutil.rmtree(server.directory)
        backup.rename(server.directory)
    await server.start()
    try:
        _, err = await run("hub", "init", "--directory", server.directory)
    finally:
        server.kill()
    assert (hub_store.read_hub(server.directory), before.active_hosts) == (before, ("a",))
    assert ("b stays revoked" in err, "viewer-alice@a has no file" in err) == (True, True)


@pytest.mark.parametrize(
    ("document", "arguments"),
    [
        ("hub1/hub.json", ("hub", "init", "--directory", "{}/hub1")),
        ("a.json", ("join", "{}/a.json", "--keys", "{}/a/keys")),
        ("a/keys/link.json", ("join", "{}/a.json", "--keys", "{}/a/keys")),
        ("a/keys/link.json", ("leave", "--keys", "{}/a/keys")),
    ],
)
async def test_a_newer_format_is_refused_and_left_alone(tmp_path, document, arguments):
    unpack_fleet(HUBS[0], tmp_path)
    update(tmp_path / document, format=2, servers="of another type")
    before = read_files(tmp_path)
    _, err = await run(*(word.format(tmp_path) for word in arguments), code=ExitCode.USAGE, HOLDFAST_HOST="a")
    assert ("has format 2" in err, "Upgrade Holdfast" in err) == (True, True)
    assert read_files(tmp_path) == before


async def test_a_newer_link_does_not_keep_the_hosts_own_server_from_starting(tmp_path):
    keys = unpack_fleet(HUBS[0], tmp_path).keys("a")
    update(keys / "link.json", format=2)
    before = (keys / "link.json").read_bytes()
    _, err = await run("keys", "init", keys, "--if-missing")
    assert "has format 2" in err
    assert ((keys / "link.json").read_bytes(), "leafnodes" in (keys / "users.conf").read_text()) == (before, False)

"""A bad credential or certificate stops a process at startup, with its own exit code and the name of the file.

A process that is already running keeps retrying instead, so that an expired certificate never aborts work on hardware.
"""

import asyncio
import datetime as dt
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import msgspec
import pytest
import pytest_asyncio

from holdfast.shared.runtime import BusError, NatsBus, Settings, connect, new_seed
from tests.conftest import NatsServer
from tests.integration.campaign import some_of
from tests.integration.cli import Cli
from tests.integration.secured import SecuredServer, make_keys

pytestmark = pytest.mark.asyncio(loop_scope="module")

EXIT_UNTRUSTED: Final = 76
EXIT_DENIED: Final = 77
TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.05


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def server(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[SecuredServer]:
    directory = tmp_path_factory.mktemp("refused")
    async with SecuredServer(directory / "bus", make_keys(directory / "keys")) as running:
        yield running


def run_service(service: str, environment: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """Run a service until it exits."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("HOLDFAST_")}
    return subprocess.run(
        (sys.executable, "-m", f"services.{service}"),
        env={**inherited, "HOLDFAST_HEALTH": "127.0.0.1:0", **environment},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )


def fatal_error(result: subprocess.CompletedProcess[str]) -> str:
    """Return the error that a process logged before it exited."""
    lines = [msgspec.json.decode(line) for line in (result.stdout + result.stderr).splitlines()]
    (fatal,) = [line for line in lines if line["event"] == "fatal, exiting"]
    assert fatal["level"] == "critical"
    error: str = fatal["error"]
    return error


async def expect_exit(service: str, environment: dict[str, str], code: int) -> str:
    result = await asyncio.to_thread(run_service, service, environment)
    assert result.returncode == code, result.stdout + result.stderr
    return fatal_error(result)


# --- The credential ---


async def test_missing_credential_names_the_setting(server: SecuredServer) -> None:
    environment = server.settings("dpc")
    del environment["HOLDFAST_NATS_CREDENTIAL"]
    assert "HOLDFAST_NATS_CREDENTIAL" in await expect_exit("dpc", environment, EXIT_DENIED)


@pytest.mark.parametrize(
    "held", some_of(("nothing", "a directory", "garbage", "another kind of key", "a torn key"), 0, 3)
)
async def test_invalid_credential_file_is_named(server: SecuredServer, tmp_path: Path, held: str) -> None:
    file = tmp_path / "dpc.nk"
    if held == "a directory":
        file.mkdir()
    elif held == "garbage":
        file.write_bytes(bytes(range(256)) * 100)
    elif held == "another kind of key":
        file.write_bytes(b"SAAHQ6DYPB4HQ6DYPB4HQ6DYPB4HQ6DYPB4HQ6DYPB4HQ6DYPB4HQ6BI4I")
    elif held == "a torn key":
        file.write_bytes(new_seed()[:-5])
    environment = {**server.settings("dpc"), "HOLDFAST_NATS_CREDENTIAL": str(file)}
    assert str(file) in await expect_exit("dpc", environment, EXIT_DENIED)


@pytest.mark.skipif(os.geteuid() == 0, reason="not applicable: root reads everything")
async def test_unreadable_credential_file_is_named(server: SecuredServer, tmp_path: Path) -> None:
    file = tmp_path / "dpc.nk"
    file.write_bytes(new_seed())
    file.chmod(0)
    environment = {**server.settings("dpc"), "HOLDFAST_NATS_CREDENTIAL": str(file)}
    assert str(file) in await expect_exit("dpc", environment, EXIT_DENIED)


@pytest.mark.parametrize("service", some_of(("machine", "fabric", "hotplug", "aer", "dpc", "coordinator"), 1, 5))
async def test_unknown_credential_stops_every_service(server: SecuredServer, tmp_path: Path, service: str) -> None:
    file = tmp_path / "stranger.nk"
    seed = new_seed()
    file.write_bytes(seed)
    environment = {
        **server.settings("dpc"),
        "HOLDFAST_NATS_CREDENTIAL": str(file),
        "HOLDFAST_TOPOLOGY": "shared/examples/lab.toml",
        "HOLDFAST_MACHINE_SOCKET": str(tmp_path / "machine.sock"),
        "HOLDFAST_LEDGER": str(tmp_path / "ledger"),
    }
    message = await expect_exit(service, environment, EXIT_DENIED)
    assert str(file) in message
    assert seed.decode() not in message


@pytest.mark.parametrize(
    ("service", "key", "host"),
    [
        ("hotplug", "aer", "lab"),
        ("coordinator", "hotplug", "lab"),
        ("machine", "machine-lab", "other"),
        ("fabric", "fabric-lab", "other"),
        ("coordinator", "coordinator-lab", "other"),
    ],
)
async def test_credential_of_another_service_or_host_stops_the_process(
    server: SecuredServer, tmp_path: Path, service: str, key: str, host: str
) -> None:
    environment = {
        **server.settings(key),
        "HOLDFAST_HOSTS": host,
        "HOLDFAST_TOPOLOGY": "shared/examples/lab.toml",
        "HOLDFAST_MACHINE_SOCKET": str(tmp_path / "machine.sock"),
        "HOLDFAST_LEDGER": str(tmp_path / "ledger"),
    }
    message = await expect_exit(service, environment, EXIT_DENIED)
    assert f"{key}.nk is not valid for service {service} on {host}" in message


# --- Certificates ---


@pytest.mark.parametrize("authority", ["missing", "garbage", "another", "the system's"])
async def test_ca_that_did_not_sign_the_server_certificate_is_named(
    server: SecuredServer, tmp_path: Path, authority: str
) -> None:
    environment = server.settings("dpc")
    file = tmp_path / "ca.pem"
    if authority == "garbage":
        file.write_text("garbage")
    elif authority == "another":
        file = make_keys(tmp_path / "other") / "ca.pem"
    if authority == "the system's":
        del environment["HOLDFAST_NATS_CA"]
        assert "the system's CA certificates" in await expect_exit("dpc", environment, EXIT_UNTRUSTED)
    else:
        assert str(file) in await expect_exit("dpc", {**environment, "HOLDFAST_NATS_CA": str(file)}, EXIT_UNTRUSTED)


async def test_expired_certificate_is_refused_with_renewal_advice(tmp_path: Path) -> None:
    past = dt.datetime.now(dt.UTC) - dt.timedelta(days=10)
    async with SecuredServer(tmp_path / "bus", make_keys(tmp_path / "keys", at=past)) as expired:
        message = await expect_exit("dpc", expired.settings("dpc"), EXIT_UNTRUSTED)
    assert "expired" in message
    assert "keys init" in message


async def test_server_without_tls_is_refused_if_tls_is_required(nats_server: NatsServer) -> None:
    environment = {"HOLDFAST_NATS_URL": nats_server.url, "HOLDFAST_TLS": "on"}
    assert "no TLS" in await expect_exit("dpc", environment, EXIT_UNTRUSTED)


async def test_key_with_unauthenticated_server_causes_a_warning(server: SecuredServer, nats_server: NatsServer) -> None:
    unsecured = {"HOLDFAST_NATS_URL": nats_server.url}
    service = await connect(Settings.from_env("dpc", unsecured), "dpc", timeout_s=10.0)
    _, _, err = await Cli(environment=server.settings("viewer") | unsecured).run("history")
    assert "is not authenticated" in err
    for quiet in ({"HOLDFAST_NATS_CREDENTIAL": ""}, {"HOLDFAST_TLS": "off"}):
        _, _, err = await Cli(environment=server.settings("viewer") | unsecured | quiet).run("history")
        assert "is not authenticated" not in err
    await service.close()


async def test_tls_is_used_on_localhost_if_the_server_requires_it(server: SecuredServer) -> None:
    bus = await connect(Settings.from_env("dpc", server.settings("dpc")), "dpc", timeout_s=10.0)
    assert bus.statistics().connected
    await bus.close()


# --- The CLI ---


async def test_cli_reports_the_same_errors_and_exit_codes(server: SecuredServer, tmp_path: Path) -> None:
    environment = server.settings("viewer")
    code, _, err = await Cli(environment={**environment, "HOLDFAST_NATS_CREDENTIAL": "nowhere.nk"}).run("status")
    assert code == EXIT_DENIED
    assert "nowhere.nk" in err
    other = str(make_keys(tmp_path / "other") / "ca.pem")
    code, _, err = await Cli(environment={"HOLDFAST_NATS_URL": server.url}).run(
        "--credential", environment["HOLDFAST_NATS_CREDENTIAL"], "--ca", other, "status"
    )
    assert code == EXIT_UNTRUSTED
    assert other in err


# --- At run time ---


async def test_running_process_retries_while_the_certificate_is_expired(tmp_path: Path) -> None:
    keys = make_keys(tmp_path / "keys")
    server = SecuredServer(tmp_path / "bus", keys)
    await server.start()
    bus = await connect(Settings.from_env("dpc", server.settings("dpc")), "dpc", timeout_s=10.0)
    try:
        for at in (dt.datetime.now(dt.UTC) - dt.timedelta(days=10), None):
            await server.stop()
            (keys / "server.pem").unlink()
            make_keys(keys, at=at)
            await server.start()
            if at is not None:
                with pytest.raises(BusError):
                    await bus.get("owner.lab.dpc")
        await wait_reachable(bus)
        assert not bus.closed.is_set()
    finally:
        await bus.close()
        await server.stop()


async def test_running_process_retries_until_its_revoked_key_is_restored(tmp_path: Path) -> None:
    keys = make_keys(tmp_path / "keys")
    server = SecuredServer(tmp_path / "bus", keys)
    await server.start()
    bus = await connect(Settings.from_env("dpc", server.settings("dpc")), "dpc", timeout_s=10.0)
    try:
        users_conf = (keys / "users.conf").read_text()
        dpc = await asyncio.to_thread((keys / "dpc.nk").read_bytes)
        (keys / "dpc.nk").write_bytes(new_seed())
        make_keys(keys)
        await server.reload()
        await wait_unreachable(bus)
        assert not bus.closed.is_set()
        (keys / "dpc.nk").write_bytes(dpc)
        (keys / "users.conf").write_text(users_conf)
        await server.reload()
        await wait_reachable(bus)
    finally:
        await bus.close()
        await server.stop()


async def wait_unreachable(bus: NatsBus) -> None:
    """Wait until NATS is unreachable."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            try:
                await bus.get("owner.lab.dpc")
            except BusError:
                return
            await asyncio.sleep(_POLL_S)


async def wait_reachable(bus: NatsBus) -> None:
    """Wait until NATS responds again."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            try:
                await bus.get("owner.lab.dpc")
            except BusError:
                await asyncio.sleep(_POLL_S)
            else:
                return

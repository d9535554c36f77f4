"""`holdfast up` on a real host: a reset needs a key, which root's commands find automatically."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from holdfast.services.console.app import app
from holdfast.services.laboratory.stack import up
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.client import advertise_root_keys
from holdfast.shared.client._root_keys import missing_key_advice
from holdfast.shared.keys.store import ensure_keys
from holdfast.shared.protocol.records import OwnershipRecord
from holdfast.shared.runtime import Settings, connect
from holdfast.shared.settings.target import Credentials
from tests.integration.cli import Cli
from tests.integration.secured import SecuredServer

EXIT_UNTRUSTED = 76


@pytest.mark.parametrize(
    ("options", "keyed"),
    [
        ((), False),
        (("--real",), True),
        (("--real", "--mode", "guard"), True),
        (("--real", "--own", "0000:00:08.0"), True),
    ],
)
def test_nats_has_keys_on_a_real_host(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, options: tuple[str, ...], *, keyed: bool
) -> None:
    """Nothing is started here: the test only inspects the arguments."""
    arguments_seen: list[Any] = []

    async def started(*arguments: Any) -> None:
        arguments_seen.extend(arguments)

    monkeypatch.setattr(up, "_run_stack", started)
    CliRunner().invoke(app, ["up", "--state", str(tmp_path), *options], catch_exceptions=False)
    assert arguments_seen[-1] == (tmp_path / "keys" if keyed else None)
    assert (tmp_path / "keys" / "operator.nk").exists() is keyed


async def test_root_finds_the_keys_and_other_users_get_advice(tmp_path: Path) -> None:
    keys, run = ensure_keys(tmp_path / "state" / "keys", "lab"), tmp_path / "run"
    async with SecuredServer(tmp_path / "state", keys) as server:
        service = await connect(Settings.from_env("coordinator", server.settings("coordinator-lab")), "coordinator")
        cli = Cli(environment={"HOLDFAST_NATS_URL": server.url, "HOLDFAST_RUN_DIR": str(run)})
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("HOLDFAST_RUN_DIR", str(run))
            with advertise_root_keys(server.url, keys):
                assert "no matching events" in (await cli.run("history"))[2]
                keys.rename(tmp_path / "out of reach")  # as for any user but root
                code, _, err = await cli.run("history")
                assert (code, "as root" in err, f"keys add {keys} NAME" in err) == (EXIT_UNTRUSTED, True, True), err
                await asyncio.to_thread((tmp_path / "out of reach").rename, keys)
        assert (await cli.run("history"))[0] != ExitCode.OK
        await service.close()


def test_user_who_cannot_read_the_key_link_is_pointed_to_package_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(_: Path) -> Path:
        raise PermissionError

    monkeypatch.setattr(Path, "readlink", refused)  # as for any user but root
    assert "`holdfast keys add /etc/holdfast/keys NAME`" in str(
        missing_key_advice("nats://127.0.0.1:4222", Credentials())
    )


async def test_impostor_server_without_tls_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOLDFAST_RUN_DIR", str(tmp_path / "run"))
    async with SecuredServer(tmp_path / "impostor", None) as server:
        cli = Cli(environment={"HOLDFAST_NATS_URL": server.url, "HOLDFAST_RUN_DIR": str(tmp_path / "run")})
        with advertise_root_keys(server.url, ensure_keys(tmp_path / "keys", "lab")):
            code, _, err = await cli.run("history")
    assert (code, "offers no TLS" in err) == (EXIT_UNTRUSTED, True), err


async def test_stored_data_survives_enabling_and_disabling_keys(tmp_path: Path) -> None:
    keys = ensure_keys(tmp_path / "keys", "lab")
    for index, server_keys in enumerate((None, keys, None)):
        async with SecuredServer(tmp_path / "state", server_keys) as server:
            environment = {"HOLDFAST_NATS_URL": server.url} if server_keys is None else server.settings("coordinator")
            bus = await connect(Settings.from_env("coordinator", environment), "coordinator")
            before = await bus.get("owner.lab.coordinator")
            assert (0 if before is None else before.revision) == index
            await bus.put("owner.lab.coordinator", OwnershipRecord(owner="me", heartbeat=index), revision=index)
            await bus.close()

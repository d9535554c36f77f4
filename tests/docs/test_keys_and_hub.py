"""The pages about keys and hubs print what they show, with their directories and the hub's address replaced."""

import asyncio
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import pytest

from holdfast.services.laboratory.stack import monitor
from holdfast.shared.runtime import Settings, connect
from tests.docs.blocks import TASK_PAGES, Command, KeysNeed, commands_that_need
from tests.docs.shell import DocShell
from tests.integration.fleet.rig import Fleet, eventually, run
from tests.integration.secured import SecuredServer
from tests.own_ca import issue_certificate

pytestmark = [pytest.mark.system, pytest.mark.campaign, pytest.mark.timeout(600)]
HOST: Final = "node7"


def run_relocated(shell: DocShell, need: KeysNeed, replacements: Mapping[str, str]) -> None:
    """Run the blocks with this prerequisite, after replacing each pattern in their commands and their output."""

    def relocate(text: str) -> str:
        for pattern, replacement in replacements.items():
            text = re.sub(pattern, replacement, text)
        return text

    commands = commands_that_need(need, *sorted(TASK_PAGES, key=lambda page: page.stem))
    assert commands
    shell.run_commands(Command(*map(relocate, command)) for command in commands)


async def test_keys(tmp_path: Path) -> None:
    await run("keys", "init", tmp_path / "keys")
    issued = issue_certificate(tmp_path / "issued")
    relocated = {"/etc/holdfast/keys": str(tmp_path / "keys")}
    run_relocated(DocShell(tmp_path), KeysNeed.KEYS, relocated)
    assert (tmp_path / "keys/server.pem").read_bytes() == (issued / "server.pem").read_bytes()

    async with SecuredServer(tmp_path / "nats", tmp_path / "keys") as server:
        await (await connect(Settings.from_env("fabric", server.settings("fabric-lab")), "fabric")).close()
        shell = DocShell(tmp_path, **server.settings("operator"))
        await asyncio.to_thread(run_relocated, shell, KeysNeed.ADMIN, relocated)


async def test_hub(tmp_path: Path) -> None:
    """`Fleet` starts the NATS servers, as systemd does with the package."""
    async with Fleet(tmp_path) as fleet:
        (server,) = fleet.servers
        replacements = {
            r"^ssh root@\S+ ": "",
            r"init hub\.example\.com": f"init 127.0.0.1:{server.port}",
            r"hub\.example\.com": "127.0.0.1",
            r"\$\(hostname -f\)": f"{HOST}.example.com",
            r"^holdfast hub \w+": r"\g<0> --directory /etc/holdfast/hub",
            r"holdfast join -": rf"HOLDFAST_HOST={HOST} \g<0> --keys {fleet.keys(HOST)}",
            "/etc/holdfast/hub": str(server.directory),
        }

        async def follow(need: KeysNeed, **settings: str) -> None:
            await asyncio.to_thread(run_relocated, DocShell(tmp_path, **settings), need, replacements)

        async def has_reported() -> bool:
            return (await fleet.hosts())[HOST]["health"] == "healthy"

        await follow(KeysNeed.NEW_HUB)
        await fleet.start_host(HOST)
        assert await monitor.start_monitor(fleet.stacks[HOST], any_port=True)
        await eventually(has_reported, "the host's summary")
        await follow(KeysNeed.JOINED_HOST, **fleet.environment(HOST))
        await follow(KeysNeed.HUB)

"""The limits of an existing event stream change only on request, and never so that an event is deleted."""

import contextlib
import json

import nats
import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol import subjects
from holdfast.shared.runtime import Settings, connect
from tests.integration.fleet.rig import run
from tests.integration.secured import SecuredServer, connect_as, make_keys


@pytest.mark.parametrize("settings", [{}, {"facts_days": 1, "facts_mb": 8}], ids=["missing", "lower"])
async def test_the_update_of_an_older_stream_keeps_its_limits(own_nats_server, settings):
    limits = {"max_age": 730 * 86_400.0, "max_bytes": 600 << 20}
    async with contextlib.AsyncExitStack() as stack:
        jetstream = (await stack.enter_async_context(await nats.connect(own_nats_server.url))).jetstream()
        await jetstream.add_stream(name=subjects.EVENT_STREAM_NAME, subjects=subjects.EVENT_SUBJECTS[:1], **limits)
        bus = await connect(Settings(nats_url=own_nats_server.url, instance="test", **settings), "test")
        stack.push_async_callback(bus.close)
        config = (await jetstream.stream_info(subjects.EVENT_STREAM_NAME)).config
    assert {*config.subjects} == {*subjects.EVENT_SUBJECTS}
    assert {name: getattr(config, name) for name in limits} == limits


async def test_only_the_admin_key_changes_the_limits_and_nothing_else_changes(tmp_path):
    async def read_stream():
        async with connect_as(server, "admin") as admin:
            reply = await admin.client.request(f"$JS.API.STREAM.INFO.{subjects.EVENT_STREAM_NAME}", timeout=30)
        return json.loads(reply.data)

    async with SecuredServer(tmp_path / "nats", make_keys(tmp_path / "keys")) as server:
        await (await connect(Settings.from_env("fabric", server.settings("fabric-lab")), "fabric")).close()
        async with connect_as(server, "fabric-lab") as fabric:
            for _ in range(20):
                await fabric.client.request("pcie.lab.0000-00-02-0.lease.opened", bytes(500_000), timeout=30)
        before = await read_stream()
        for user in ("operator", "viewer", "fabric-lab"):
            _, err = await run("history", "--keep-days", 365, code=ExitCode.DENIED, **server.settings(user))
            assert "admin.nk" in err
        _, err = await run("history", "--keep-mb", 8, code=ExitCode.POLICY, **server.settings("admin"))
        assert "would delete events: the history has 10 MB" in err
        assert await read_stream() | {"ts": ""} == before | {"ts": ""}
        out, _ = await run("history", "--keep-days", 365, "--keep-mb", 2048, **server.settings("admin"))
        assert out == "events are kept for 365 days, up to 2048 MB\n"
        await server.stop()
        await server.start()
        after = await read_stream()
    assert after["config"] == before["config"] | {"max_age": 365 * 86_400 * 10**9, "max_bytes": 2048 << 20}
    assert after["state"]["messages"] == 20

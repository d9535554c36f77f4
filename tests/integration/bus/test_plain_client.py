"""A NATS client with default settings can inject events and subscribe to them, with and without keys."""

import asyncio
import json
import ssl

import msgpack
import nats
import pytest
import pytest_asyncio

from holdfast.shared.protocol.events import EventType
from tests.integration.bench import make_bench
from tests.integration.conftest import TOPOLOGIES
from tests.integration.secured import make_keys

pytestmark = pytest.mark.asyncio(loop_scope="module")

PORT, DRIVE = "0000:00:01.0", "0000:01:00.0"
INJECT = "pcie.lab.inject"
WAIT_S = 60
HARMLESS_INJECTION = {"what": "interrupt", "target": PORT, "service": "hotplug"}
FORMATS = pytest.mark.parametrize(
    "pack", [lambda body: json.dumps(body).encode(), msgpack.packb], ids=["json", "msgpack"]
)


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["with keys", "without keys"])
async def stack(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("plain-client")
    keys = make_keys(directory / "keys") if request.param == "with keys" else None
    async with make_bench((TOPOLOGIES / "bench.toml").read_text(), directory, keys=keys) as running:
        yield running, keys


async def connect(stack, user="operator", **options):
    running, keys = stack
    if keys is not None:
        options |= {"nkeys_seed": str(keys / f"{user}.nk"), "tls": ssl.create_default_context(cafile=keys / "ca.pem")}
    return await nats.connect(running.stack.url, allow_reconnect=False, **options)


@pytest_asyncio.fixture(loop_scope="module")
async def client(stack):
    async with await connect(stack) as connected:
        yield connected


async def send(client, data, subject=INJECT, **options):
    reply = (await client.request(subject, data, timeout=WAIT_S, **options)).data
    return json.loads(reply) if reply.startswith(b"{") else msgpack.unpackb(reply)


@pytest.mark.parametrize(
    ("injection", "expected"),
    [
        (
            {"what": "dpc", "target": "Slot(1)"},
            [EventType.CONTAINMENT_ENTERED, EventType.LEASE_MASKED, EventType.RECOVERY_CLOSED],
        ),
        ({"what": "aer", "target": "01:00.0", "name": "rxerr"}, [EventType.ERROR_CORRECTABLE]),
        ({"what": "link-down", "target": "slot:1", "for": 0.2}, [EventType.LINK_DOWN, EventType.LINK_UP]),
    ],
    ids=["dpc", "aer", "link"],
)
async def test_injected_event_reaches_a_wildcard_subscription(client, injection, expected):
    subscription = await client.subscribe("pcie.lab.>")
    assert (await send(client, json.dumps(injection).encode()))["type"] == "injected"
    missing = set(expected)
    async with asyncio.timeout(WAIT_S):
        while missing:
            missing.discard((await subscription.next_msg(WAIT_S)).subject.split(".", 3)[-1])


@FORMATS
@pytest.mark.parametrize(
    ("mistake", "hint"),
    [
        ({"fro_s": 1}, "did you mean `for_s`"),
        ({"what": "remvoe"}, "did you mean `remove`"),
        ({"what": "error", "names": ["MalformedTLP"]}, "did you mean `MalfTLP`"),
        ({"what": "dpc", "reason": "fatal"}, "did you mean `err_fatal`"),
        ({"target": "slot:999"}, f"1 ({PORT})"),
        ({"target": "slot 999"}, "no slot 999"),
        ({"target": "eth0"}, "slot:41"),
        ({"for": 1, "for_s": 2}, "only one"),
    ],
)
async def test_mistake_is_refused_with_a_hint(client, pack, mistake, hint):
    reply = await send(client, pack({"what": "remove", "target": PORT} | mistake), headers={"Holdfast-Patience": "60"})
    assert reply["type"] == "refused"
    assert hint in reply["message"]
    read = {"function": DRIVE}
    assert not (await send(client, msgpack.packb(read), "pcie.lab.fabric.dump"))["config"].startswith(b"\xff\xff")


async def test_mistyped_option_of_a_reset_in_msgpack_is_refused(client):
    reply = await send(client, msgpack.packb({"function": DRIVE, "dryrun": True}), "pcie.lab.reset")
    assert "did you mean `dry_run`" in reply["message"]


async def test_reply_reaches_any_inbox(stack):
    async with await connect(stack, inbox_prefix="my.own.inbox") as client:
        assert (await send(client, msgpack.packb(HARMLESS_INJECTION)))["type"] == "injected"


async def test_injection_without_a_reply_subject_is_logged(stack, client):
    running, _ = stack
    await client.publish(INJECT, msgpack.packb(HARMLESS_INJECTION))
    async with asyncio.timeout(WAIT_S):
        while "no reply subject" not in "".join(running.stack.processes["machine"].last_lines):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def test_refusals_without_a_reply_subject_are_logged_but_do_not_flood_the_log(stack, client):
    lines = stack[0].stack.processes["machine"].last_lines
    for slot in range(100, 600):
        await client.publish(INJECT, msgpack.packb({"what": "dpc", "target": f"slot:{slot}"}))
    await send(client, msgpack.packb(HARMLESS_INJECTION | {"after_s": 0.125}))
    async with asyncio.timeout(WAIT_S):
        while "0.125" not in "".join(lines):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    assert "there is no slot 119" in "".join(lines)
    assert "there is no slot 120" not in "".join(lines)


async def test_a_published_event_is_not_stored_but_a_published_injection_acts(stack):
    running, _ = stack
    errors = []

    async def on_error(error):
        errors.append(error)

    since = running.mark()
    async with await connect(stack, error_cb=on_error) as client:
        forged = {"what": "link.down", "host": "lab", "port": PORT, "service": "hotplug", "seq": 0, "cause": "forged"}
        await client.publish("pcie.lab.0000-00-01-0.link.down", msgpack.packb(forged | {"at": "2026-01-01T00:00:00Z"}))
        await client.publish(INJECT, json.dumps({"what": "dpc", "target": PORT}).encode())
        await running.wait_event(EventType.RECOVERY_CLOSED, PORT, since=since)
    assert [str(error).count("permissions violation") for error in errors] == [1]
    assert "forged" not in {event.cause for event in running.events()}

"""A user's program is the driver of a simulated card, and its votes decide."""

import asyncio
import json
import shutil
import subprocess
import sys

import msgpack
import nats
import pytest
import pytest_asyncio

import holdfast
from holdfast.services.laboratory.stack.experiment import wait_until_registered
from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from tests.docs.blocks import ROOT
from tests.integration.secured import connect_to, make_keys

EXAMPLE = ROOT / "deploy/examples/driver"
CARD, SUBJECT = "0000:03:00.0", "pcie.lab.0000-03-00-0.driver"
VOTES = {"error_detected": "need_reset", "slot_reset": "recovered"}
in_module_loop = pytest.mark.asyncio(loop_scope="module")


class Driver:
    def __init__(self):
        self.calls = []

    def error_detected(self, state):
        self.calls.append(state)
        return "need_reset"

    async def slot_reset(self):
        await asyncio.sleep(1.5)  # longer than the coordinator waits before it sends a call again
        self.calls.append("slot_reset")
        return "recovered"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def host():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HOLDFAST_STORM_RECOVERIES", "100")
        patch.setenv("HOLDFAST_DRIVER_S", "10")
        async with holdfast.simulate(EXAMPLE / "card.toml") as client:
            yield client


async def recover_with(host, answer):
    async def on_callback(request):
        if (reply := answer(request.data)) is not None:
            await request.respond(reply)

    async with await nats.connect(host.url) as client:
        await client.subscribe(SUBJECT, cb=on_callback)
        await client.flush()
        return await host.inject("dpc", CARD, wait=True)


@in_module_loop
async def test_an_object_gets_each_callback_once(host):
    async with host.drive("slot:1", driver := Driver()):
        outcome = await host.inject("dpc", CARD, wait=True)
    assert (outcome.verdicts[CARD], driver.calls) == ("kept", ["frozen", "slot_reset"])


@in_module_loop
@pytest.mark.parametrize("encode", [msgpack.packb, lambda answer: json.dumps(answer).encode()], ids=["msgpack", "json"])
@pytest.mark.parametrize(("vote", "verdict"), [("disconnect", "failed"), ("recovered", "kept")])
async def test_the_votes_of_a_plain_client_decide(host, encode, vote, verdict):
    votes = VOTES | {"slot_reset": vote}
    outcome = await recover_with(host, lambda data: encode({"vote": votes.get(msgpack.unpackb(data)["step"]), "a": 1}))
    assert outcome.verdicts[CARD] == verdict


@in_module_loop
@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (None, "has not answered"),
        (b"yes", "nonsense"),
        (b'{"vote": "maybe"}', "'maybe'"),
        (b'{"error": "a\\nb"}', "a\\nb"),
    ],
)
@pytest.mark.parametrize("step", ["error_detected", "resume"])
async def test_a_bad_answer_fails_the_function_with_its_reason(host, reply, reason, step):
    if step == "resume" and reason in {"has not answered", "'maybe'"}:
        reply, reason = b"[]", "nonsense"

    def answer(data):
        callback = msgpack.unpackb(data)
        is_bad = callback["step"] == step and callback["channel"] != "perm_failure"
        return reply if is_bad else msgpack.packb({"vote": VOTES.get(callback["step"])})

    outcome = await recover_with(host, answer)
    assert (outcome.verdicts[CARD], outcome.exit_code) == ("failed", 7)
    assert reason in outcome.why
    assert not [row.port for row in (await host.status()).ports if row.masked]


@in_module_loop
async def test_an_absent_driver_fails_its_function_until_it_is_there(host):
    assert "is absent" in (await host.inject("dpc", CARD, wait=True)).why
    assert "is absent" in (await host.reset(CARD, method="bus")).why
    async with host.drive(CARD, Driver()):
        assert (await host.reset(CARD, method="bus")).exit_code == 0


@in_module_loop
async def test_callbacks_are_json_on_request_and_absent_unless_external(host):
    await host.inject("driver", CARD, driver={"external": "json"})
    outcome = await recover_with(host, lambda data: json.dumps({"vote": VOTES.get(json.loads(data)["step"])}).encode())
    assert outcome.verdicts[CARD] == "kept"
    await host.inject("driver", CARD, driver={"external": False})
    with pytest.raises(holdfast.UsageError, match="external = true"):
        async with host.drive(CARD, Driver()):
            pass
    await host.inject("driver", CARD, driver={"external": True})


async def test_with_keys_only_the_operator_answers_and_only_the_simulator_calls(tmp_path):
    keys = make_keys(tmp_path / "keys", "lab")
    async with (
        SubprocessStack(EXAMPLE / "card.toml", keys=keys) as stack,
        holdfast.connect(stack.url, credential=keys / "operator.nk", ca=keys / "ca.pem") as client,
    ):
        await wait_until_registered(client)
        assert "is absent" in (await client.inject("dpc", CARD, wait=True)).why
        async with client.drive(CARD, Driver()):
            assert (await client.inject("dpc", CARD, wait=True)).verdicts[CARD] == "kept"
        for user in ("coordinator-lab", "kernel-lab", "hotplug-lab", "operator", "viewer"):
            async with connect_to(stack.url, keys, user) as plain:
                assert not await plain.permitted_publishes([SUBJECT])


def test_the_example_finds_its_bug_and_passes_without_it_at_the_same_time(tmp_path):
    assert len((EXAMPLE / "test_acme.py").read_text().splitlines()) <= 30
    buggy, fixed = (shutil.copytree(EXAMPLE, tmp_path / name) for name in ("buggy", "fixed"))
    lines = (fixed / "acme.py").read_text().splitlines(keepends=True)
    (fixed / "acme.py").write_text("".join(line for line in lines if "# The bug" not in line))
    runs = [
        subprocess.Popen([sys.executable, "-m", "pytest"], cwd=directory, stdout=subprocess.PIPE, text=True)
        for directory in (buggy, fixed)
    ]
    outputs = [run.communicate()[0] for run in runs]
    assert [run.returncode for run in runs] == [1, 0], outputs
    assert "RuntimeError: double free of the queues" in outputs[0]

"""With NATS down, each call of the API raises Failure inside the `connect` block, where a program can handle it."""

import pytest

import holdfast
from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from tests.topologies import slot

CARD = "0000:01:00.0"


async def enter(manager):
    async with manager:
        pass


async def test_each_call_raises_failure_while_nats_is_down(tmp_path):
    (topology := tmp_path / "topology.toml").write_text(slot(1))
    async with SubprocessStack(topology) as stack, holdfast.connect(stack.url, host="lab", timeout_s=5) as host:
        stack.kill("nats")
        await stack.wait_exited("nats")
        for call in (
            host.status,
            lambda: host.status(CARD),
            lambda: host.reset(CARD),
            lambda: host.reset(CARD, escalate=True),
            lambda: host.inject("dpc", CARD),
            lambda: host.inject("dpc", CARD, wait=True),
            lambda: enter(host.hold(CARD)),
            lambda: enter(host.drive(CARD, object())),
            lambda: anext(host.events()),
            lambda: anext(host.events(CARD, follow=True, since="now")),
        ):
            with pytest.raises(holdfast.Failure) as raised:
                await call()
            assert raised.value.code is holdfast.ExitCode.UNREACHABLE

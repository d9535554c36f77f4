"""A service that starts with other settings changes no limit of an existing event stream."""

import contextlib

import nats
import pytest

from holdfast.shared.protocol import subjects
from holdfast.shared.runtime import Settings, connect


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

"""A stolen service key can overwrite any record with garbage. The services survive, report and rewrite it."""

import pytest

from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import EventType
from tests.integration.bench import Bench, simulated_stack_fixture
from tests.integration.cli import Cli
from tests.integration.invariants import assert_kept, verdicts
from tests.integration.raw_client import raw_client_for
from tests.integration.slots import wait_for_state
from tests.simulated import simulated
from tests.topologies import slot

pytestmark = simulated("module")

PORT, CARD = "0000:00:01.0", "0000:01:00.0"
TOKENS = {PORT: "0000-00-01-0", CARD: "0000-01-00-0"}
# A JetStream API reply, which the server sends to any subject that the requester names.
JETSTREAM_REPLY = b'{"type":"io.nats.jetstream.api.v1.stream_info_response","total":0}'

bench = simulated_stack_fixture(slot(1), reconcile_s=2)


async def overwrite(bench: Bench, *keys: str) -> None:
    async with raw_client_for(bench) as client:
        for key in keys:
            await client.publish(f"$KV.{subjects.KV_BUCKET_NAME}.{key}", JETSTREAM_REPLY)
        await client.flush()


async def assert_recovers(bench: Bench) -> None:
    since = bench.mark()
    async with assert_kept(bench, PORT, resets=True):
        await bench.inject("dpc", PORT, reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)
        assert verdicts(await bench.wait_closed(PORT, started.lease)) == {CARD: "kept"}


async def is_registered(bench: Bench) -> bool | None:
    """Return True once the card's registry record is valid again."""
    entry = await bench.bus.get(subjects.device_key(bench.host, TOKENS[CARD]))
    return (entry is not None and entry.value != JETSTREAM_REPLY) or None


async def test_malformed_journal_stops_neither_hotplug_nor_recovery(bench: Bench) -> None:
    await assert_recovers(bench)
    await overwrite(bench, subjects.recovery_key(bench.host, TOKENS[PORT]))
    await bench.restart("hotplug")
    await bench.restart("coordinator")
    await bench.inject("remove", PORT)
    await wait_for_state(bench, PORT, "off")
    await bench.inject("insert", PORT)
    await wait_for_state(bench, PORT, "on")
    await assert_recovers(bench)


@pytest.mark.parametrize("service", ["hotplug", "coordinator"])
async def test_malformed_ownership_record_is_taken_over_after_timeout(bench: Bench, service: str) -> None:
    key = subjects.owner_key(bench.host, service)
    await overwrite(bench, key)

    async def owned() -> bool | None:
        entry = await bench.bus.get(key)
        return (entry is not None and entry.value != JETSTREAM_REPLY) or None

    await bench.eventually(owned, "an owner again")
    await assert_recovers(bench)


async def test_device_with_malformed_record_is_registered_at_restart(bench: Bench) -> None:
    await overwrite(bench, subjects.device_key(bench.host, TOKENS[CARD]))
    code, _, err = await Cli(bench).run("status")
    assert code == 0
    assert "malformed record" in err
    since = bench.mark()
    await bench.restart("hotplug")
    await bench.eventually(lambda: is_registered(bench), "the card is registered")
    await bench.wait_event(EventType.DEVICE_ADDED, PORT, since=since)
    await assert_recovers(bench)

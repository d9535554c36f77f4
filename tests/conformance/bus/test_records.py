"""Records and ownership, on NATS and in memory."""

import asyncio

import pytest
from nats.aio.client import Client

from holdfast.shared.protocol import decode
from holdfast.shared.protocol.records import OwnershipRecord
from holdfast.shared.runtime import Bus, BusUnreachable, NatsBus, NoReply, WrongRevision
from holdfast.shared.runtime.service import HostOwnership
from tests.conformance.bus.bench import TIMEOUT_S, Server, bus_to, owner
from tests.conftest import NatsServer


async def test_a_write_needs_the_revision_that_it_read(bus: Bus, host: str) -> None:
    key = f"device.{host}.x"
    assert await bus.get(key) is None
    first = await bus.put(key, owner("a"), revision=0)
    with pytest.raises(WrongRevision):
        await bus.put(key, owner("b"), revision=0)
    second = await bus.put(key, owner("c"), revision=first)
    with pytest.raises(WrongRevision):
        await bus.put(key, owner("d"), revision=first)
    entry = await bus.get(key)
    assert entry is not None
    assert (entry.key, decode(entry.value, OwnershipRecord), entry.revision) == (key, owner("c"), second)


async def test_p7_a_deposed_owner_is_refused_by_the_bucket(bus: Bus, host: str) -> None:
    owner_key, key = f"owner.{host}.hotplug", f"device.{host}.x"
    my_revision = await bus.put(owner_key, owner("me"), revision=0)
    await bus.put_if_owner(key, owner("by me"), owner_key=owner_key, owner_revision=my_revision)
    their_revision = await bus.put(owner_key, owner("them"), revision=my_revision)
    with pytest.raises(WrongRevision):
        await bus.put_if_owner(key, owner("zombie"), owner_key=owner_key, owner_revision=my_revision)
    await bus.put_if_owner(key, owner("by them"), owner_key=owner_key, owner_revision=their_revision)
    entry = await bus.get(key)
    assert entry is not None
    assert decode(entry.value, OwnershipRecord) == owner("by them")


async def test_deleted_record_is_absent_and_can_be_recreated(bus: Bus, raw_client: Client, host: str) -> None:
    """An operator's `nats kv del` leaves a tombstone."""
    key = f"device.{host}.x"
    await bus.put(key, owner("a"), revision=0)
    await (await raw_client.jetstream().key_value("PCIE")).delete(key)
    assert await bus.get(key) is None
    assert await bus.keys(f"device.{host}.") == ()
    revision = await bus.put(key, owner("b"), revision=0)
    entry = await bus.get(key)
    assert entry is not None
    assert entry.revision == revision


async def test_records_are_listed_by_whole_tokens_in_order(bus: NatsBus, host: str) -> None:
    for key in (f"device.{host}.b", f"device.{host}.a", f"device.{host}2.c", f"owner.{host}.aer"):
        await bus.put(key, owner(key), revision=0)
    assert [entry.key for entry in await bus.keys(f"device.{host}.")] == [f"device.{host}.a", f"device.{host}.b"]


async def test_write_with_a_lost_reply_is_confirmed_by_reading_back(
    bus: NatsBus, host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A lost reply does not mean a lost race."""
    publish = bus._records._publish
    lost = []

    async def lose_reply(subject: str, value: bytes, headers: dict[str, str]) -> int:
        lost.append(await publish(subject, value, headers))
        raise NoReply(subject)

    monkeypatch.setattr(bus._records, "_publish", lose_reply)
    assert await bus.put(f"device.{host}.x", owner("a"), revision=0) == lost[0]


async def test_unconfirmed_write_stays_unknown(bus: NatsBus, host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    revision = await bus.put(f"device.{host}.x", owner("a"), revision=0)

    async def not_sent(subject: str, *_: object) -> int:
        raise NoReply(subject)

    monkeypatch.setattr(bus._records, "_publish", not_sent)
    with pytest.raises(NoReply):
        await bus.put(f"device.{host}.x", owner("a"), revision=revision)


async def test_frozen_server_makes_writes_unknown_and_ownership_lapse(own_nats_server: NatsServer) -> None:
    """Only the owner's own timer can detect this."""
    async with bus_to(own_nats_server) as bus:
        ownership = HostOwnership(bus, "owner.lab.aer", "test-1", 1.0)
        await ownership.acquire()
        heartbeats = asyncio.create_task(ownership.send_heartbeats())
        own_nats_server.freeze()
        try:
            with pytest.raises((NoReply, BusUnreachable)):
                await bus.put("device.lab.x", owner("a"), revision=0)
            async with asyncio.timeout(TIMEOUT_S):
                await heartbeats
            assert not ownership.is_held
        finally:
            own_nats_server.thaw()
        async with asyncio.timeout(TIMEOUT_S):
            await ownership.acquire()


async def test_second_instance_takes_over_from_one_without_heartbeats(server: Server, host: str) -> None:
    key = f"owner.{host}.aer"
    async with bus_to(server, "a") as first_bus, bus_to(server, "b") as second_bus:
        first, second = HostOwnership(first_bus, key, "a", 0.5), HostOwnership(second_bus, key, "b", 0.5)
        await first.acquire()  # and never renews it
        async with asyncio.timeout(TIMEOUT_S):
            await second.acquire()
        with pytest.raises(WrongRevision):
            await first.put_if_owner(f"device.{host}.x", owner("zombie"))
        assert await second_bus.get(f"device.{host}.x") is None


async def test_a_listing_is_read_again_only_after_a_change(bus, raw_client, host, monkeypatch):
    prefix, get, reads = f"device.{host}.", bus._records.get, []

    async def count_read(key):
        reads.append(key)
        return await get(key)

    async def list_owners():
        reads.clear()
        return [decode(entry.value, OwnershipRecord).owner for entry in await bus.keys(prefix)]

    monkeypatch.setattr(bus._records, "get", count_read)
    revision = await bus.put(f"{prefix}a", owner("a"), revision=0)
    await bus.put(f"{prefix}b", owner("b"), revision=0)
    assert (await list_owners(), len(reads)) == (["a", "b"], 2)
    await bus.put(f"owner.{host}.aer", owner("other"), revision=0)
    assert (await list_owners(), len(reads)) == (["a", "b"], 0)
    await bus.put(f"{prefix}a", owner("changed"), revision=revision)
    assert await list_owners() == ["changed", "b"]
    await (await raw_client.jetstream().key_value("PCIE")).delete(f"{prefix}b")
    assert await list_owners() == ["changed"]

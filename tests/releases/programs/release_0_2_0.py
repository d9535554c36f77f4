"""A program for release 0.2.0. It must keep running unchanged against `holdfast up`."""

import asyncio
import os
from unittest.mock import create_autospec

import msgpack
import nats

import holdfast


async def main():
    async with holdfast.connect() as host:
        topology = await host.topology()
        port = next(function.address for function in topology if str(function.address) == "0000:00:02.0")
        assert len(type(topology).below(topology, port)) == 2
        outcome = await host.reset("3b:00.0", method="bus", domain=True)
        assert outcome.verdicts["0000:3b:00.0"] == "kept"
        async with host.hold("5e:00.0", quiet_errors=True) as hold:
            assert [lease.rank.name for lease in (await host.leases()).leases if lease.id in hold.leases] == ["HOLD"]
            heard = asyncio.Event()
            beating = asyncio.create_task(hold.beat_on(heard=lambda _: heard.set()))
            await heard.wait()
            beating.cancel()
        assert [fact async for fact in host.facts() if fact.lease == outcome.lease]
    await create_autospec(holdfast.HostClient, instance=True).enumerated()

    client = await nats.connect(os.environ["HOLDFAST_NATS_URL"])
    reply = await client.request("pcie.lab.fabric.leases", msgpack.packb({"trace_id": "7"}), timeout=30)
    assert "leases" in msgpack.unpackb(reply.data)
    await client.close()


asyncio.run(main())
with holdfast.hold("5e:00.0") as lease:
    pass
assert lease.outcomes["0000:5e:00.0"] == "kept"

"""A hold whose client has stopped sending heartbeats does not look alive."""

import asyncio

from holdfast.shared.pcie import Address
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.fabric import ClientHeartbeat, HeartbeatReply, Mode, Role, hash_client_key
from holdfast.shared.protocol.requests import AcceptReply, Hold
from tests.simulated import simulated
from tests.simulation.escalation.rig import start_rig

pytestmark = simulated()
SILENT = "no heartbeat from the client"


async def test_lease_list_and_doctor_show_a_silent_client_and_the_end_of_its_hold():
    async with start_rig("in_band", Mode.OWN) as rig:
        bus, host = rig.connect().bus, rig.stack.host
        request = Hold(port=Address.parse(rig.seat.port), client=hash_client_key("key"))
        accepted = await bus.request(subjects.coordinator(host, "hold"), request, AcceptReply, timeout_s=5)
        heartbeat = ClientHeartbeat(lease=accepted.lease, key="key", timeout_s=300)
        await bus.request(subjects.command(host, Role.OPERATOR, "beat"), heartbeat, HeartbeatReply, timeout_s=5)

        async def read_outputs():
            results = [await rig.stack.run_cli(*command) for command in (("lease", "list"), ("doctor",))]
            return [" ".join((output + errors).split()) for _, output, errors in results]

        assert not any(SILENT in output for output in await read_outputs())
        await asyncio.sleep(30)
        for output in await read_outputs():
            assert SILENT in output
            assert f"{rig.seat.port} is unmasked at " in output
        await asyncio.sleep(300)
        assert not (await rig.bench.leases()).leases

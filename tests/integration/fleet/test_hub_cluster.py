"""A hub of three servers loses one, and keeps every event once."""

import pytest

from .rig import BareHost, Fleet, eventually
from .test_hub import heard

pytestmark = pytest.mark.timeout(900)


async def test_a_cluster_survives_the_loss_of_the_server_that_a_host_is_connected_to(tmp_path):
    async with Fleet(tmp_path, size=3) as fleet, BareHost(tmp_path / "a", await fleet.add("a")) as host:
        await host.create_stream()

        async def has_stored(*sequences):
            out, _ = await fleet.on_hub("history", "--host", "a", "--verbose", "--json", code=None)
            return [int(line.partition('"seq":')[2].partition(",")[0]) for line in out.splitlines()] == [*sequences]

        await host.store_event(1)
        await eventually(lambda: has_stored(1), "the first event")
        (connected,) = (server for server in fleet.servers if "Leafnode connection created" in server.log.read_text())
        connected.kill()
        await host.store_event(2)
        await eventually(lambda: has_stored(1, 2), "the second event")
        assert (await heard(fleet, host))["health"] == "healthy"

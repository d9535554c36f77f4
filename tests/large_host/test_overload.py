"""Many ports fail at once on a host that has little CPU time left. ROUNDS repeats it."""

import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack

import pytest

from holdfast.services.laboratory.simulation.invariants.results import check_one_result_each
from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from holdfast.shared.protocol.events import EventType
from tests.integration.bench import Bench
from tests.topologies import card, function

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(900)]
PORTS = [f"0000:00:{1 + number // 8:02x}.{number % 8}" for number in range(80)]
BUSY_LOOPS = 20


@pytest.mark.parametrize("_round", range(int(os.environ.get("ROUNDS", "1"))))
@pytest.mark.usefixtures("_round")
async def test_p13_every_driver_gets_its_callbacks_and_every_recovery_one_result(tmp_path):
    topology = tmp_path / "topology.toml"
    topology.write_text(
        "".join(
            function(port, "root_port", bus=[bus, bus], dpc=True, slot={"number": bus}) + card(bus)
            for bus, port in enumerate(PORTS, 1)
        )
    )
    async with Bench(SubprocessStack(topology, state_dir=tmp_path / "state")) as bench:

        async def have_all_ended():
            events = bench.events()
            resumed = {event.port for event in bench.events(EventType.RECOVERY_VOTE) if event.data["step"] == "resume"}
            return (len(resumed) == len(PORTS) and not [*check_one_result_each(events)]) or None

        with ExitStack() as loops:
            for port in PORTS:
                await bench.inject("dpc", port, reason="uncorrectable", after_s=3.0)
            for _ in range(BUSY_LOOPS):
                loops.callback(loops.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"])).kill)  # noqa: ASYNC220
            await bench.eventually(have_all_ended, "the end of every recovery", 600)
        takeovers = Counter(event.lease for event in bench.events(EventType.LEASE_TAKEN_OVER))
        assert max(takeovers.values(), default=0) <= 2, takeovers  # by the fabric, and back

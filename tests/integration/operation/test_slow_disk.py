"""P2 and P7 if the fabric's disk hangs for ten seconds during a recovery and then resumes."""

from collections.abc import AsyncIterator
from typing import Final

import pytest
import pytest_asyncio

from holdfast.shared.protocol.events import EventType
from tests.integration.bench import Bench, make_bench
from tests.integration.conftest import TOPOLOGIES
from tests.integration.invariants import assert_kept, verdicts

pytestmark = pytest.mark.asyncio(loop_scope="module")

PORT: Final = "0000:00:01.0"
DRIVE: Final = "0000:01:00.0"
HANG_S: Final = 10  # longer than the heartbeat timeout plus the grace period
_SHORT_TIMEOUTS: Final = {"HOLDFAST_ALLOWED_S": "2", "HOLDFAST_GRACE_S": "5"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def bench(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Bench]:
    """A stack whose fabric blocks for `HANG_S` while it records the start of a procedure in its ledger."""
    failpoint = {"fabric": {"HOLDFAST_FAILPOINTS": f"ledger.procedure_started:delay={HANG_S}"}}
    topology, directory = (TOPOLOGIES / "bench.toml").read_text(), tmp_path_factory.mktemp("slow")
    async with make_bench(topology, directory, environment=_SHORT_TIMEOUTS, service_environments=failpoint) as running:
        yield running


async def test_p7_fabric_does_not_expire_leases_because_its_own_disk_hung(bench: Bench) -> None:
    """The coordinator waits for it, and keeps its lease."""
    since = bench.mark()
    async with assert_kept(bench, PORT, resets=True):
        await bench.inject("dpc", PORT, reason="uncorrectable")
        started = await bench.wait_event(EventType.RECOVERY_STARTED, PORT, since=since)
        closed = await bench.wait_closed(PORT, started.lease)
        assert verdicts(closed) == {DRIVE: "kept"}
    assert closed.details.duration_s >= HANG_S, "it did not hang"
    assert not bench.events(EventType.LEASE_TAKEN_OVER, PORT, since)

"""`python -m services.fabric --put-back`, which the unit runs when the fabric will not be restarted."""

import json
from pathlib import Path

import pytest

from holdfast.services.laboratory.stack.subprocess_stack import NATS_PROCESS_NAME
from holdfast.shared.protocol.events import EventType
from tests.integration.bench import make_bench
from tests.integration.conftest import TOPOLOGIES
from tests.integration.service_process import run_python

pytestmark = pytest.mark.asyncio

PORT = "00:01.0"


async def test_p2_port_is_unmasked_after_fabric_coordinator_and_nats_die(tmp_path: Path) -> None:
    topology = (TOPOLOGIES / "bench.toml").read_text()
    async with make_bench(
        topology, tmp_path, environment={"HOLDFAST_ALLOWED_S": "2", "HOLDFAST_GRACE_S": "1"}
    ) as bench:
        original = await bench.slot_control(PORT)
        await bench.hang_driver("01:00.0", "error_detected")
        await bench.inject("dpc", PORT, reason="uncorrectable")
        await bench.wait_event(EventType.LEASE_MASKED, PORT)
        assert await bench.slot_control(PORT) != original
        for service in ("coordinator", "fabric", NATS_PROCESS_NAME):
            bench.kill(service)
            await bench.stack.wait_exited(service)

        environment = bench.stack._process_environment("fabric", "fabric")
        code, out, error = await run_python("-m", "services.fabric", "--put-back", environ=environment)
        assert code == 0, out + error

        ledger = environment["HOLDFAST_LEDGER"]
        _, output, _ = await run_python("-m", "services.fabric.ledger", "show", ledger, "--json", environ={})
        assert json.loads(output)["leases"] == []
        for service in (NATS_PROCESS_NAME, "fabric"):
            await bench.restart(service)
        assert await bench.slot_control(PORT) == original
        await bench.restart("coordinator")

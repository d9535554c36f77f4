"""`doctor`, `status`, /readyz and the metrics on real processes: none says healthy while a process is down."""

import json
import signal

import pytest

from holdfast.services.laboratory.stack.subprocess_stack import NATS_PROCESS_NAME
from holdfast.shared.client import assess_services, connect_to_host
from holdfast.shared.health import Health
from tests.integration.bench import stack_fixture
from tests.integration.conftest import TOPOLOGIES
from tests.integration.health import run_doctor, wait_for_health

pytestmark = pytest.mark.asyncio(loop_scope="module")

SERVICE_USERS = [
    "coordinator",
    "fabric",
    *(pytest.param(name, marks=pytest.mark.campaign) for name in ("hotplug", "aer", "dpc", "machine")),
]
FAULTS = pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["stopped", "frozen"])

bench = stack_fixture((TOPOLOGIES / "bench.toml").read_text())


async def inflict(bench, name, fault):
    bench.kill(name, fault)
    if fault is signal.SIGKILL:
        await bench.stack.wait_exited(name)


async def repair(bench, name, fault):
    if fault is signal.SIGKILL:
        await bench.restart(name)
    else:
        bench.kill(name, signal.SIGCONT)
    await wait_for_health(bench, Health.HEALTHY)


async def test_healthy_stack_is_healthy_everywhere(bench):
    await wait_for_health(bench, Health.HEALTHY)
    code, rows = await run_doctor(bench)
    assert (code, {row["grade"] for row in rows.values()}) == (0, {"ok"})
    assert rows["ledger"]["says"] == "writable"
    status = json.loads((await bench.stack.run_command("status", "--json")).output)
    assert (status["health"], status["problems"]) == ("healthy", [])
    assert {row["health"] for row in (*status["services"], *status["ports"])} == {"healthy"}


@FAULTS
@pytest.mark.parametrize("service", SERVICE_USERS)
async def test_doctor_names_the_service_that_is_down(bench, service, fault):
    await inflict(bench, service, fault)
    try:
        code, rows = await run_doctor(bench)
    finally:
        await repair(bench, service, fault)
    assert (code, rows[f"service {service}"]["grade"], rows["bus"]["grade"]) == (8, "bad", "ok")
    assert rows["health"]["says"].startswith("failed: ")


async def test_status_is_failed_without_a_coordinator(bench):
    await inflict(bench, "coordinator", signal.SIGKILL)
    try:
        status = json.loads((await bench.stack.run_command("status", "--json")).output)
    finally:
        await repair(bench, "coordinator", signal.SIGKILL)
    assert status["health"] == "failed"
    assert [problem["component"] for problem in status["problems"]] == ["coordinator"]


@FAULTS
async def test_nats_is_blamed_only_for_its_own_failure(bench, fault):
    async with connect_to_host(bench.stack.url, bench.host) as session:
        await inflict(bench, NATS_PROCESS_NAME, fault)
        try:
            result = await bench.stack.run_command("doctor")
            assessments = await assess_services(session)
        finally:
            await repair(bench, NATS_PROCESS_NAME, fault)
    assert [(item.component, item.health) for item in assessments] == [("NATS", Health.FAILED)]
    assert result.exit_code == 8
    assert "NATS" in result.output


async def test_powered_off_and_emptied_slots_are_healthy(bench):
    port = "0000:00:01.0"

    async def wait_for_reason(reasons):
        async def has_reason():
            (row,) = (await session.status(port)).ports
            return (row.health is Health.HEALTHY and row.reason in reasons) or None

        await bench.eventually(has_reason, f"{port} is {reasons}")

    async with connect_to_host(bench.stack.url, bench.host) as session:
        assert (await bench.stack.run_command("power", "off", port)).exit_code == 0
        await wait_for_reason({"powered off"})
        await bench.inject("remove", port)
        await wait_for_reason({"powered off", "empty"})

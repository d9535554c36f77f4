"""The service framework in a real process: startup, standby, loss of ownership and shutdown."""

import signal
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import nats
import pytest

from holdfast.shared.base.version import __version__
from holdfast.shared.protocol import decode
from holdfast.shared.protocol.records import OwnershipRecord
from tests.conftest import NatsServer
from tests.integration.service_process import TEST_SERVICE_SOURCE, StartService, run_python, service_starter

UNREACHABLE_URL = "nats://127.0.0.1:9"


@pytest.fixture
async def start(nats_server: NatsServer, request: pytest.FixtureRequest) -> AsyncIterator[StartService]:
    """Return a function that starts services for a host that only this test uses."""
    async with service_starter(nats_server.url, request.node.name) as start_one:
        yield start_one


async def read_owner(server: NatsServer, host: str) -> OwnershipRecord:
    client = await nats.connect(server.url)
    entry = await client.jetstream().get_last_msg("KV_PCIE", f"$KV.PCIE.owner.{host}.aer")
    await client.close()
    assert entry.data is not None
    record: OwnershipRecord = decode(entry.data, OwnershipRecord)
    return record


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_stop_signal_finishes_work_releases_the_host_and_exits_0(
    start: StartService, nats_server: NatsServer, number: signal.Signals
) -> None:
    service = await start()
    ready = await service.wait_for_log("ready")
    assert (ready["service"], ready["level"]) == ("aer", "info")
    assert service.lines[0]["version"] == __version__
    assert not (await read_owner(nats_server, ready["host"])).released
    service.process.send_signal(number)
    await service.wait_for_log("link.down")
    assert await service.wait_exited() == 0
    assert (await read_owner(nats_server, ready["host"])).released


async def test_a_standby_takes_over_at_once_when_the_owner_stops(start: StartService) -> None:
    first = await start("aer-1")
    await first.wait_for_log("ready")
    second = await start("aer-2")
    assert (await second.wait_for_log("standby"))["owner"].startswith("aer-1:")
    first.process.terminate()
    assert await first.wait_exited() == 0
    await second.wait_for_log("ready")


async def test_a_standby_takes_over_from_an_owner_that_was_killed(start: StartService) -> None:
    first = await start("aer-1")
    await first.wait_for_log("ready")
    second = await start("aer-2")
    await second.wait_for_log("standby")
    first.process.kill()
    await second.wait_for_log("ready")


async def test_owner_frozen_too_long_resumes_as_standby(start: StartService) -> None:
    first = await start("aer-1")
    await first.wait_for_log("ready")
    second = await start("aer-2")
    await second.wait_for_log("standby")
    first.process.send_signal(signal.SIGSTOP)
    await second.wait_for_log("ready")
    first.process.send_signal(signal.SIGCONT)
    await first.wait_for_log("ownership lost")
    assert (await first.wait_for_log("standby"))["owner"].startswith("aer-2:")
    first.process.terminate()
    assert await first.wait_exited() == 0


async def test_instances_without_ownership_are_both_ready(start: StartService) -> None:
    first, second = await start("aer-1", OWNED="0"), await start("aer-2", OWNED="0")
    await first.wait_for_log("ready")
    await second.wait_for_log("ready")


async def test_crashed_runner_is_restarted(start: StartService) -> None:
    service = await start(WRONG="crash once")
    crash = await service.wait_for_log("service crashed, restarting")
    assert crash["exception"][0]["exc_value"] == "a bug"
    await service.wait_for_log("ready")


async def test_fatal_error_is_logged_and_sets_the_exit_code(start: StartService) -> None:
    service = await start(WRONG="fatal")
    assert (await service.wait_for_log("fatal, exiting"))["error"] == "the ledger is torn"
    assert await service.wait_exited() == 9


async def test_a_runner_that_does_not_stop_is_cancelled(start: StartService) -> None:
    service = await start(WRONG="deaf")
    await service.wait_for_log("ready")
    service.process.terminate()
    await service.wait_for_log("cancelling")
    assert await service.wait_exited() == 0


async def test_a_second_signal_ends_the_process_at_once(start: StartService) -> None:
    service = await start(WRONG="deaf")
    await service.wait_for_log("ready")
    service.process.terminate()
    await service.wait_for_log("stopping")
    service.process.terminate()
    assert await service.wait_exited() == 128 + signal.SIGTERM


async def test_service_without_nats_logs_retries_and_can_be_stopped(start: StartService) -> None:
    service = await start(HOLDFAST_NATS_URL=UNREACHABLE_URL)
    assert (await service.wait_for_log("cannot connect to NATS, retrying"))["url"] == UNREACHABLE_URL
    service.process.terminate()
    assert await service.wait_exited() == 0


async def test_service_that_cannot_reach_subjects_the_url_and_exits(start: StartService) -> None:
    service = await start(HOLDFAST_NATS_URL=UNREACHABLE_URL)
    fatal = await service.wait_for_log("fatal, exiting")
    assert UNREACHABLE_URL in fatal["error"]
    assert "HOLDFAST_NATS_URL" in fatal["error"]
    assert await service.wait_exited() == 8


async def test_wrong_library_version_is_reported_before_startup(tmp_path: Path) -> None:
    """pip leaves this state if another program has required an older version."""
    dist_info = tmp_path / "nats_py-2.9.1.dist-info"
    dist_info.mkdir()
    (dist_info / "METADATA").write_text("Metadata-Version: 2.1\nName: nats-py\nVersion: 2.9.1\n")
    code, _, stderr = await run_python("-c", TEST_SERVICE_SOURCE, environ={"PYTHONPATH": str(tmp_path)})
    assert "nats-py<2.18,>=2.17 (2.9.1 is installed)" in stderr
    assert "pip install 'nats-py<2.18,>=2.17'" in stderr
    assert code == 2


async def test_service_locked_out_of_nats_exits_for_its_supervisor(
    start: StartService, own_nats_server: NatsServer
) -> None:
    """After some kinds of disconnect the NATS client does not reconnect."""
    service = await start(HOLDFAST_NATS_URL=own_nats_server.url)
    await service.wait_for_log("ready")
    own_nats_server.reload('authorization { user: "somebody", password: "else" }')
    await service.wait_for_log("the NATS connection was closed permanently")
    assert await service.wait_exited() == 8


async def test_service_keeps_its_host_through_a_short_nats_outage(
    start: StartService, own_nats_server: NatsServer
) -> None:
    service = await start(HOLDFAST_NATS_URL=own_nats_server.url, HOLDFAST_OWNER_S="20")
    await service.wait_for_log("ready")
    own_nats_server.kill()
    own_nats_server.start()
    await service.wait_for_log("bus reconnected")
    service.process.terminate()
    assert await service.wait_exited() == 0
    assert (await read_owner(own_nats_server, service.lines[0]["hosts"][0])).released
    assert "ownership lost" not in {line["event"] for line in service.lines}


async def test_bad_settings_are_explained_without_a_traceback() -> None:
    code, _, error = await run_python("-c", TEST_SERVICE_SOURCE, environ={"HOLDFAST_OWNER_S": "soon"})
    assert code == 2
    assert "HOLDFAST_OWNER_S='soon' is not a number above 0" in error
    assert "Traceback" not in error


async def test_the_settings_can_be_printed() -> None:
    code, out, _ = await run_python("-c", TEST_SERVICE_SOURCE, "--print-config", environ={"HOLDFAST_HOSTS": "a,b"})
    assert code == 0
    config = msgspec.json.decode(out)
    assert config["hosts"] == ["a", "b"]
    assert config["allowed_s"] == 5.0


async def test_a_service_refuses_to_start_without_its_assertions() -> None:
    code, _, error = await run_python("-O", "-c", TEST_SERVICE_SOURCE, environ={})
    assert code == 2
    assert "assertions" in error

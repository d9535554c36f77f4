"""One search of the services' logs, for a lease id or an address, finds a whole recovery and its cause."""

import json
from pathlib import Path

import pytest

from holdfast.shared.protocol.events import EventType
from tests.integration.conftest import TOPOLOGIES

STAGES = {"recovery.requested", "lease.opened", "lease.masked", "recovery.vote", "lease.unmasked", "recovery.closed"}
# Port, endpoint, the service that detects a fatal error there, its event, and its description of the cause.
CASES = (
    ("0000:00:02.0", "0000:02:00.1", "dpc", "containment.entered", "ERR_FATAL received from 0000:02:00.1"),
    ("0000:00:03.0", "0000:03:00.0", "aer", "error.fatal", "MalfTLP"),
)


def grep(directory: Path, text: str) -> list[dict]:
    return [
        json.loads(line) for file in directory.glob("*.log") for line in file.read_text().splitlines() if text in line
    ]


async def test_grep_finds_the_whole_recovery(start_stack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOLDFAST_LOG_FORMAT", "console")  # a stack must start all the same
    logs = tmp_path / "logs"
    bench = await start_stack((TOPOLOGIES / "bench.toml").read_text(), environment={"HOLDFAST_LOG_DIR": str(logs)})
    leases = []
    for port, endpoint, *_ in CASES:
        since = bench.mark()
        await bench.inject("error", endpoint, names=["MalfTLP"])
        leases.append((await bench.wait_event(EventType.RECOVERY_CLOSED, port, since=since)).lease)
        await bench.wait_event(EventType.DEVICE_KEPT, port, since=since)
    await bench.stack.stop()

    for lease, (port, endpoint, service, event, cause) in zip(leases, CASES, strict=True):
        for text in (lease, port, endpoint):
            found = grep(logs, text)
            assert {line["event"] for line in found if line.get("lease") == lease} >= STAGES, text
            assert {line["service"] for line in found} >= {service, "fabric", "coordinator", "hotplug"}, text
            (requested,) = [line for line in found if line["event"] == "recovery.requested"]
            assert (requested["service"], cause in " ".join(requested["text"])) == (service, True)
        assert [line["level"] for line in grep(logs, endpoint) if line["event"] == event] == ["error"]

"""Only the topology decides whether a stack drives the simulator or this host."""

from pathlib import Path

import pytest

from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.runtime import HardwareKind, Settings

OF_A_REAL_HOST = {"HOLDFAST_HARDWARE": "linux", "HOLDFAST_MODE": "own", "HOLDFAST_OWN": "0000:00:01.0"}


@pytest.mark.parametrize("environment", [{}, {"HOLDFAST_HARDWARE": "linux"}], ids=["inherited", "also passed"])
async def test_simulated_stack_never_gets_real_hardware(monkeypatch: pytest.MonkeyPatch, environment: dict[str, str]):
    for name, value in OF_A_REAL_HOST.items():
        monkeypatch.setenv(name, value)
    stack = SubprocessStack(Path("lab.toml"), environment=environment)
    stack.url = "nats://127.0.0.1:1"  # only parsed
    try:
        for service in stack.services:
            settings = Settings.from_env(service, stack._process_environment(service, service))
            assert (settings.hardware, settings.mode) == (HardwareKind.SIMULATOR, Mode.OBSERVE)
    finally:
        await stack.stop()

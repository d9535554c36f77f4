"""A replay states that it was a simulation, and which modes would give its result on a real host."""

import json

import pytest

from holdfast.services.laboratory.replay import command
from holdfast.services.laboratory.replay.real_host import predict_real_host_results
from holdfast.services.laboratory.stack.device_results import DeviceResult
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import RecoveryClosed
from holdfast.shared.protocol.fabric import Mode, Verdict
from tests.unit.console.event_factory import build_event

FIRST, SECOND = Address.parse("0000:01:00.0"), Address.parse("0000:01:00.1")


def test_demo_names_mode_protect_after_the_device_table(capsys: pytest.CaptureFixture[str]) -> None:
    command.demo(simulate=True)

    output = " ".join(capsys.readouterr().out.split())
    _, after_table = output.split("HOLDFAST (SIMULATED)")
    assert "This was a simulation" in after_table
    assert "mode protect gives this result" in after_table
    assert "make demo-guest" in after_table


def test_demo_introduces_its_log_fits_100_columns_and_ends_with_a_next_step(capsys) -> None:
    command.demo(simulate=True)

    output = capsys.readouterr().out
    lines = output.splitlines()
    assert "real kernel log" in lines[0]
    assert "skipped line" not in output
    assert "LINUX (RECORDED LOG)" in output
    assert [line for line in lines if len(line) > 100] == []
    assert lines[-2].endswith("holdfast up")


def test_demo_json_names_mode_protect(capsys: pytest.CaptureFixture[str]) -> None:
    command.demo(as_json=True, simulate=True)

    document = json.loads(capsys.readouterr().out)
    assert [device["modes"] for device in document["real_host"]] == [["protect"]] * len(document["devices"])


@pytest.mark.parametrize(("fate", "modes"), [(DeviceResult.REMOVED, tuple(Mode)), (DeviceResult.QUARANTINED, ())])
def test_removal_needs_no_mode_and_quarantine_is_simulator_only(fate: DeviceResult, modes: tuple[Mode, ...]) -> None:
    (result,) = predict_real_host_results({FIRST: fate}, (), {})

    assert result.modes == modes


def test_partial_recovery_is_simulator_only() -> None:
    verdicts = {str(FIRST): Verdict.KEPT, str(SECOND): Verdict.FAILED}
    closed = build_event(RecoveryClosed, lease="L1", cause="dpc", verdicts=verdicts)

    kept, _ = predict_real_host_results({FIRST: DeviceResult.KEPT, SECOND: DeviceResult.FAILED}, (closed,), {})

    assert kept.modes == ()
    assert "only the simulator" in kept.explanation

"""The result for each device under the kernel that wrote the log."""

import io
from pathlib import Path

import pytest

from holdfast.services.laboratory.replay.kernel_results import (
    classify_kernel_result,
    kernel_timeline_markers,
)
from holdfast.services.laboratory.replay.plan import make_replay_plans
from holdfast.services.laboratory.stack.device_results import DeviceResult
from holdfast.shared import kernel_log
from holdfast.shared.diagnosis import classify_line
from holdfast.shared.kernel_log import read_logs
from holdfast.shared.pcie import Address
from tests.unit.console.logs import DATA, DMESG, load

FUNCTION = Address.parse("0000:01:00.0")


def kernel_results(path: Path) -> dict[str, tuple[DeviceResult, str]]:
    replay = make_replay_plans(kernel_log.parse_log(path.read_text(), path.name, classify_line))[0]
    return {str(function): classify_kernel_result(replay, function) for function in replay.ports_by_endpoint}


def test_log_03_kernel_lost_both_functions_after_4_s() -> None:
    verdicts = kernel_results(DATA / "03.txt")

    assert verdicts["0004:01:00.0"] == (
        DeviceResult.LOST,
        (
            "pciehp began removal (Link Down) 4.2 s after the error (line 21); removed (line 30); "
            "device recovery failed (line 32)"
        ),
    )
    assert verdicts["0004:01:00.1"] == (
        DeviceResult.LOST,
        (
            "pciehp began removal (Link Down) 4.2 s after the error (line 21); removed (line 29); "
            "device recovery failed (line 32)"
        ),
    )


def test_log_01_kernel_removed_and_readded_the_recovered_device() -> None:
    result, why = kernel_results(DATA / "01.txt")["0000:ab:00.0"]

    assert result is DeviceResult.LOST
    assert why.startswith("pciehp began removal (Card not present) 0.4 s after the error (line 19); removed (line 20)")
    assert why.endswith("device recovery successful (line 29); added again as nvme10 (line 43)")


def test_log_08_link_that_never_came_back_is_a_removal() -> None:
    assert kernel_results(DMESG / "08.txt")["0000:04:00.0"][0] is DeviceResult.REMOVED


def test_log_07_nested_slots_were_lost_and_the_missing_device_failed() -> None:
    results = {function: result for function, (result, _) in kernel_results(DMESG / "07.txt").items()}

    assert results.pop("0000:79:00.0") is DeviceResult.FAILED
    assert list(results.values()) == [DeviceResult.LOST] * 4


def test_result_is_unknown_only_if_the_log_ends_before_any_outcome(tmp_path) -> None:
    assert kernel_results(DMESG / "18.txt")["0000:02:00.0"][0] is DeviceResult.FAILED  # it has fallen off the bus
    (tmp_path / "cut").write_text((DMESG / "18.txt").read_text().partition("[74889.644138]")[0])
    assert [*kernel_results(tmp_path / "cut").values()] == [(DeviceResult.UNKNOWN, "the log does not show the outcome")]


def test_recovery_without_removal_is_kept_or_failed_as_logged() -> None:
    start = "pcieport 0000:00:01.0: DPC: containment event, status:0x1f01 source:0x0000\nnvme 0000:01:00.0: x\n"
    for word, result in (("successful", DeviceResult.KEPT), ("failed", DeviceResult.FAILED)):
        log = kernel_log.parse_log(f"{start}pcieport 0000:00:01.0: AER: device recovery {word}\n", "short.log")
        assert classify_kernel_result(make_replay_plans(log)[0], FUNCTION)[0] is result


def test_recovered_but_broken_device_has_failed_as_in_explain() -> None:
    log = next(
        read_logs(
            io.BytesIO(
                b"pcieport 0000:00:01.0: DPC: containment event, status:0x1f01 source:0x0000\n"
                b"pcieport 0000:00:01.0: AER: Root Port link has been reset\n"
                b"mlx4_core 0000:01:00.0: mlx4_pci_resume: mlx4_load_one failed, err=-22\n"
                b"pcieport 0000:00:01.0: AER: device recovery successful\n"
            ),
            "dead.log",
            classify_line,
        )
    )

    assert classify_kernel_result(make_replay_plans(log)[0], FUNCTION)[0] is DeviceResult.FAILED


def test_kernel_marks_start_at_the_failure_of_the_last_recovery() -> None:
    """Log 15: the second link down was at 140.167, the failed recovery that follows it ended at 141.651."""
    assert list(kernel_timeline_markers(make_replay_plans(load(DMESG / "15.txt"))[0])) == [(1.484, "recovery failed")]
    assert next(kernel_timeline_markers(make_replay_plans(load(DATA / "03.txt"))[0])) == (4.189, "Link Down")


def test_a_drive_that_the_log_knows_only_by_name_has_the_state_that_explain_gives_it(tmp_path):
    (tmp_path / "log").write_text(
        "[ 3.0] nvme 0000:01:00.0: enabling device (0140 -> 0142)\n"
        "[ 3.1] nvme 0000:77:00.0: enabling device (0140 -> 0142)\n"
        "[90.0] pcieport 0000:00:01.0: AER: Uncorrected (Fatal) error received: 0000:00:01.0\n"
        "[90.1] nvme nvme5: frozen state error detected, reset controller\n"
        "[91.1] pcieport 0000:00:01.0: AER: device recovery successful\n"
        "[91.3] nvme nvme5: Disabling device after reset failure: -19\n"
    )
    ((result, why),) = kernel_results(tmp_path / "log").values()
    assert (result, "Disabling device" in why) == (DeviceResult.FAILED, True)


@pytest.mark.parametrize(
    ("end", "dead_drive", "result"),
    [
        ("failed", "nvme9", DeviceResult.FAILED),
        ("successful", "nvme5", DeviceResult.FAILED),
        ("successful", "nvme9", DeviceResult.KEPT),
    ],
)
def test_neither_a_rescan_nor_another_drive_changes_the_result(tmp_path, end, dead_drive, result):
    (tmp_path / "log").write_text(
        "[ 1.0] pci 0000:00:01.0: PCI bridge to [bus 01]\n"
        "[ 3.0] nvme nvme5: pci function 0000:01:00.0\n"
        "[90.0] pcieport 0000:00:01.0: AER: Uncorrected (Fatal) error received: 0000:00:01.0\n"
        "[90.1] nvme nvme5: frozen state error detected, reset controller\n"
        "[91.0] nvme nvme5: restart after slot reset\n"
        f"[91.1] pcieport 0000:00:01.0: AER: device recovery {end}\n"
        f"[91.3] nvme {dead_drive}: Disabling device after reset failure: -19\n"
        "[400.0] pci 0000:01:00.0: [144d:a826] type 00 class 0x010802\n"
        "[400.1] nvme nvme6: pci function 0000:01:00.0\n"
        "[400.3] nvme nvme6: 32/0/0 default/read/poll queues\n"
    )
    assert kernel_results(tmp_path / "log")[str(FUNCTION)][0] is result


@pytest.mark.parametrize(
    "messages",
    [
        ["pciehp: Slot(3): Card not present"],
        ["pciehp: Slot(3): Link Down"],
        ["pciehp: Slot(3): Power fault"],
        [
            "pciehp: Slot(3): Link Down",
            "DPC: containment event, status:0x1f01 source:0x0000",
            "AER: device recovery successful",
        ],
    ],
)
def test_card_that_pciehp_has_added_again_was_not_kept(tmp_path, messages):
    (tmp_path / "log").write_text(
        "".join(f"[90.{number}] pcieport 0000:00:01.0: {text}\n" for number, text in enumerate(messages))
        + "[120.0] pcieport 0000:00:01.0: pciehp: Slot(3): Card present\n"
        "[120.2] pci 0000:01:00.0: [144d:a826] type 00 class 0x010802\n"
        "[120.3] nvme nvme6: pci function 0000:01:00.0\n"
        "[120.5] nvme nvme6: 32/0/0 default/read/poll queues\n"
    )
    result, why = kernel_results(tmp_path / "log")[str(FUNCTION)]
    assert result is DeviceResult.LOST
    assert "added again as nvme6" in why
    assert "after the error" not in why

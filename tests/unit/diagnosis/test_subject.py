"""The headline names the right device and claims only what the log shows, and the advice fits that device."""

import pytest

from holdfast.shared.diagnosis import FunctionState
from tests.unit.diagnosis.logged_cases import diagnose_text

PORT, NIC, GPU = "0000:40:02.0", "0000:47:00.0", "0000:44:00.0"


def diagnose(*lines):
    return diagnose_text("".join(f"[ {900 + number / 2:f}] {line}\n" for number, line in enumerate(lines)))


def state_of(diagnosis, name):
    return next(status.state for status in diagnosis.functions if status.name == name)


NIC_LOST = f"igb {NIC} eth0: PCIe link lost"
NIC_RESTARTED = (
    f"mlx5_core {NIC}: mlx5_pci_slot_reset Device state = 1 pci_status: 1. Exit, err = 0, result = 5, recovered"
)


def crash_in(module):
    return (
        "BUG: kernel NULL pointer dereference, address: 0000000000000008",
        "Oops: 0000 [#1] SMP",
        f"RIP: 0010:do_work+0x10/0x60 [{module}]",
        "Kernel panic - not syncing: Fatal exception",
    )


@pytest.mark.parametrize(
    ("trouble", "module", "is_hung"),
    [
        (NIC_RESTARTED, "nvidia", False),
        (NIC_RESTARTED, "zfs", False),
        (NIC_LOST, "amdgpu", False),
        (NIC_LOST, "acme", False),
        (NIC_RESTARTED, "mlx5_ib", True),
        (NIC_LOST, "igb", True),
        (NIC_LOST, "bonding", True),
    ],
)
def test_module_in_the_trace_decides_which_device_a_crash_is_about(trouble, module, is_hung):
    diagnosis = diagnose("acme 0000:02:00.0: enabling device (0000 -> 0002)", trouble, *crash_in(module))
    assert (state_of(diagnosis, NIC) is FunctionState.HUNG) == is_hung
    assert "host_panic" in {finding.kind for finding in diagnosis.findings}


RECOVERY = (
    f"pcieport {PORT}: AER: Uncorrected (Non-Fatal) error received: {PORT}",
    f"tg3 {NIC} eno5: PCI I/O error detected",
    f"pcieport {PORT}: AER: device recovery failed",
)
CONTAINMENT = (
    f"pcieport {PORT}: DPC: containment event, status:0x1f01 source:0x0000",
    f"snd_hda_intel {NIC}: AER: can't recover (no error_detected callback)",
    f"pcieport {PORT}: AER: device recovery failed",
)
FILLER = ("br0: port 1(veth0) entered forwarding state",) * 12


@pytest.mark.parametrize("recovery", [RECOVERY, CONTAINMENT], ids=["AER", "DPC"])
@pytest.mark.parametrize(
    ("line", "leader"),
    [
        (f"acme {GPU}: status register reads 0xffffffff", GPU),
        (f"megaraid_sas {GPU}: FW in FAULT state Fault code:0x10000", GPU),
        (f"amdgpu {GPU}: amdgpu: ring sdma0 timeout, signaled seq=1, emitted seq=3", GPU),
        (f"acme {GPU}: could not add a filter", NIC),
        ("acme 0000:03:00.0: status register reads 0xffffffff", NIC),
    ],
    ids=["all ones", "known failure", "timeout", "no silence", "not below the port"],
)
def test_device_that_went_silent_first_leads(recovery, line, leader):
    diagnosis = diagnose(line, *FILLER, *recovery)
    assert diagnosis.summary.startswith(leader)
    assert state_of(diagnosis, NIC) is FunctionState.FAILED


@pytest.mark.parametrize(
    "lines",
    [
        CONTAINMENT,
        (
            f"pcieport {PORT}: AER: Uncorrected (Fatal) error received: {NIC}",
            f"xdma {NIC}: device has no AER-aware driver",
            f"pcieport {PORT}: AER: Root Port link has been reset",
            f"pcieport {PORT}: AER: Device recovery failed",
        ),
        (
            f"pcieport {PORT}: PCIe Bus Error: severity=Uncorrected (Fatal), type=Transaction Layer, (Receiver ID)",
            f"pcieport {PORT}:   device [8086:2030] error status/mask=00000020/00000000",
            *CONTAINMENT[1:],
        ),
    ],
    ids=["DPC", "older wording", "Surprise Down"],
)
def test_missing_callbacks_do_not_show_that_a_device_is_dead(lines):
    diagnosis = diagnose(*lines)
    assert "not working" not in diagnosis.summary
    assert state_of(diagnosis, NIC) is FunctionState.FAILED, "nor is it fine"
    assert any(f"holdfast hold {NIC}" in advice for finding in diagnosis.findings for advice in finding.advice)


@pytest.mark.parametrize(
    "evidence",
    [f"pcieport {PORT}: AER: subordinate device reset failed", f"snd_hda_intel {NIC}: device is not responding"],
)
def test_other_evidence_still_shows_it(evidence):
    assert "not working" in diagnose(*CONTAINMENT[:2], evidence, CONTAINMENT[2]).summary


@pytest.mark.parametrize(
    ("line", "is_nvidia"),
    [
        (f"radeon {GPU}: Fatal error during GPU init", False),
        (f"xe {GPU}: [drm] the GPU has fallen off the bus", False),
        (f"NVRM: GPU {GPU}: RmInitAdapter failed! (0x25:0x65:1470)", True),
        (f"NVRM: GPU {GPU}: GPU has fallen off the bus.", True),
    ],
)
def test_tools_of_nvidia_are_advised_only_for_its_driver(line, is_nvidia):
    diagnosis = diagnose(line)
    texts = " ".join((*diagnosis.suggested_commands, *diagnosis.findings[0].advice))
    assert ("nvidia" in texts or "NVreg" in texts) == is_nvidia
    assert "[if" not in texts

"""A log that starts or ends in the middle of an incident supports no claim about the missing part."""

import io

import msgspec
import pytest

from holdfast.services.console.check.host_log import read_losses
from holdfast.shared.health_rules.findings import FindingSeverity
from holdfast.shared.health_rules.losses import Binding
from tests.unit.diagnosis.log_lines import (
    CARD,
    CONTAINED,
    FOUND,
    LINK_DOWN,
    LINK_UP,
    NO_CALLBACK,
    NOT_RECOVERED,
    NVME_DOWN,
    NVME_GAVE_UP,
    NVME_NAME,
    PORT,
    PRESENT,
    RECOVERED,
    RETRAINED,
    RX_ERROR,
    explain,
)
from tests.unit.diagnosis.logged_cases import diagnose_text

NIC_UNREACHABLE = f"mlx5_core {CARD}: PCI slot is unavailable"
HBA_FAULT = f"megaraid_sas {CARD}: FW in FAULT state Fault code:0x10000"
HBA_RESET = f"megaraid_sas {CARD}: resetting fusion adapter scsi2."
INACCESSIBLE = f"nvme {CARD}: Unable to change power state from D3cold to D0, device inaccessible"

STATE_BY_ENDING = {
    "reset announced": ((NVME_NAME, NVME_DOWN), "unknown"),
    "reset announced, no config space": ((NVME_NAME, NVME_DOWN.replace("=0x10", "=0xffff")), "unknown"),
    "reset announced, fatal status": ((NVME_NAME, NVME_DOWN.replace("0xffffffff", "0x3")), "unknown"),
    "symptom in the reset": ((NVME_NAME, NVME_DOWN, INACCESSIBLE), "unknown"),
    "reset failed": ((NVME_NAME, NVME_DOWN, NVME_GAVE_UP), "failed"),
    "reset aborted": ((NVME_NAME, NVME_DOWN, "nvme nvme0: Device not ready; aborting reset, CSTS=0x1"), "failed"),
    "no reset": ((HBA_FAULT,), "failed"),
    "reset started": ((HBA_FAULT, HBA_RESET), "unknown"),
    "adapter killed": ((HBA_FAULT, HBA_RESET, f"megaraid_sas {CARD}: Reset failed, killing adapter scsi2."), "failed"),
    "unreachable while contained": ((CONTAINED, NIC_UNREACHABLE), "unknown"),
    "recovery failed": ((CONTAINED, NIC_UNREACHABLE, NOT_RECOVERED), "failed"),
    "recovery ended without the driver": ((CONTAINED, NIC_UNREACHABLE, RECOVERED), "failed"),
    "recovery cannot succeed": ((CONTAINED, NO_CALLBACK, NIC_UNREACHABLE), "failed"),
    "driver gave up while contained": ((NVME_NAME, CONTAINED, NVME_GAVE_UP), "failed"),
}


@pytest.mark.parametrize("name", STATE_BY_ENDING)
def test_failure_is_unknown_until_its_reset_or_recovery_ends(name):
    lines, state = STATE_BY_ENDING[name]
    document = msgspec.to_builtins(explain(*lines))
    assert (document["functions"][0]["state"], document["incidents"][0]["state"]) == (state, state)
    assert ("not working" in document["summary"]) == (state == "failed")


def test_failure_long_after_a_reset_began_is_its_result():
    diagnosis = diagnose_text(f"[ 1.0] {NVME_NAME}\n[ 100.0] {NVME_DOWN}\n[ 900.0] {INACCESSIBLE}\n")
    assert diagnosis.functions[0].state == "failed"


@pytest.mark.parametrize("name", STATE_BY_ENDING)
def test_health_check_keeps_a_listed_device_lost_until_a_line_shows_that_it_works(name):
    loss = read_losses(
        io.BytesIO("\n".join(STATE_BY_ENDING[name][0]).encode()), "some.log", lambda _log: None, lambda _name: Binding()
    )[CARD]
    assert (loss.severity, loss.is_back_if_listed) == (FindingSeverity.ERROR, False)


@pytest.mark.parametrize("lines", [(f"{PORT}: EDR: EDR event received",), (PRESENT, RETRAINED)], ids=["EDR", "retrain"])
def test_log_that_ends_at_the_start_of_an_operation_leaves_the_state_unknown(lines):
    diagnosis = explain(*lines)
    assert [status.state for status in diagnosis.functions] == ["unknown"]
    assert "does not show whether" in diagnosis.summary


@pytest.mark.parametrize("heading", [RX_ERROR[1], RX_ERROR[1].partition(",")[0]], ids=["with layer", "Linux 7.3"])
def test_correctable_error_whose_report_is_cut_counts_once(heading):
    assert explain(RX_ERROR[0], heading).summary.startswith(f"{CARD} (nvme): 1 correctable error;")


FATAL_REPORT = f"{PORT}: PCIe Bus Error: severity=Uncorrectable (Fatal), type=Transaction Layer, (Receiver ID)"
NVME_FROZEN = "nvme nvme0: frozen state error detected, reset controller"
RESET_FAILED = f"{PORT}: AER: subordinate device reset failed"
FIRMWARE_FIELDS = (f"device_id: {CARD}", "aer_uncor_status: 0x00004000, aer_uncor_mask: 0x00000000")
OOPS = "BUG: kernel NULL pointer dereference, address: 0000000000000008"

HEADLINE_BY_BEGINNING = {
    "AER or DPC": ((FATAL_REPORT, NO_CALLBACK, LINK_DOWN), "removed", "during error recovery"),
    "drive without address returns": ((NVME_FROZEN, LINK_DOWN, PRESENT, LINK_UP), "unknown", "are back"),
    "verdict after the return": (
        (LINK_DOWN, PRESENT, LINK_UP, RESET_FAILED, NOT_RECOVERED), "unknown", "during error recovery",
    ),
    "complaint before the verdict": (
        (f"acme {CARD}: restart failed, err=-22", RECOVERED), "unknown", "restart failed",
    ),
    "only the port is named": ((RESET_FAILED, NOT_RECOVERED), "failed", "the devices below it are not working"),
    "rest of a firmware record": (
        tuple(f"{{1}}[Hardware Error]:   {field}" for field in FIRMWARE_FIELDS), "unknown", f"{CARD}: uncorrectable",
    ),
    "oops in pciehp": ((OOPS, "CPU: 1 PID: 90 Comm: irq/120-pciehp Not tainted 6.9.0 #1"), "hung", "in the pciehp"),
}  # fmt: skip


@pytest.mark.parametrize("name", HEADLINE_BY_BEGINNING)
def test_log_that_starts_in_an_incident(name):
    lines, state, words = HEADLINE_BY_BEGINNING[name]
    diagnosis = explain(*lines)
    assert words in diagnosis.summary
    assert diagnosis.incidents[0].state == state


def test_rest_of_a_memory_error_is_no_pcie_problem():
    summary = explain(FOUND, "{1}[Hardware Error]:   node: 0 card: 1 device: 2").summary
    assert summary.startswith("No PCIe problems found")


def test_failure_stands_if_the_log_continues_long_after_the_reset_began():
    diagnosis = diagnose_text(f"[ 100.0] {NVME_DOWN}\n[ 900.0] br0: port 1(veth0) entered forwarding state\n")
    assert diagnosis.functions[0].state == "failed"


def test_message_about_a_failed_reset_is_not_the_start_of_one():
    lines = ("device lost from bus!", "GPU reset begin!", "MODE1 reset failed")
    assert explain(*(f"amdgpu {CARD}: {line}" for line in lines)).functions[0].state == "failed"


def test_blank_lines_do_not_continue_a_log():
    assert diagnose_text(f"{PRESENT}\n{RETRAINED}\n\n").functions[0].state == "unknown"


def test_driver_that_resets_its_device_in_a_recovery_is_below_that_port():
    assert explain(HBA_RESET, NOT_RECOVERED).summary.startswith(CARD)


def test_oops_of_another_thread_is_not_attributed_to_a_later_backtrace_of_pciehp():
    threads = (f"CPU: 1 PID: 90 Comm: {name} Not tainted 6.9.0 #1" for name in ("bash", "irq/120-pciehp"))
    assert "no line ties it to a PCI device" in explain(FOUND, OOPS, *threads).summary


def test_edr_notification_without_a_containment_is_no_outage_if_the_log_continues():
    assert diagnose_text(f"[ 100.0] {PORT}: EDR: EDR event received\n[ 900.0] usb 1-1: new device\n").functions == ()


def test_aborted_recovery_is_a_result():
    aborted = "health recovery flow aborted, PCI reads still not working"
    lines = ("Fatal error 1 detected", "starting health recovery flow", aborted)
    assert explain(*(f"mlx5_core {CARD}: {line}" for line in lines)).functions[0].state == "failed"


def test_transmit_timeout_of_another_kind_of_device_is_not_a_nic_hang():
    assert "NIC" not in explain(FOUND, "tpm tpm0: transmit timed out").summary


@pytest.mark.parametrize(
    ("ending", "state"),
    [((), "unknown"), ((f"{PORT}: pciehp: Slot(4): No device found",), "failed"), ((LINK_DOWN,), "removed")],
    ids=["nothing", "no device", "second removal"],
)
def test_drive_that_is_known_only_by_name_follows_its_slot(ending, state):
    frozen = "nvme nvme0: frozen state error detected, reset controller"
    diagnosis = explain(CONTAINED, frozen, LINK_DOWN, NOT_RECOVERED, PRESENT, LINK_UP, *ending)
    assert {status.name: status.state for status in diagnosis.functions}["nvme0"] == state

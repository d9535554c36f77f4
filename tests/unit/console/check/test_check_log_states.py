"""`check` reports each state that the kernel log leaves open, although the function is still listed."""

import pytest

from tests.unit.console.audit.audit_images import DRIVE, PORT, drive, port
from tests.unit.console.check.check_runner import BOOT, check, check_with_log

XID = f"NVRM: Xid (PCI:{str(DRIVE)[:-2]})"
NAGIOS_STATUS_AND_NAME_BY_LINE = {
    f"{XID}: 154, GPU recovery action changed from 0x0 (None) to 0x1 (GPU Reset Required)": (2, DRIVE),
    f"{XID}: 63, Row Remapper: New row marked for remapping": (1, DRIVE),
    f"acme {DRIVE}: doorbell 3 timed out": (3, DRIVE),
    f"pcieport {PORT}: AER: Uncorrected (Fatal) error received: {DRIVE}": (3, DRIVE),
    f"pcieport {PORT}: DPC: containment event, status:0x1f01 source:0x0000": (3, PORT),
    "NVRM: GPU 0007:99:00.0: GPU has fallen off the bus.": (3, "0007:99:00.0"),
    "Kernel panic - not syncing: Fatal machine check": (3, "kernel log"),
}


@pytest.mark.parametrize("line", NAGIOS_STATUS_AND_NAME_BY_LINE)
def test_open_state_is_reported(line, tree, tmp_path):
    (tmp_path / "kern.log").write_text(f"{BOOT}[ 900.0] {line}\n")
    code, text = check("--for", "nagios", "--sysfs", tree(port(), drive()), "--log", str(tmp_path / "kern.log"))
    status, name = NAGIOS_STATUS_AND_NAME_BY_LINE[line]
    assert (code, f" - {name}: " in text) == (status, True)


@pytest.mark.parametrize(("interval_s", "status"), [(3600, 0), (0.1, 1)])
def test_only_a_storm_of_correctable_errors_is_a_warning(host, tree, interval_s, status):
    tree(drive())
    line = f"pcieport {PORT}: AER: Corrected error received: {DRIVE}"
    (host / "dmesg.txt").write_text(BOOT + "".join(f"[{900.0 + n * interval_s:f}] {line}\n" for n in range(30)))
    assert check("--for", "nagios")[0] == status


@pytest.mark.parametrize(
    ("line", "status"),
    [(f"pcieport {PORT}: AER: Uncorrected (Fatal) error received: {DRIVE}", 1), (f"acme {DRIVE}: ring timed out", 3)],
)
def test_absence_is_a_loss_only_after_a_known_failure(host, line, status):
    assert check_with_log(host, f"{BOOT}[ 900.0] {line}\n") == status


def test_empty_slot_is_no_problem(host):
    assert check_with_log(host, f"{BOOT}[ 1.0] pcieport {PORT}: Data Link Layer Link Active not set in 100 msec\n") == 0


def test_short_ring_buffer_is_not_taken_for_an_excerpt(host, tree):
    tree(drive())
    assert check_with_log(host, f"[ 900.0] acme {DRIVE}: MTU is now 9000\n[ 901.0] nfs: server not responding\n") == 0


@pytest.mark.parametrize("text", ["", "node17\n", "01:00.0 Ethernet controller: Acme\n\tCapabilities: [40] Express\n"])
def test_file_that_is_no_kernel_log_is_bad_input(text, tree, tmp_path):
    (tmp_path / "file").write_text(text)
    code, line = check("--for", "slurm", "--sysfs", tree(port(), drive()), "--log", str(tmp_path / "file"))
    assert (code, "not a kernel log" in line) == (3, bool(text))


@pytest.mark.parametrize("text", ["-- No entries --\n", "usb 1-1: USB disconnect, device number 2\n"])
def test_quiet_log_passes_as_in_release_0_3_0(text, tree, tmp_path):
    (tmp_path / "file").write_text(text)
    assert check("--sysfs", tree(port(), drive()), "--log", str(tmp_path / "file"))[0] == 0

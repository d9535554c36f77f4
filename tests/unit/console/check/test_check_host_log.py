"""`check` without options reads the host's own log. Here the host is a written tree, with scripts for its log tools."""

import os
from pathlib import Path

import pytest

from holdfast.services.console.check import (
    command,
    service_scan,
)
from holdfast.shared.health import Assessment, Health
from tests.unit.console.audit.audit_images import DRIVE, PORT, drive
from tests.unit.console.check.check_runner import BOOT, LATER, check, check_with_log

LOSS = f"""\
[   81.000000] pcieport {PORT}: DPC: containment event, status:0x1f01 source:0x0000
[   85.100000] pcieport {PORT}: pciehp: Slot(41): Link Down
[   90.000000] pcieport {PORT}: AER: device recovery failed
"""


@pytest.mark.parametrize("ring_buffer", [LATER, ""], ids=["wrapped", "cleared"])
def test_device_stays_lost_after_the_ring_buffer_forgets_it_until_it_is_back(host, tree, ring_buffer):
    assert check_with_log(host, BOOT) == 0
    assert check_with_log(host, BOOT + LOSS) == 1
    assert check_with_log(host, ring_buffer) == 1
    tree(drive())
    assert check_with_log(host, ring_buffer) == 0
    (host / "bus" / str(DRIVE)).unlink()
    assert check_with_log(host, ring_buffer) == 0, "a later removal is not that loss"


def test_reboot_forgets_a_lost_device(host):
    assert check_with_log(host, BOOT + LOSS) == 1
    (host / "boot_id").write_text("second\n")
    assert check_with_log(host, BOOT) == 0


def test_loss_that_only_the_journal_has_is_found(host):
    (host / "journalctl.txt").write_text(BOOT + LOSS + LATER)
    assert check_with_log(host, LATER) == 1


def test_journal_that_lags_does_not_hide_the_ring_buffer(host):
    (host / "journalctl.txt").write_text(BOOT)
    assert check_with_log(host, LOSS) == 1


def test_unreadable_log_is_unknown_and_keeps_a_known_loss(host):
    code, line = check("--for", "slurm")
    assert (code, "kernel log: not read" in line) == (3, True)
    assert check_with_log(host, BOOT + LOSS) == 1
    (host / "dmesg.txt").unlink()
    assert check("--for", "slurm")[0] == 1


def test_listed_device_whose_driver_gave_up_is_lost_until_it_is_enumerated_again(host, tree):
    tree(drive())
    failure = f"[  100.000000] NVRM: GPU {DRIVE}: GPU has fallen off the bus.\n"
    assert check_with_log(host, BOOT + failure) == 1
    assert check_with_log(host, LATER) == 1
    found = f"[ 9100.000000] pci {DRIVE}: [10de:2204] type 00 class 0x030000\n"
    assert check_with_log(host, BOOT + failure + found) == 0


def test_loss_in_an_earlier_boot_of_a_log_is_over(host):
    (host / "kern.log").write_text(BOOT + LOSS)
    assert check("--log", str(host / "kern.log"))[0] == 7
    (host / "kern.log").write_text(BOOT + LOSS + BOOT)
    assert check("--log", str(host / "kern.log"))[0] == 0


def test_removal_without_an_error_is_a_warning_unless_the_button_requested_it(host):
    removal = f"[  105.000000] pcieport {PORT}: pciehp: Slot(41): Link Down\n"
    assert check_with_log(host, BOOT + removal) == 0
    assert check("--for", "nagios")[0] == 1
    button = f"[  100.000000] pcieport {PORT}: pciehp: Slot(41): Attention button pressed\n"
    (host / "dmesg.txt").write_text(BOOT + button + removal)
    assert check("--for", "nagios")[0] == 0


def test_step_of_the_clock_in_the_ring_buffer_is_no_reboot(host):
    assert check_with_log(host, BOOT + LOSS + LATER.replace("9000", "   1")) == 1


def test_device_stays_lost_while_the_ring_buffer_forgets_it_line_by_line(host):
    lines = [
        f"[   81.000000] pcieport {PORT}: DPC: containment event, status:0x1f01 source:0x0000\n",
        f"[   85.100000] pcieport {PORT}: pciehp: Slot(41): Link Down\n",
        f"[   85.200000] pcieport {PORT}: pciehp: Slot(41): Card not present\n",
        LATER,
    ]
    assert [check_with_log(host, "".join(lines[start:])) for start in range(len(lines))] == [1] * len(lines)


def test_failed_probe_is_over_once_a_driver_is_bound(host, tree):
    link = Path(tree(drive()), str(DRIVE), "driver")
    link.unlink()
    probe = f"[    5.000000] nouveau: probe of {DRIVE} failed with error -12\n"
    assert (check_with_log(host, BOOT + probe), check("--for", "nagios")[0]) == (1, 2)
    link.symlink_to(host / "drivers/vfio-pci")  # which logs nothing
    assert check("--for", "nagios")[0] == 0
    failure = f"[  900.000000] NVRM: GPU {DRIVE}: GPU has fallen off the bus.\n"
    assert check_with_log(host, BOOT + probe + failure) == 1


def test_saved_losses_are_not_writable_by_other_users_whatever_the_umask(host):
    umask = os.umask(0)
    try:
        assert check_with_log(host, BOOT + LOSS) == 1
    finally:
        os.umask(umask)
    assert [path.stat().st_mode & 0o022 for path in (host / "run", host / "run/lost.json")] == [0, 0]


def test_url_of_the_package_selects_the_services_only_as_an_option(host, monkeypatch):
    monkeypatch.setattr(command, "_PACKAGED_NATS_URL", "tls://packaged")
    down = [Assessment("NATS", Health.FAILED, "down")], service_scan.ServiceScan()
    monkeypatch.setattr(service_scan, "_query_services", lambda _: down)
    monkeypatch.setenv("HOLDFAST_NATS_URL", "tls://packaged")
    assert check_with_log(host, BOOT) == 0
    assert check("--nats", "tls://packaged") == (7, "NATS: down")


def test_lockup_that_the_host_has_survived_and_that_names_no_device_is_no_pcie_problem(host):
    assert (
        check_with_log(host, BOOT + "[  500.000000] watchdog: BUG: soft lockup - CPU#3 stuck for 22s! [java:77]\n") == 0
    )

"""With the override `drive`, these cases harm no data on a drive in use. ROUNDS repeats the first three tests."""

import os
import signal
import sys

import pytest

from holdfast.shared.base.errors import ExitCode

from .differential.drive_data import BAYS, PINS, PLAIN, PRESENCES, Harm, boot_drive_bed
from .kernels import Kernel
from .packages import UnavailableError

pytestmark = pytest.mark.timeout(900)
repeated = pytest.mark.parametrize("_round", range(int(os.environ.get("ROUNDS", "1"))))


@pytest.fixture(scope="module")
def drives(tmp_path_factory):
    try:
        kernel = Kernel(os.environ.get("GUEST_KERNEL", "6.12"))
        with boot_drive_bed(kernel, tmp_path_factory.mktemp("drives")) as bed, bed.protected():
            yield bed
    except UnavailableError as missing:
        pytest.skip(str(missing))


def find_slot_name(guest, bay):
    return guest.run(f"cd /sys/bus/pci/slots; grep -l {bay.drive[:-2]} */address || true").partition("/")[0]


@repeated
@pytest.mark.usefixtures("_round")
def test_a_plain_power_off_loses_no_file(drives):
    def power_off():
        code, output = drives.holdfast.run("power", "off", PINS.port)
        assert (code, "--override /mnt" in output) == (ExitCode.POLICY, True), output

    assert drives.write_files_during(PINS, power_off) == Harm()


@repeated
@pytest.mark.usefixtures("_round")
def test_the_reset_of_a_script_loses_no_file(drives):
    assert drives.reset_by_script() == Harm()


@repeated
@pytest.mark.usefixtures("_round")
@pytest.mark.parametrize("presence", PRESENCES)
def test_a_drive_that_is_swapped_during_a_recovery_gets_no_write(drives, presence):
    assert drives.swap_in_recovery(*PRESENCES[presence]) == Harm()
    closed = [event for event in drives.holdfast.run_json("history") if event["what"] == "recovery.closed"]
    assert "kept" not in closed[-1]["data"]["verdicts"].values()


def test_a_drive_whose_presence_stays_outlasts_a_slow_recovery(drives):
    def recover():
        inode = drives.guest.inode(PLAIN.drive)
        drives.guest.run(f"{drives.links.command('dpc', PLAIN.port)}; sleep 10")
        assert drives.guest.inode(PLAIN.drive) == inode

    with drives.slow_recoveries(7):
        assert drives.write_files_during(PLAIN, recover) == Harm()


def test_an_unused_drive_is_held_reset_and_switched_off_without_an_override(drives):
    for command in ("hold {} --drivers unbind -- true", "reset {} --yes", "power off {} --yes", "power on {}"):
        if command != "power on {}":
            drives.find_disk(PLAIN)
        code, output = drives.holdfast.run(*command.format(PLAIN.port if "power" in command else PLAIN.drive).split())
        assert code == 0, output


def test_no_file_system_can_be_mounted_between_the_check_and_the_unbind(drives):
    disk = drives.find_disk(PLAIN)
    ledger = "$(stat -c %s /run/holdfast/ledger)"
    mount = drives.guest.start(f"size={ledger}; while [ {ledger} = $size ]; do :; done; mount {disk} /mnt")
    code, output = drives.holdfast.run("hold", PLAIN.drive, "--drivers", "unbind", "--", "sleep", "1")
    assert (code, mount.wait()[0] != 0) == (0, True), output


def test_a_slot_never_takes_the_name_of_a_protected_one(drives):
    guest = drives.guest
    drives.holdfast.wait_for_slots(PLAIN.port, PINS.port)
    watch = guest.start(f"""cd /sys/bus/pci/slots
        until [ -e 5-1 ]; do read -r address < 5/address && [ $address = {PINS.drive[:-2]} ] && exit 1; done; true""")
    drives.links.act("pull", PINS.port)
    assert (watch.wait()[0], find_slot_name(guest, PINS)) == (0, "5-1")
    drives.links.act("seat", PINS.port)

    drives.find_disk(PINS)
    with drives.holdfast.hold(PLAIN.drive, "--drivers", "keep"):
        drives.links.act("pull", PINS.port)
        guest.eventually(lambda: guest.run("stat -c %a /sys/bus/pci/slots/5/power || true") == "444", "the lock")
        assert guest.start("echo 0 > /sys/bus/pci/slots/5/power").wait()[0]
    guest.eventually(lambda: find_slot_name(guest, PINS) == "5-1", "the first name")
    drives.links.act("seat", PINS.port)


def test_the_second_watchdog_returns_the_slots_if_the_fabric_dies_with_all_its_processes(drives):
    guest, holdfast = drives.guest, drives.holdfast
    holdfast.wait_for_slots(*(bay.port for bay in BAYS))
    standby = guest.start(f"exec {sys.executable} -m holdfast.services.fabric.linux.protect.standby /run/holdfast")
    guest.run(f"until grep -q watchdog /proc/{standby.pid}/comm; do sleep 0.2; done")
    fabric = holdfast.pid("fabric")
    guest.run(f"kill -STOP {fabric}; kill -KILL $(cut -d ' ' -f 1 /run/holdfast/watchdog.status) {fabric}")
    drives.links.act("pull", PINS.port)
    guest.eventually(lambda: guest.inode(PINS.drive) is None, "the removal")
    code, output = standby.wait(300)
    assert (code, guest.pciehp_ports()) == (0, {bay.port for bay in BAYS}), output
    drives.links.act("seat", PINS.port)
    holdfast.start("fabric")


@pytest.mark.parametrize("bay", [PINS, PLAIN], ids=["power controller", "none"])
def test_a_card_that_root_has_removed_stays_removed_when_the_fabric_stops(drives, bay):
    guest, holdfast = drives.guest, drives.holdfast
    drives.find_disk(bay)
    guest.run(f"echo 1 > {bay.directory}/remove; until ls /run/holdfast/removed-by-root-*; do sleep 0.2; done")
    holdfast.kill("fabric", signal.SIGTERM)
    guest.run("sleep 4")
    assert (guest.inode(bay.drive), bay.port in guest.pciehp_ports()) == (None, True)
    guest.run(f"{drives.links.command('pull', bay.port)}; sleep 3; {drives.links.command('seat', bay.port)}")
    holdfast.start("fabric")
    drives.find_disk(bay)


def test_a_suspend_waits_for_pciehp_and_a_read_of_its_file_does_not(drives):
    guest, ports = drives.guest, {bay.port for bay in BAYS}
    drives.holdfast.wait_for_slots(*ports)
    assert guest.run("cat /sys/power/state")
    assert not guest.pciehp_ports()
    bound = guest.run("exec 3> /sys/power/state; sleep 3; ls /sys/bus/pci_express/drivers/pciehp")
    assert all(port in bound for port in ports)
    drives.holdfast.wait_for_slots(*ports)


def test_a_drive_that_is_swapped_during_a_suspend_gets_no_write(drives):
    if drives.kernel.version in {"5.10", "6.1"}:
        pytest.skip("not applicable: this pciehp compares no card; test_system_disk.py has that case")
    assert drives.swap_in_suspend() == Harm()

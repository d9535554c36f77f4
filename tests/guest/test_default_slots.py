"""With default settings, mode protect is no worse than Linux alone for a drive or a NIC in use.

ROUNDS repeats the first three tests, and LINUX_ALONE=1 runs those without Holdfast.
"""

import os
from contextlib import nullcontext

import pytest

from .differential.drive_data import BAYS, EVENT_ENABLES, PINS, PLAIN, Harm, boot_drive_bed
from .kernels import Kernel
from .packages import UnavailableError

pytestmark = pytest.mark.timeout(900)
repeated = pytest.mark.parametrize("_round", range(int(os.environ.get("ROUNDS", "1"))))


@pytest.fixture(scope="module")
def drives(tmp_path_factory):
    try:
        kernel = Kernel(os.environ.get("GUEST_KERNEL", "6.12"))
        with (
            boot_drive_bed(kernel, tmp_path_factory.mktemp("drives")) as bed,
            nullcontext() if os.environ.get("LINUX_ALONE") else bed.protected(drives=False),
        ):
            yield bed
    except UnavailableError as missing:
        pytest.skip(str(missing))


@repeated
@pytest.mark.usefixtures("_round")
def test_a_protected_nic_survives_a_script_that_masks_only_the_events(drives):
    assert drives.keeps_nic_through_script(EVENT_ENABLES)


@repeated
@pytest.mark.usefixtures("_round")
def test_a_script_that_masks_only_the_events_loses_no_file(drives):
    assert drives.reset_by_script(0, 4, EVENT_ENABLES) == Harm()


@repeated
@pytest.mark.usefixtures("_round")
def test_a_drive_that_is_swapped_in_a_short_containment_gets_no_write(drives):
    assert drives.swap_in_recovery(PLAIN, "in_band", pull_s=0.5, away_s=1, contained_s=3) == Harm()


def test_the_slots_of_the_drives_have_their_files_and_raise_no_alarm(drives):
    for bay in BAYS:
        drives.find_disk(bay)
        slot = drives.guest.run(f"dirname $(grep -l {bay.drive[:-2]} /sys/bus/pci/slots/*/address)")
        files = {"power", "attention"} if bay is PINS else {"power"}  # the other has no attention indicator
        assert files <= {*drives.guest.run(f"ls {slot}").split()}
        assert "it holds a drive" in str(drives.holdfast.port_reports()[bay.port])
    checks = {check["name"]: check["grade"] for check in drives.holdfast.run_json("doctor")}
    assert [checks[name] for name in ("drives", "service fabric", *(f"port {bay.port}" for bay in BAYS))] == ["ok"] * 4


@pytest.mark.parametrize("bay", [PLAIN, PINS], ids=["plain", "with a power controller"])
def test_a_drive_that_stays_with_pciehp_is_switched_off_and_on(drives, bay):
    holdfast = drives.holdfast
    drives.mount(bay)
    code, output = holdfast.run("power", "off", bay.port, "--yes")
    drives.guest.run("umount /mnt")
    assert (code, "--override /mnt" in output) == (3, True), output
    code, output = holdfast.run("power", "off", bay.port, "--yes")
    assert (code, drives.guest.inode(bay.drive)) == (0, None), output
    code, output = holdfast.run("power", "on", bay.port)
    assert code == 0, output
    assert drives.find_disk(bay)

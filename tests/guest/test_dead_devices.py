"""A dead NVMe controller and a card that reads all ones are critical in every tool, and a plain reset cures them."""

import json
import sys
from collections.abc import Iterator

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.fabric import Mode

from .holdfast import REPOSITORY, precompile
from .kernels import Kernel
from .links import set_parameters
from .packages import UnavailableError
from .recovery.bed import RecoveryBed, boot_recovery_bed
from .recovery.model import Card

pytestmark = pytest.mark.timeout(900)
PORT, DRIVE = Card.NVME.port, Card.NVME.function
CONTROLLERS = f"/sys/bus/pci/devices/{DRIVE}/nvme"
PCIEHP = "/sys/bus/pci_express/drivers/pciehp"
CRITICAL = {"nagios": 2, "slurm": 1}  # the exit codes of `check --for`


@pytest.fixture(scope="module")
def bed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RecoveryBed]:
    """The test bed on Linux 6.12. Before 6.2, nvme does not stay bound to a dead controller."""
    try:
        with boot_recovery_bed(Kernel("6.12"), tmp_path_factory.mktemp("bed")) as booted:
            precompile()
            set_parameters(booted.guest, "nvme_core", io_timeout=4, admin_timeout=4)
            booted.set_platform(booted.platform)  # a disk gets its timeout when it is probed
            yield booted
    except UnavailableError as missing:
        pytest.skip(str(missing))


def read_drive(bed: RecoveryBed) -> str:
    """Return a checksum of the drive's first blocks, read past the page cache."""
    disk = bed.guest.eventually(lambda: bed.guest.run(f"ls {CONTROLLERS}/*/ | grep ^nvme || true"), "the disk")
    return bed.guest.run(
        f"dd if=/dev/{disk} of=/run/blocks bs=1M count=1 iflag=direct status=none && md5sum /run/blocks"
    )


def kill_controller(bed: RecoveryBed) -> None:
    """Take the link down during a read, for longer than nvme tries to reset the controller."""
    guest = bed.guest
    disk = guest.run(f"ls {CONTROLLERS}/*/ | grep ^nvme")
    guest.run(bed.links.command("drop", PORT).replace(" drop ", " drop 12000 "))
    assert guest.start(f"dd if=/dev/{disk} of=/dev/null bs=4k count=1 iflag=direct").wait()[0] != 0
    guest.eventually(lambda: guest.run(f"cat {CONTROLLERS}/*/state") == "dead", "the driver to give up")
    guest.eventually(lambda: guest.run(f"setpci -s {DRIVE} VENDOR_ID") != "ffff", "the link")


def run_in_guest(bed: RecoveryBed, arguments: str, **environment: str) -> tuple[int, str]:
    if bed.holdfast is not None:
        url = bed.holdfast.url.replace("127.0.0.1", "10.0.2.2")
        environment |= {"HOLDFAST_NATS_URL": url, "HOLDFAST_HOST": bed.host, "HOLDFAST_TLS": "off"}
    command = f"{sys.executable} -m holdfast {arguments}"
    return bed.guest.start(command, PYTHONPATH=str(REPOSITORY), **environment).wait()


def assert_checks(bed: RecoveryBed, *, critical: bool) -> None:
    for system, code in CRITICAL.items():
        result = run_in_guest(bed, f"check --for {system}")
        assert result[0] == (code if critical else 0), result
        assert not critical or DRIVE in result[1], result


def read_health_gauges(bed: RecoveryBed) -> list[str]:
    """Return the samples of holdfast_health of the services in the guest that are failed."""
    assert bed.holdfast is not None
    samples = []
    for service in ("fabric", "kernel"):
        url = next(
            json.loads(line)["url"] for line in bed.holdfast.log(service).splitlines() if "health served" in line
        )
        samples += bed.guest.run(f"/run/busybox wget -qO- {'/'.join(url.split('/')[:3])}/metrics").splitlines()
    return [sample for sample in samples if sample.startswith("holdfast_health{") and 'state="failed"} 1' in sample]


def assert_services_report(bed: RecoveryBed, *, critical: bool) -> None:
    holdfast = bed.holdfast
    assert holdfast is not None
    bed.guest.eventually(lambda: ("failed" in holdfast.run("status")[1]) is critical, "the state in `status`")
    assert ("failed" in (hosts := holdfast.run("hosts")[1])) is critical, hosts
    code, output = holdfast.run("doctor")
    is_named = any("  failed  " in line and DRIVE in line for line in output.splitlines())
    assert (code == ExitCode.FAILED, is_named) == (critical, critical), output
    assert bool(read_health_gauges(bed)) is critical
    assert_checks(bed, critical=critical)


@pytest.mark.parametrize("fault", ["dead", "silent"])
def test_without_the_services(bed: RecoveryBed, fault: str) -> None:
    content = read_drive(bed)
    if fault == "dead":
        bed.guest.run(f"echo {PORT}:pcie004 > {PCIEHP}/unbind")  # as in a slot without hotplug
        kill_controller(bed)
        bed.guest.run(f"echo {PORT}:pcie004 > {PCIEHP}/bind")
    else:
        bed.links.act("silent 1", PORT)
    assert_checks(bed, critical=True)

    # With a new ledger, Holdfast has never seen the drive configured.
    code, output = run_in_guest(bed, f"reset --local {DRIVE} --yes", HOLDFAST_LEDGER=f"/run/{fault}/ledger")
    assert (code, f"{DRIVE} rebound" in output) == (0, True), output + bed.guest.dmesg()[-3000:]
    assert read_drive(bed) == content
    assert PORT in bed.pciehp_ports()
    assert_checks(bed, critical=False)


@pytest.mark.parametrize("fault", ["dead", "silent"])
def test_in_mode_protect(bed: RecoveryBed, fault: str) -> None:
    holdfast = bed.ensure_holdfast(Mode.PROTECT, HOLDFAST_HEALTH="127.0.0.1:0")
    content = read_drive(bed)
    if fault == "dead":
        with holdfast.hold(PORT, "--drivers", "keep") as hold:  # otherwise hotplug would remove the drive
            kill_controller(bed)
        assert (hold.code, f"{DRIVE} failed" in hold.output) == (ExitCode.FAILED, True), hold.output
    else:
        bed.links.act("silent 1", PORT)
    assert_services_report(bed, critical=True)

    code, output = holdfast.run("reset", DRIVE, "--yes", "--wait", "60")
    assert (code, f"{DRIVE} rebound" in output) == (0, True), output + bed.guest.dmesg()[-3000:]
    assert read_drive(bed) == content
    assert_services_report(bed, critical=False)


def test_card_that_no_reset_cures_is_failed(bed: RecoveryBed) -> None:
    holdfast = bed.ensure_holdfast(Mode.PROTECT, HOLDFAST_HEALTH="127.0.0.1:0")
    bed.links.act("silent 3", PORT)
    code, output = holdfast.run("reset", DRIVE, "--yes", "--wait", "60")
    assert (code, f"{DRIVE} failed" in output) == (ExitCode.FAILED, True), output

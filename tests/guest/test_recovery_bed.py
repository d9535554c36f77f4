"""The recovery test bed presents each platform as it claims to. Holdfast does not run here."""

from collections.abc import Iterator

import pytest

from .kernels import Kernel
from .packages import UnavailableError
from .recovery.bed import RecoveryBed, boot_recovery_bed
from .recovery.model import NO_HANDLERS_FUNCTION, PORTS, Card, Fault, Platform, Verdict

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def bed(kernel: Kernel, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RecoveryBed]:
    try:
        with boot_recovery_bed(kernel, tmp_path_factory.mktemp("bed"), two_functions=True) as bed:
            bed.configure(driver_delay_s=2)
            yield bed
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.mark.parametrize("platform", Platform)
def test_port_services_and_interrupts(bed: RecoveryBed, platform: Platform) -> None:
    bed.set_platform(platform)
    port = Card.NVME.port
    drivers = set(bed.guest.run(f"readlink /sys/bus/pci_express/devices/{port}:*/driver | xargs -n1 basename").split())
    assert drivers & {"aer", "dpc"} == (set() if platform is Platform.FIRMWARE_FIRST else {"aer", "dpc"})
    assert bed.pciehp_ports() == set(PORTS)
    # The directory can exist on INTx too: the kernel creates it before it finds that MSI is unavailable.
    vectors = bed.guest.run(f"ls /sys/bus/pci/devices/{port}/msi_irqs 2>/dev/null || true")
    assert bool(vectors) == (platform is not Platform.INTX)


@pytest.mark.parametrize(
    ("platform", "fault", "thread"),
    [
        (Platform.NATIVE, Fault.DPC, "irq/"),
        (Platform.INTX, Fault.FATAL, "irq/"),
        (Platform.FIRMWARE_FIRST, Fault.GHES, "kworker/"),
        (Platform.FIRMWARE_FIRST, Fault.EDR, "kworker/"),
    ],
)
def test_recovery_thread_and_failure_without_error_handlers(
    bed: RecoveryBed, platform: Platform, fault: Fault, thread: str
) -> None:
    bed.set_platform(platform)
    with bed.in_use(Card.SLOW, timeout_s=0):
        bed.inject(fault, Card.SLOW)
        (name,) = bed.guest.eventually(bed.recovery_threads, "a recovery").values()
    assert name.startswith(thread)
    bed.wait_for_recoveries()
    last = bed.guest.run("dmesg | grep 'device recovery' | tail -n 1")
    assert last.endswith(f"{Card.SLOW.port}: AER: device recovery failed")


def test_driver_without_handlers_refuses_an_offline_device(bed: RecoveryBed) -> None:
    bed.set_platform(Platform.NATIVE)
    bed.inject(Fault.FATAL, Card.SLOW)
    bed.guest.eventually(bed.recovery_threads, "a recovery")
    bed.wait_for_recoveries()
    driver = "/sys/bus/pci/drivers/no_handlers"
    bed.guest.run(f"echo {NO_HANDLERS_FUNCTION} > {driver}/unbind; ! echo {NO_HANDLERS_FUNCTION} > {driver}/bind")
    assert "probe refused" in bed.guest.dmesg()


def test_unrecovered_containment_stays_triggered(bed: RecoveryBed) -> None:
    bed.set_platform(Platform.FIRMWARE_FIRST)
    outcome = bed.run_fault(Fault.UNRECOVERED, Card.NIC)[Card.NIC]
    assert (outcome.verdict, outcome.recovery) == (Verdict.REMOVED, None)
    assert "Trigger+" in bed.guest.run(f"lspci -vv -s {Card.NIC.port} | grep DpcSta")


@pytest.mark.parametrize("in_band", [False, True])
def test_presence_follows_the_link_only_if_in_band(bed: RecoveryBed, in_band: bool) -> None:
    bed.set_platform(Platform.NATIVE)
    bed.configure(in_band=in_band)
    port = Card.NIC.port
    status = bed.guest.run(
        f"{bed.links.command('drop', port)}; /run/busybox od -An -tx1 -v /sys/bus/pci/devices/{port}/config"
    )
    bed.configure(in_band=False)
    config = bytes.fromhex(status)
    express = config[0x34]  # the first capability of QEMU's root port
    assert config[express] == 0x10
    assert bool(config[express + 0x1A] & 0x40) != in_band  # Presence Detect State


@pytest.mark.parametrize(
    "bit", ["ECAP_DPC+6.w=40:40", "CAP_EXP+10.w=10:10", "BRIDGE_CONTROL=40:40"], ids=["dpc", "disable", "reset"]
)
def test_ltssm_presence_is_lost_only_in_detect_and_after_a_pull(bed: RecoveryBed, bit: str) -> None:
    bed.set_platform(Platform.FIRMWARE_FIRST)  # so that the kernel does not release DPC
    port = Card.NIC.port
    hold = f"setpci -s {port} {bit}"
    release = f"setpci -s {port} ECAP_DPC+8.w=1 CAP_EXP+10.w=0:10 BRIDGE_CONTROL=0:40"

    def read_presence_and_link(command: str = "true") -> tuple[bool, bool]:
        slot, link = bed.guest.run(f"{command} && setpci -s {port} CAP_EXP+1a.w CAP_EXP+12.w").split()
        return bool(int(slot, 16) & 0x40), bool(int(link, 16) & 0x2000)

    bed.guest.run(f"echo {port}:pcie004 > /sys/bus/pci_express/drivers/pciehp/unbind")
    with bed.ltssm_presence(contained_s=2, detect_s=3):
        assert read_presence_and_link(hold) == (True, False)
        assert read_presence_and_link(release) == (False, False)
        bed.guest.eventually(lambda: read_presence_and_link() == (True, True), "the link")
        assert read_presence_and_link(f"{hold} && {bed.links.command('pull', port)}") == (False, False)
    bed.guest.run(release)

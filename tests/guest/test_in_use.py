"""Holds and resets of devices that are in use, on a real kernel."""

import sys
from typing import Final

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.fabric import Mode

from .holdfast import Holdfast
from .recovery.bed import RecoveryBed
from .recovery.model import Card, Verdict

pytestmark = pytest.mark.timeout(900)
DEVICES: Final = "/sys/bus/pci/devices"
NVME, NIC = Card.NVME, Card.NIC


@pytest.fixture
def holdfast(bed: RecoveryBed) -> Holdfast:
    return bed.holdfast or bed.start_holdfast(Mode.GUARD)


def interface(bed: RecoveryBed) -> str:
    return bed.guest.run(f"ls {DEVICES}/{NIC.function}/net")


def drop_link(bed: RecoveryBed, card: Card) -> None:
    bed.guest.run(f"{bed.links.command('drop', card.port)} && sleep 1.5")


def test_hold_keeps_the_settings_that_a_driver_made_meanwhile(bed: RecoveryBed, holdfast: Holdfast) -> None:
    guest, driver = bed.guest, "/sys/bus/pci/drivers/e1000e"
    settings = f"setpci -s {NIC.function} COMMAND CAP_MSIX+2.w CAP_MSI+2.w"
    guest.run(f"echo {NIC.function} > {driver}/unbind")
    before = guest.run(settings)

    with holdfast.hold(NIC.port, "--drivers", "keep") as hold:
        guest.run(f"echo {NIC.function} > {driver}/bind")
        live = guest.run(settings)

    assert hold.code == 0, hold.output
    assert guest.run(settings) == live != before


def test_mounted_nvme_is_reset_by_the_kernel_without_override_but_not_by_the_bus(
    bed: RecoveryBed, holdfast: Holdfast
) -> None:
    with bed.in_use(NVME) as outcomes:
        refused, why = holdfast.run("reset", NVME.function, "--method", "bus", "--yes")
        code, output = holdfast.run("reset", NVME.function, "--yes")

    assert (refused, code) == (ExitCode.POLICY, 0), why + output
    assert "--override /run/disk" in why
    assert outcomes[NVME].intact


def test_mounted_nvme_works_after_a_link_drop_without_a_command_timeout(bed: RecoveryBed, holdfast: Holdfast) -> None:
    with bed.in_use(NVME) as outcomes, holdfast.hold(NVME.port, "--drivers", "keep", "--override", "/run/disk") as hold:
        drop_link(bed, NVME)

    assert hold.code == 0, hold.output
    assert outcomes[NVME].intact
    assert not [line for line in bed.guest.dmesg().splitlines() if "nvme" in line and "timeout" in line]


def test_driver_without_reset_callbacks_is_rebound(bed: RecoveryBed, holdfast: Holdfast) -> None:
    with bed.in_use(NIC) as outcomes:
        assert holdfast.run("reset", NIC.function, "--yes")[0] == ExitCode.POLICY
        with holdfast.hold(NIC.port, "--drivers", "keep", "--override", "network") as hold:
            drop_link(bed, NIC)

    assert (hold.code, outcomes[NIC].verdict) == (0, Verdict.REBOUND), hold.output
    assert f"{NIC.function} rebound" in hold.output
    (outcome,) = holdfast.run_json("reset", NIC.function, "--yes")
    assert outcome["verdicts"][NIC.function] == "rebound"
    assert bed.guest.driver(NIC.function) == "e1000e"


def test_open_nodes_mapped_bars_and_foreign_interfaces_block_a_reset(bed: RecoveryBed, holdfast: Holdfast) -> None:
    guest = bed.guest
    script = (
        "import ctypes, os, time; libc = ctypes.CDLL(None); "
        "nodes = [open(node) for node in ('/dev/nvme0', '/run/dev/renamed')]; "
        f"bar = os.open('{DEVICES}/{Card.SLOW.function}/resource0', os.O_RDWR); "
        "libc.mmap(0, 4096, 1, 1, bar, 0); os.close(bar); libc.unshare(0x40000000); "  # CLONE_NEWNET
        "open('/run/user.pid', 'w').write(str(os.getpid())); time.sleep(600)"
    )
    guest.run("mkdir /run/dev && cp -a /dev/ng0n1 /run/dev/renamed")
    guest.start(f'exec {sys.executable} -I -S -c "{script}"')
    pid = guest.eventually(lambda: guest.run("cat /run/user.pid 2> /dev/null || true"), "the process")
    try:
        guest.run(f"/run/busybox ip link set {interface(bed)} netns {pid}")
        expected = {
            NVME: ("nvme0 is open in", "ng0n1 is open in", f"({pid})"),
            Card.SLOW: ("resource0 is mapped in", f"({pid})"),
            NIC: ("--override netns",),
        }
        for card, parts in expected.items():
            code, output = holdfast.run("reset", card.function, "--method", "bus", "--yes")
            assert code == ExitCode.POLICY, output
            assert all(part in " ".join(output.split()) for part in parts), output
    finally:
        guest.run(f"kill {pid}")


def test_reset_waits_for_the_check_on_a_host_with_many_open_files(bed: RecoveryBed, holdfast: Holdfast) -> None:
    script = (
        "import os, resource, time; resource.setrlimit(resource.RLIMIT_NOFILE, (200_100,) * 2); "
        "[os.dup(0) for _ in range(200_000)]; open('/run/many.pid', 'w').write(str(os.getpid())); time.sleep(600)"
    )
    with holdfast.hold(NIC.port, "--drivers", "keep", "--override", "network") as other:
        bed.guest.start(f'exec {sys.executable} -I -S -c "{script}"')
        pid = bed.guest.eventually(lambda: bed.guest.run("cat /run/many.pid 2> /dev/null || true"), "the process")
        code, output = holdfast.run("reset", NVME.function, "--yes")
        bed.guest.run(f"kill {pid}")

    assert (code, other.code) == (0, 0), output + other.output


def test_reset_fails_while_the_kernel_service_is_down(holdfast: Holdfast) -> None:
    holdfast.kill("kernel")
    try:
        code, output = holdfast.run("reset", NVME.function, "--yes")
        assert code == ExitCode.FAILED, output
    finally:
        holdfast.start("kernel")


def test_card_that_vanishes_in_a_hold_is_reported_and_its_port_unmasked(bed: RecoveryBed, holdfast: Holdfast) -> None:
    with holdfast.hold(NVME.port, "--drivers", "keep") as hold:
        bed.links.act("pull", NVME.port)

    assert hold.code == ExitCode.ABSENT, hold.output
    assert f"{NVME.function} removed" in hold.output
    bed.guest.eventually(lambda: NVME.port in bed.pciehp_ports(), "pciehp to be bound again")
    assert NVME.function not in bed.guest.functions()


def test_only_the_settings_that_an_unbind_would_discard_refuse_a_reset(bed: RecoveryBed, holdfast: Holdfast) -> None:
    guest, name = bed.guest, interface(bed)
    link = "/run/busybox ip link set"
    own_address = guest.run(f"cat /sys/class/net/{name}/address")

    def check(change: str) -> int:
        guest.run(f"{link} {interface(bed)} {change}")
        return holdfast.run("reset", NIC.function, "--dry-run")[0]

    guest.run(f"{link} {name} down; /run/busybox ip address flush dev {name}")
    assert (check("address 02:00:00:00:00:01"), check(f"address {own_address}")) == (ExitCode.POLICY, 0)
    assert check("name lan0") == ExitCode.POLICY
    assert holdfast.run("hold", NIC.function, "--drivers", "keep", "--", "true")[0] == 0
    assert (interface(bed), check(f"name {name}")) == ("lan0", 0)

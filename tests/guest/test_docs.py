"""The commands that the task pages give for a real host work on one, and print what the pages show.

The host has an NVMe drive that is mounted (01:00.0), a NIC (02:00.0), and a card whose driver needs 6 s to recover
(03:00.0). On the firmware-first host, the drive is not mounted and the NIC is up.
"""

import sys
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from holdfast.shared.protocol.fabric import Mode
from tests.docs.blocks import TASK_PAGES, GuestNeed, commands_that_need
from tests.docs.shell import DocShell, check_commands

from .guest import Guest
from .holdfast import precompile
from .recovery.bed import RecoveryBed
from .recovery.model import Card, Platform
from .selftest_rig import RUN_S, SETTINGS, install_injector

pytestmark = pytest.mark.timeout(1800)
HOST: Final = "node1"
_TOOL: Final = "#!/bin/sh\nsleep 1\n"
_PATH: Final = f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"


def pages_that_need(need: GuestNeed) -> pytest.MarkDecorator:
    pages = [page for page in TASK_PAGES if commands_that_need(need, page)]
    return pytest.mark.parametrize("page", pages, ids=lambda page: page.stem)


def run_in_guest(guest: Guest, script: str) -> str:
    return guest.start(f"cd /run; exec 2>&1\n{script}", PATH=_PATH, **SETTINGS).wait(2 * RUN_S)[1]


def remove_holdfast(host: RecoveryBed) -> None:
    host.stop_holdfast()
    host.restore()
    host.guest.run("rm -f /var/lib/holdfast/fabric.ledger")  # an emulated CPU reads it too slowly for `check`


@pytest.fixture(scope="module")
def host(bed: RecoveryBed, kernel) -> RecoveryBed:
    precompile()
    install_injector(bed.guest, kernel)
    bed.guest.run(f"hostname {HOST}; mkdir -p /mnt/data; mount /dev/nvme0n1 /mnt/data")
    bed.guest.run('printf %s "$TOOL" > /run/load-bitstream.sh; chmod +x /run/load-bitstream.sh', TOOL=_TOOL)
    bed.host = HOST
    return bed


@pages_that_need(GuestNeed.NO_SERVICES)
def test_without_the_services(host: RecoveryBed, page: Path) -> None:
    remove_holdfast(host)
    check_commands(commands_that_need(GuestNeed.NO_SERVICES, page), partial(run_in_guest, host.guest))


@pages_that_need(GuestNeed.SERVICES)
def test_in_mode_protect(host: RecoveryBed, page: Path, tmp_path: Path) -> None:
    """These commands only talk to NATS, so they run outside the guest, where Python is 15 times faster."""
    holdfast = host.ensure_holdfast(Mode.PROTECT, HOLDFAST_INJECT=Card.SLOW.port)
    tool = tmp_path / "load-bitstream.sh"
    tool.write_text(_TOOL)
    tool.chmod(0o755)
    reader = DocShell(tmp_path, HOLDFAST_NATS_URL=holdfast.url, HOLDFAST_HOST=holdfast.host)
    reader.run_commands(commands_that_need(GuestNeed.SERVICES, page))


@pages_that_need(GuestNeed.PULLED_NIC)
def test_after_a_pull(host: RecoveryBed, page: Path) -> None:
    remove_holdfast(host)
    host.links.act("pull", Card.NIC.port)
    host.guest.eventually(lambda: host.guest.inode(Card.NIC.function) is None, "the removal")
    check_commands(commands_that_need(GuestNeed.PULLED_NIC, page), partial(run_in_guest, host.guest))


@pages_that_need(GuestNeed.FIRMWARE_FIRST)
def test_on_a_firmware_first_host(host: RecoveryBed, page: Path) -> None:
    remove_holdfast(host)
    host.guest.run("umount /mnt/data 2>/dev/null || true")
    host.set_platform(Platform.FIRMWARE_FIRST)
    host.guest.run(f"ip link set $(ls /sys/bus/pci/devices/{Card.NIC.function}/net) up")
    check_commands(commands_that_need(GuestNeed.FIRMWARE_FIRST, page), partial(run_in_guest, host.guest))

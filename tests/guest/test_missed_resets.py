"""A tool resets a storage controller under `--drivers keep`. Its driver must be bound again, with the disk."""

import contextlib
import subprocess
import sys

import pytest

from tests.guest.packages import find_mkfs

from .guest import boot_guest
from .holdfast import REPOSITORY, precompile
from .kernels import Kernel

pytestmark = pytest.mark.timeout(1500)
PORT, CARD, OTHER_CARD = "0000:00:08.0", "0000:01:00.0", "0000:02:00.0"
HOLD = f"{sys.executable} -m holdfast hold --local"
RESET = f"setpci -s {PORT} BRIDGE_CONTROL=40:40; sleep 0.3; setpci -s {PORT} BRIDGE_CONTROL=0:40; sleep 1"
CONTROLLERS = {
    "ahci": ("ahci,id=controller,bus=bay", "ide-hd,bus=controller.0,drive=disk"),
    "megaraid_sas": ("megasas-gen2,id=controller,bus=bay", "scsi-hd,bus=controller.0,drive=disk"),
}


@contextlib.contextmanager
def hold_and_reset(driver, directory):
    """Yield a guest with a mounted disk, and the running hold. That writes its output to /run/hold."""
    precompile()
    subprocess.run([find_mkfs(), "-qF", directory / "disk", "32M"], check=True)
    devices = (
        "pcie-root-port,id=bay,addr=0x8,chassis=1,slot=1",
        f"-drive if=none,id=disk,format=raw,file={directory}/disk",
        *CONTROLLERS[driver],
        "pcie-root-port,id=other,addr=0x9,chassis=2,slot=2",
        "e1000e,bus=other,romfile=",
    )
    with boot_guest(Kernel("6.12"), directory, devices, modules=(driver, "sd_mod")) as guest:
        guest.eventually(lambda: guest.start("mount /dev/sda /mnt").wait()[0] == 0, "the disk")
        guest.run("dd if=/dev/zero of=/mnt/x bs=4k count=1 oflag=direct")
        command = f'{HOLD} {CARD} --drivers keep --override mounted -- sh -c "$T" > /run/hold 2>&1'
        yield guest, guest.start(command, T=RESET, PYTHONPATH=str(REPOSITORY))


def wait_for_disk(guest, driver):
    guest.eventually(lambda: guest.start("dd if=$(ls /dev/sd?) of=/dev/null count=1").wait()[0] == 0, "the disk")
    assert guest.driver(CARD) == driver


def test_ahci_fails_its_commands_at_once(tmp_path):
    with hold_and_reset("ahci", tmp_path) as (guest, hold):
        assert hold.wait(600)[0] == 0, guest.run("cat /run/hold")
        wait_for_disk(guest, "ahci")


def test_megaraid_sas_is_bound_again_after_its_late_unbind(tmp_path):
    """It waits 180 s for each of three commands, even if its controller is absent."""
    with hold_and_reset("megaraid_sas", tmp_path) as (guest, hold):
        assert guest.start("until grep -q 'has not returned' /run/hold; do sleep 2; done").wait(400)[0] == 0
        guest.run(f"{HOLD} {OTHER_CARD} --wait 60 --drivers unbind -- true", PYTHONPATH=str(REPOSITORY))
        assert hold.wait(900)[0] == 7
        wait_for_disk(guest, "megaraid_sas")

"""Test the guest itself, and how its kernel reacts to an unannounced reset without Holdfast."""

from contextlib import contextmanager

import pytest

from .guest import Guest, boot_guest, retry_set_up
from .qemu import QemuExitedError
from .slots import CARD_1, CARD_2, SLOT_1, SLOT_2, reset_with_setpci

pytestmark = pytest.mark.timeout(900)


def test_the_kernel_drives_its_slots_and_cards(guest: Guest) -> None:
    assert "Ethernet controller: Intel Corporation 82574L" in guest.run(f"lspci -s {CARD_1}")
    assert guest.driver(CARD_1) == "e1000e"
    assert guest.service_driver(f"{SLOT_1}:pcie004") == "pciehp"


def test_inserted_card_is_found_and_removed_by_its_button(guest: Guest) -> None:
    guest.plug(SLOT_2, "virtio-rng-pci")
    guest.eventually(lambda: guest.driver(CARD_2) == "virtio-pci", "the new card's driver")

    guest.eject(SLOT_2)
    assert CARD_2 not in guest.functions()


def test_an_injected_error_reaches_the_kernel(guest: Guest) -> None:
    guest.inject_error(CARD_1, correctable=0x1)
    guest.eventually(lambda: "RxErr" in guest.dmesg(), "the error in the log")


def test_setpci_reset_leaves_the_device_unconfigured(guest: Guest) -> None:
    before, config = guest.inode(CARD_1), guest.config(CARD_1)
    reset_with_setpci(guest, SLOT_1)

    assert guest.inode(CARD_1) == before
    assert guest.config(CARD_1)[:4] == config[:4]
    assert guest.config(CARD_1)[4:] != config[4:]


def test_a_panic_is_quoted_and_only_the_set_up_is_repeated(kernel, tmp_path, capsys):
    panic, guests = "echo c > /proc/sysrq-trigger", []

    @retry_set_up
    @contextmanager
    def boot():
        with boot_guest(kernel, tmp_path, ()) as guest:
            guests.append(guest)
            if len(guests) == 1:
                guest.run(panic)
            yield guest

    with pytest.raises(QemuExitedError, match="sysrq triggered crash"), boot() as guest:
        guest.run(panic)
    assert len(guests) == 2
    assert "sysrq triggered crash" in capsys.readouterr().err

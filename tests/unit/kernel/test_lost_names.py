"""A device that is lost or dead is found by the name that it had."""

import shutil

import pytest

from holdfast.services.fabric.hardware.no_kernel import NoKernel
from holdfast.shared.base.errors import ExitCode, Failure
from tests.simulated import simulated

from .rig import CARD, OTHER_CARD, reboot

pytestmark = simulated()

UUID = "GPU-5e2c0a4b-1111-2222-3333-444455556666"


async def add_card(rig, function, *entries, vendor="0x8086"):
    """Give a function these directories, and have the service read them."""
    directory = rig.sysfs_dir(function)
    for name, value in {"vendor": vendor, "device": "0x1234", "class": "0x020000"}.items():
        (directory / name).write_text(value)
    (directory / "config").write_bytes(bytes(64))
    rig.bind(function)
    for entry in entries:
        (directory / entry).mkdir(parents=True)
    await rig.read_drivers()


async def resolve(rig, name):
    try:
        return (await rig.session.resolve(name, nearby=True))[0]
    except Failure as failure:
        return failure.code


@pytest.mark.parametrize(
    ("entry", "name"),
    [
        ("net/eth2", "eth2"),
        ("nvme/nvme3/nvme3n1", "/dev/nvme3n1"),
        ("nvme/nvme3/nvme3n1", "nvme3"),
        ("nvme/nvme3/nvme1c3n1", "nvme1n1"),
        ("virtio0/block/vdb", "vdb"),
    ],
)
async def test_name_is_kept_until_the_reboot(rig, entry, name):
    await add_card(rig, CARD, entry)
    shutil.rmtree(rig.sysfs_dir(CARD) / entry.partition("/")[0])  # the driver goes first
    await rig.read_drivers()
    rig.remove()
    assert await resolve(rig, name) == CARD
    await reboot(rig, "first")  # only the service
    assert await resolve(rig, name) == CARD
    await reboot(rig, "second")
    assert await resolve(rig, name) is ExitCode.ABSENT


async def test_deleted_disk_names_its_controller_only_while_that_does_not_work(rig):
    drive = rig.add_drive()
    (drive / "nvme/nvme0/nvme0n1").mkdir()
    await rig.read_drivers()
    (drive / "nvme/nvme0/nvme0n1").rmdir()
    assert await resolve(rig, "nvme0n1") is ExitCode.ABSENT
    (drive / "nvme/nvme0/state").write_text("dead")
    assert await resolve(rig, "nvme0n1") == CARD


async def test_name_means_the_card_that_had_it_last(rig):
    await add_card(rig, OTHER_CARD)
    await add_card(rig, CARD, "net/eth2")
    rig.remove(CARD)
    await add_card(rig, OTHER_CARD, "net/eth2")
    rig.remove(OTHER_CARD)
    assert await resolve(rig, "eth2") == OTHER_CARD


async def test_present_device_takes_precedence(rig, monkeypatch):
    async def read_device_names(_self):
        return {"eth2": (OTHER_CARD,)}  # such as a virtual function, which the list does not have

    await add_card(rig, CARD, "net/eth2", "net/eth3")
    rig.remove(CARD)
    monkeypatch.setattr(NoKernel, "read_device_names", read_device_names)
    assert (await rig.session.resolve_all(("eth2", "eth3")))[0] == (OTHER_CARD, CARD)


async def test_name_that_comes_and_goes_does_not_rewrite_the_list(rig):
    await add_card(rig, CARD, "net/eth2")
    (rig.root / "written").hardlink_to(rig.root / "cards.json")
    for change in ("rmdir", "mkdir", "rmdir"):
        getattr(rig.sysfs_dir(CARD) / "net/eth2", change)()
        await rig.read_drivers()
        assert (rig.root / "written").samefile(rig.root / "cards.json")


async def test_only_its_owner_can_read_the_list_with_its_serial_numbers(rig):
    await add_card(rig, CARD, "net/eth2")
    assert (rig.root / "cards.json").stat().st_mode & 0o777 == 0o600


async def test_gpu_is_found_by_the_uuid_in_the_log(rig):
    await add_card(rig, CARD, vendor="0x10de")
    rig.messages.printk(f"NVRM: GPU at PCI:0000:01:00: {UUID}")
    rig.remove()
    assert await resolve(rig, UUID) == CARD

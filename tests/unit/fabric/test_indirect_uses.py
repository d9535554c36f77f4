"""Uses that sysfs does not show below their function, and the commands that end a use."""

import os
import shlex
import uuid

import pytest

from holdfast.services.fabric.linux import nvidia
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware
from holdfast.shared.health.remedies import RemedyTarget
from holdfast.shared.protocol.fabric import Mode
from tests.unit.fabric.fabric_requests import find_in_use_refusal
from tests.unit.fabric.fake_hardware import CARD, OTHER_CARD, ROOT
from tests.unit.fabric.linux_tree import add_disk, device_path, set_mounts

BELOW, ARRAY = device_path(CARD), "sys/devices/virtual/block/md0"


def open_kernel(tree):
    return LinuxHardware(Mode.GUARD, lambda: False, tree.root).kernel


async def refuse(tree, function=CARD):
    refusal = find_in_use_refusal(await open_kernel(tree).find_device_uses([function]), ["driver"], ROOT)
    return refusal and refusal.message


def add_drive(tree, function=CARD, number=0):
    tree.add(function, b"", driver="nvme")
    add_disk(tree, f"{device_path(function)}/nvme/nvme{number}/nvme{number}n1", f"259:{number}")


def add_root_mirror(tree, *states):
    add_disk(tree, "virtual/block/md0", "9:0")
    tree.file(f"{ARRAY}/md/level", "raid1")
    tree.file(f"{ARRAY}/md/degraded", str(2 - states.count("in_sync")))
    for number, function in enumerate((CARD, OTHER_CARD)):
        add_drive(tree, function, number)
        tree.file(f"{ARRAY}/slaves/nvme{number}n1")
        tree.file(f"{ARRAY}/md/dev-nvme{number}n1/state", states[number])
    tree.claimed = {"nvme0n1", "nvme1n1"}
    set_mounts(tree, "9:0 / / rw - ext4 /dev/md0 rw")


async def test_failed_member_is_not_in_use_and_the_last_one_is_never_to_be_failed(tree):
    add_root_mirror(tree, "faulty,write_error", "in_sync")
    assert await refuse(tree) is None
    assert "mdadm" not in await refuse(tree, OTHER_CARD)


async def test_redundant_member_is_to_be_removed_without_an_override(tree):
    add_root_mirror(tree, "in_sync", "in_sync")
    assert (await refuse(tree)).endswith(
        "`mdadm /dev/md0 --fail /dev/nvme0n1` (afterwards, add the member again), "
        "or activate new firmware with a reboot"
    )


@pytest.mark.parametrize(
    ("level", "files", "can_be_spared"),
    [
        ("raid1", {"dev-nvme1n1/block/device/state": "dead"}, False),
        ("raid1", {"dev-nvme1n1/block/partition": "1", "dev-nvme1n1/device/state": "offline"}, False),
        ("raid1", {"dev-nvme1n1/block/device/nvme1/state": "resetting"}, False),
        ("raid1", {"dev-nvme0n1/block/device/state": "dead", "dev-nvme1n1/block/device/state": "live"}, True),
        ("raid5", {"dev-nvme0n1/block/device/state": "dead", "sync_action": "check"}, True),
        ("raid5", {"dev-nvme1n1/block/device/state": "dead"}, False),
        ("raid5", {"sync_action": "resync"}, False),
        ("raid5", {"dev-nvme0n1/state": "journal"}, False),
    ],
)
async def test_member_is_to_be_failed_only_if_working_drives_have_its_data(tree, level, files, can_be_spared):
    add_root_mirror(tree, "in_sync", "in_sync")
    for name, text in (files | {"level": level}).items():
        tree.file(f"{ARRAY}/md/{name}", text)
    assert ("mdadm" in await refuse(tree)) is can_be_spared


@pytest.mark.parametrize(
    ("number", "path", "commands"),
    [(0, "/srv", ["umount /srv /data"]), (1, "/data2", ["umount /data"]), (1, "/data", []), (1, "/data/sub", [])],
)
async def test_unmount_covers_every_mount_of_the_drive_and_no_other(tree, number, path, commands):
    add_drive(tree)
    add_drive(tree, OTHER_CARD, 1)
    set_mounts(tree, "259:0 / /data rw - xfs /dev/nvme0n1 rw", f"259:{number} / {path} rw - xfs /dev/nvme{number}n1 rw")
    assert (await refuse(tree)).split("`")[1::2] == commands


@pytest.mark.parametrize("offset", [0, 4096, (1 << 16) - 8192])
async def test_only_a_disk_with_the_superblock_of_the_degraded_array_is_to_be_added(tree, offset):
    add_root_mirror(tree, "faulty", "in_sync")
    tree.file(f"{ARRAY}/md/uuid", str(uuid.UUID(int=1)))
    for number, expected in ((1, {"nvme0n1": "md0"}), (2, {})):
        superblock = bytes.fromhex("fc4e2ba901000000") + bytes(8) + uuid.UUID(int=number).bytes
        tree.file("dev/nvme0n1").write_bytes((bytes(offset) + superblock).ljust(1 << 16, b"\0"))
        assert await open_kernel(tree).find_former_members([CARD]) == expected


@pytest.mark.parametrize("path", ["/my holdfast logs", "/data on this host", "/a `holdfast logs`", "/a `b"])
async def test_advice_for_a_remote_host_keeps_the_mount_point(tree, path):
    add_drive(tree)
    set_mounts(tree, "259:0 / {} rw - xfs /dev/nvme0n1 rw".format(path.replace(" ", r"\040")))
    refusal = await refuse(tree)
    assert RemedyTarget("node2").qualify(refusal) == f"{refusal} (log in to host node2 for this)"


async def test_mount_point_stays_one_argument(tree):
    add_drive(tree)
    set_mounts(tree, r"259:0 / /a\040b;$c' rw - xfs /dev/nvme0n1 rw")
    _, command, rest = (await refuse(tree)).split("`")
    assert shlex.split(command)[1:] == shlex.split(rest)[-1:] == ["/a b;$c'"]


@pytest.mark.parametrize(("port_name", "is_used"), [("0x10000000000000a1", True), ("0x10000000000000a2", False)])
async def test_namespace_over_fibre_channel_uses_the_hba_with_its_port_name(tree, port_name, is_used):
    tree.add(CARD, b"", driver="qla2xxx")
    tree.file(f"sys/devices/{BELOW}/host2/fc_host/host2/port_name", port_name)
    controller = "virtual/nvme-fabrics/ctl/nvme4"
    tree.file(f"sys/devices/{controller}/address", "traddr=nn-0x1:pn-0x2,host_traddr=nn-0x3:pn-0x10000000000000a1")
    add_disk(tree, f"{controller}/nvme4n1", "259:4")
    set_mounts(tree, "259:4 / /san rw - xfs /dev/nvme4n1 rw")
    assert bool(await refuse(tree)) is is_used


@pytest.mark.parametrize("is_enabled", [False, True])
async def test_namespace_of_nvmet_uses_its_drive(tree, is_enabled):
    add_drive(tree)
    tree.link("dev/disk/by-id/nvme-eui.1", tree.file("dev/nvme0n1"))
    for name, value in (("device_path", "/dev/disk/by-id/nvme-eui.1"), ("enable", str(int(is_enabled)))):
        tree.file(f"sys/kernel/config/nvmet/subsystems/nqn.1/namespaces/7/{name}", value)
    assert bool(await refuse(tree)) is is_enabled


async def test_open_nvswitch_is_in_use(tree):
    tree.add(CARD, b"", driver="nvidia-nvswitch")
    (descriptors := tree.file("proc/90/comm", "nv-fabricmanager").with_name("fd")).mkdir()
    (descriptors / "3").symlink_to("/dev/nvidia-nvswitch2")
    assert "nv-fabricmanager" in await refuse(tree)


@pytest.mark.parametrize(
    ("modeset", "version", "is_used"), [("Y", "570.1", True), ("Y", "580.2", False), ("N", "570.1", False)]
)
async def test_nvidia_drm_uses_a_gpu_before_release_580(tree, modeset, version, is_used):
    tree.add(CARD, b"", driver="nvidia")
    tree.file("sys/module/nvidia_drm/parameters/modeset", modeset)
    tree.file("sys/module/nvidia/version", version)
    assert bool(await refuse(tree)) is is_used


async def test_hung_gpu_driver_blocks_neither_names_nor_a_use_check(tree, monkeypatch):
    add_drive(tree)
    monkeypatch.setattr(nvidia, "_NODE_TIMEOUT_S", 0.1)
    (information := tree.file(f"proc/driver/nvidia/gpus/{OTHER_CARD}/information")).unlink()
    os.mkfifo(information)
    kernel, writer = open_kernel(tree), os.open(information, os.O_RDWR)
    try:
        for _ in range(40):  # more than the default executor has threads
            assert "nvme0n1" in await kernel.read_device_names()
        assert "does not respond" in (await kernel.find_device_uses([OTHER_CARD]))[0].detail
    finally:
        information.unlink()
        os.close(writer)

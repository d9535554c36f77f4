"""Test the detection of device uses that a reset would break, through any number of block device layers."""

import os
import socket
import threading
from pathlib import Path

import pytest

from holdfast.services.fabric.linux import disk_claims
from holdfast.services.fabric.linux.kernel import LinuxKernel
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware
from holdfast.shared.health_rules.cards import Evidence
from holdfast.shared.health_rules.device_states import FunctionReading
from holdfast.shared.linux import InventoryFile, PciSysfs
from holdfast.shared.pcie import Identity
from holdfast.shared.protocol.fabric import Mode, Use, UseKind
from holdfast.shared.runtime import timeouts

from .fake_hardware import CARD, NESTED, OTHER_CARD, ROOT
from .linux_tree import LinuxTree, add_disk, device_path, find_uses, set_mounts


async def test_filesystem_mounted_twice_is_reported_once(tree: LinuxTree) -> None:
    add_disk(tree, f"{device_path(CARD)}/nvme/nvme0/nvme0n1", "259:0")
    add_disk(tree, f"{device_path(CARD)}/nvme/nvme0/nvme0n1/nvme0n1p1", "259:1", partition=True)
    set_mounts(
        tree,
        "0:21 / /proc rw - proc proc rw",
        r"259:1 / /my\040data rw shared:1 - ext4 /dev/nvme0n1p1 rw",
        "259:1 /sub /srv rw - ext4 /dev/nvme0n1p1 rw",
    )
    assert await find_uses(tree, CARD) == [(CARD, UseKind.MOUNTED, "/my data", "/my data (ext4 on nvme0n1p1)")]
    assert await find_uses(tree, OTHER_CARD) == []


async def test_volume_on_a_mirror_is_a_use_of_both_disks(tree: LinuxTree) -> None:
    add_disk(tree, f"{device_path(CARD)}/nvme/nvme0/nvme0n1", "259:0")
    add_disk(tree, f"{device_path(OTHER_CARD)}/nvme/nvme1/nvme1n1", "259:1")
    add_disk(tree, "virtual/block/md0", "9:0", slaves=("nvme0n1", "nvme1n1"))
    add_disk(tree, "virtual/block/dm-0", "253:0", slaves=("md0",))
    add_disk(tree, "virtual/block/dm-1", "253:1", slaves=("md0",))
    tree.file("sys/devices/virtual/block/dm-0/dm/name", "vg-root\n")
    tree.file("sys/devices/virtual/block/dm-1/dm/name", "vg-spare\n")
    set_mounts(tree, "253:0 / / rw - xfs /dev/mapper/vg-root rw")
    expected = [(UseKind.MOUNTED, "/", "/ (xfs on vg-root)"), (UseKind.VOLUME_MEMBER, "vg-spare", "volume vg-spare")]
    assert await find_uses(tree, CARD) == [(CARD, *use) for use in expected]
    assert await find_uses(tree, OTHER_CARD) == [(OTHER_CARD, *use) for use in expected]


async def test_swap_partition_is_a_use_but_a_swap_file_is_not_listed(tree: LinuxTree) -> None:
    add_disk(tree, f"{device_path(CARD)}/nvme/nvme0/nvme0n1", "259:0")
    tree.file("proc/swaps", "Filename Type Size Used Priority\n/dev/nvme0n1 partition 8 0 -2\n/swapfile file 8 0 -3\n")
    assert await find_uses(tree, CARD) == [(CARD, UseKind.SWAP, "nvme0n1", "swap on nvme0n1")]


async def test_multipath_namespace_is_a_use_of_both_controllers(tree: LinuxTree) -> None:
    subsystem = "virtual/nvme-subsystem/nvme-subsys0"
    for function, name in ((CARD, "nvme0"), (OTHER_CARD, "nvme1")):
        tree.file(f"sys/devices/{device_path(function)}/nvme/{name}/state", "live")
        tree.link(f"sys/devices/{subsystem}/{name}", tree.root / f"sys/devices/{device_path(function)}/nvme/{name}")
    add_disk(tree, f"{subsystem}/nvme0n1", "259:0")
    set_mounts(tree, "259:0 / /data rw - ext4 /dev/nvme0n1 rw")
    assert [function for function, *_ in await find_uses(tree, CARD, OTHER_CARD)] == [CARD, OTHER_CARD]


async def test_btrfs_on_two_disks_is_a_use_of_both(tree: LinuxTree) -> None:
    for function, name in ((CARD, "sda"), (OTHER_CARD, "sdb")):
        add_disk(tree, f"{device_path(function)}/ata1/block/{name}", f"8:{ord(name[-1])}")
        tree.link(f"sys/fs/btrfs/5ca6-3771/devices/{name}", tree.root / "sys/class/block" / name)
    set_mounts(tree, "0:40 / /pool rw - btrfs /dev/sda rw")
    assert {function for function, *_ in await find_uses(tree, CARD, OTHER_CARD)} == {CARD, OTHER_CARD}


async def test_disk_with_an_unknown_exclusive_claim_is_in_use(tree: LinuxTree) -> None:
    """For example a ZFS pool or an external filesystem log: no file says which disks they use."""
    for number, name in enumerate(("nvme0n1", "nvme0n1/nvme0n1p1", "nvme0n1/nvme0n1p2")):
        add_disk(tree, f"{device_path(CARD)}/nvme/nvme0/{name}", f"259:{number}", partition=number > 0)
    set_mounts(tree, "259:1 / /data rw - xfs /dev/nvme0n1p1 rw")
    tree.claimed = {"nvme0n1", "nvme0n1p1", "nvme0n1p2"}
    (data, (function, kind, name, detail)) = await find_uses(tree, CARD)
    assert data[1:3] == (UseKind.MOUNTED, "/data")
    assert (function, kind, name) == (CARD, UseKind.EXCLUSIVELY_CLAIMED, "nvme0n1p2")
    assert detail.startswith("nvme0n1p2 is held open exclusively")


async def test_claim_by_a_reported_volume_is_not_reported_again(tree: LinuxTree) -> None:
    add_disk(tree, f"{device_path(CARD)}/ata1/block/sda", "8:0")
    add_disk(tree, f"{device_path(CARD)}/ata1/block/sda/sda1", "8:1", partition=True)  # unusable because of multipath
    add_disk(tree, "virtual/block/dm-0", "253:0", slaves=("sda",))
    tree.claimed = {"sda", "sda1"}
    assert await find_uses(tree, CARD) == [(CARD, UseKind.VOLUME_MEMBER, "dm-0", "volume dm-0")]


async def test_hidden_multipath_device_is_not_probed(tree: LinuxTree) -> None:
    add_disk(tree, f"{device_path(CARD)}/nvme/nvme0/nvme0c0n1", "0:0")
    tree.file(f"sys/devices/{device_path(CARD)}/nvme/nvme0/nvme0c0n1/hidden", "1\n")
    tree.claimed = {"nvme0c0n1"}
    assert await find_uses(tree, CARD) == []


async def test_disk_that_cannot_be_probed_counts_as_in_use(tree: LinuxTree, monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens in a container that lacks the host's /dev or has other nodes there."""
    monkeypatch.undo()
    add_disk(tree, f"{device_path(CARD)}/nvme/nvme0/nvme0n1", "259:0")
    for error_text in ("No such file or directory", "not block device 259:0"):
        ((_, kind, name, detail),) = await find_uses(tree, CARD)
        assert (kind, name) == (UseKind.EXCLUSIVELY_CLAIMED, "nvme0n1")
        assert "cannot determine" in detail
        assert error_text in detail
        tree.file("dev/nvme0n1")


async def test_unresponsive_disk_counts_as_in_use(tree: LinuxTree, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its driver is recovering from an error, so opening the disk blocks."""
    unblocked = threading.Event()
    monkeypatch.setattr(
        disk_claims, "claim_block_device", lambda *_: unblocked.wait() and os.open(os.devnull, os.O_RDONLY)
    )
    monkeypatch.setattr(timeouts, "HARDWARE_TIMEOUT_S", 0.01)
    add_disk(tree, f"{device_path(CARD)}/ata1/block/sda", "8:0")
    try:
        ((_, kind, name, _),) = await find_uses(tree, CARD)
        assert (kind, name) == (UseKind.EXCLUSIVELY_CLAIMED, "sda")
    finally:
        unblocked.set()


async def test_an_interface_that_is_up_is_in_use(tree: LinuxTree) -> None:
    for function, name, flags in ((CARD, "eth0", "0x1003"), (OTHER_CARD, "eth1", "0x1002")):
        tree.file(f"sys/devices/{device_path(function)}/net/{name}/flags", f"{flags}\n")
        tree.link(f"sys/class/net/{name}", tree.root / f"sys/devices/{device_path(function)}/net/{name}")
    assert await find_uses(tree, CARD, OTHER_CARD) == [(CARD, UseKind.NETWORK_INTERFACE, "eth0", "eth0 is up")]


@pytest.mark.parametrize(
    ("bound", "frame_buffer", "is_used"),
    [
        ("(S) VGA+", None, True),
        ("(M) frame buffer device", device_path(CARD), True),
        ("(M) frame buffer device", "platform/efi-framebuffer.0", True),
        ("(M) frame buffer device", device_path(OTHER_CARD), False),
        ("(S) dummy device", device_path(CARD), False),
        (None, None, True),
    ],
    ids=["text mode", "its driver", "the firmware", "another display", "only a serial console", "unknown"],
)
async def test_the_boot_display_is_in_use_if_a_console_draws_on_it(tree: LinuxTree, bound, frame_buffer, is_used):
    tree.add(CARD, b"")
    (tree.directory(CARD) / "boot_vga").write_text("1\n")
    for number, name in enumerate((bound, "(M) frame buffer device") if bound else ()):
        tree.file(f"sys/class/vtconsole/vtcon{number}/name", f"{name}\n")
        tree.file(f"sys/class/vtconsole/vtcon{number}/bind", f"{1 - number}\n")
    if frame_buffer:
        tree.link("sys/class/graphics/fb0", tree.file(f"sys/devices/{frame_buffer}/graphics/fb0/name").parent)
    assert await find_uses(tree, CARD) == [(CARD, UseKind.CONSOLE, "console", "the console")] * is_used


async def test_open_vfio_group_is_a_use_of_all_its_devices(tree: LinuxTree) -> None:
    for function in (CARD, NESTED, OTHER_CARD):
        directory = tree.add(function, b"", driver="vfio-pci")
        (directory / "iommu_group").symlink_to(f"/sys/kernel/iommu_groups/{12 if function is not OTHER_CARD else 13}")
    tree.file("proc/4711/comm", "qemu-system-x86\n")
    (tree.root / "proc/4711/fd").mkdir()
    (tree.root / "proc/4711/fd/9").symlink_to(Path("/dev/vfio/12"))
    expected = (UseKind.VFIO, "vfio/12", "vfio/12 is open in qemu-system-x86 (4711)")
    assert await find_uses(tree, CARD, NESTED, OTHER_CARD) == [(CARD, *expected), (NESTED, *expected)]


async def test_a_disk_that_a_program_has_open_is_in_use(tree: LinuxTree) -> None:
    """A virtual machine or a backup opens a disk without claiming it."""
    tree.add(CARD, b"", driver="nvme")
    add_disk(tree, f"{device_path(CARD)}/nvme/nvme0/nvme0n1", "259:0")
    tree.file("proc/4711/comm", "qemu-system-x86\n")
    (tree.root / "proc/4711/fd").mkdir()
    (tree.root / "proc/4711/fd/9").symlink_to(Path("/dev/nvme0n1"))
    detail = "nvme0n1 is open in qemu-system-x86 (4711)"
    assert await find_uses(tree, CARD) == [(CARD, UseKind.OPEN_IN_PROCESS, "nvme0n1", detail)]


async def test_a_filesystem_on_a_loop_device_over_a_disk_is_in_use(tree: LinuxTree) -> None:
    add_disk(tree, f"{device_path(CARD)}/nvme/nvme0/nvme0n1", "259:0")
    add_disk(tree, "virtual/block/loop0", "7:0")
    tree.file("sys/devices/virtual/block/loop0/loop/backing_file", "/dev/nvme0n1\n")
    set_mounts(tree, "7:0 / /data rw - ext4 /dev/loop0 rw")
    assert await find_uses(tree, CARD) == [(CARD, UseKind.MOUNTED, "/data", "/data (ext4 on loop0)")]


async def test_bound_driver_is_a_use_except_for_pcieport(tree: LinuxTree) -> None:
    tree.add(ROOT, b"", driver="pcieport")
    tree.add(CARD, b"", driver="nvme")
    uses = await LinuxHardware(Mode.GUARD, lambda: False, tree.root).kernel.find_device_uses((ROOT, CARD))
    assert uses == (Use(function=CARD, kind=UseKind.DRIVER_BOUND, name="nvme"),)


@pytest.mark.parametrize(
    ("attribute", "value", "setting"),
    [
        ("mtu", "1500", None),
        ("mtu", "9000", "an MTU of 9000"),
        ("addr_assign_type", "3", "the MAC address 02:00:00:00:00:01"),
        ("ifindex", str(socket.if_nametoindex("lo")), "an IP address"),
        ("ifalias", "uplink", "the alias 'uplink'"),
        ("upper_bond0", "", "the upper interface bond0"),
    ],
)
async def test_settings_of_an_interface_that_is_down_are_a_use(tree: LinuxTree, attribute, value, setting) -> None:
    directory = f"sys/devices/{device_path(CARD)}/net/ens9"
    fresh = {"flags": "0x1002", "type": "1", "mtu": "1500", "addr_assign_type": "0", "address": "02:00:00:00:00:01"}
    for name, text in (fresh | {attribute: value}).items():
        tree.file(f"{directory}/{name}", f"{text}\n")
    tree.link("sys/class/net/ens9", tree.root / directory)
    expected = [(CARD, UseKind.SETTINGS, "ens9", f"ens9 has {setting}")] if setting else []
    assert await find_uses(tree, CARD) == expected


_UDEV = {"run/udev/control": "", "run/udev/data/n9999": "E:ID_NET_NAME_PATH=enp3s0\nE:ID_NET_NAME=lan0\n"}


@pytest.mark.parametrize(
    ("name", "files", "is_lost"),
    [
        ("lan0", {}, True),
        ("enp3s0", {}, True),
        ("eth0", {}, False),
        ("eth7", {}, True),
        ("enp3s0", _UDEV, False),
        ("lan0", _UDEV, True),
        ("lan0", _UDEV | {"etc/udev/rules.d/70-net.rules": 'SUBSYSTEM=="net", NAME="lan0"'}, False),
        ("lan0", _UDEV | {"etc/udev/rules.d/70-net.rules": '# NAME="lan0"\nNAME=="lan0", RUN+="true"'}, True),
        ("lan0", _UDEV | {"run/systemd/network/10-netplan.link": "[Link]\nName=lan0"}, False),
        ("lan0", _UDEV | {"proc/1/root/etc/systemd/network/10-lan.link": "[Link]\nName=lan0"}, False),
    ],
)
async def test_a_name_is_a_setting_unless_udev_or_the_kernel_would_choose_it(tree: LinuxTree, name, files, is_lost):
    directory = f"sys/devices/{device_path(CARD)}/net/{name}"
    for path, text in (files | {f"{directory}/name_assign_type": "4", f"{directory}/ifindex": "9999"}).items():
        tree.file(path, f"{text}\n")
    tree.link(f"sys/class/net/{name}", tree.root / directory)
    use = (CARD, UseKind.SETTINGS, name, f"{name} has a name that was set by hand")
    assert await find_uses(tree, CARD) == [use] * is_lost


async def test_the_fabric_reads_the_list_of_cards_beside_its_ledger(tree: LinuxTree) -> None:
    ledger = tree.file("state/ledger")
    kernel = LinuxKernel(PciSysfs(tree.root), {}, ledger=Path("/state/ledger"))
    gpu = FunctionReading((ROOT, CARD), Identity(0x10DE, 0x2330, 0x030200, 0, 0), has_driver=True, state=None)
    InventoryFile(ledger, tree.root / "sys", "boot").update([gpu], Evidence(reporter="kernel"))
    assert [card.address for card in await kernel.read_remembered_cards()] == [CARD]
    tree.file("sys/class/dmi/id/product_uuid", "another machine")
    assert not await kernel.read_remembered_cards()
    ledger.with_name("cards.json").write_text("{")
    assert "is damaged" in (await kernel.read_remembered_cards()).why


async def test_a_list_of_cards_whose_read_blocks_is_unknown(tree: LinuxTree) -> None:
    fifo = tree.file("state/ledger").with_name("cards.json")
    os.mkfifo(fifo)
    kernel = LinuxKernel(PciSysfs(tree.root), {}, ledger=Path("/state/ledger"))
    try:
        assert "was not read within 1 s" in (await kernel.read_remembered_cards()).why
    finally:
        os.close(os.open(fifo, os.O_RDWR))

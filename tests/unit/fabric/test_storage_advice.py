"""Refusals and remedies for the storage stacks of real hosts."""

import pytest

from holdfast.services.fabric.linux import use_readers
from holdfast.services.fabric.linux.kernel import LinuxKernel
from holdfast.shared.client import flatten_device_names
from holdfast.shared.linux import PciSysfs
from holdfast.shared.protocol.fabric import UseKind, join_stop_commands
from tests.large_host.fabrics import add_namespaces
from tests.unit.fabric.fabric_requests import find_in_use_refusal

from .fake_hardware import CARD, OTHER_CARD, ROOT
from .linux_tree import add_disk, device_path, set_mounts

BOTH = ("nvme0n1", "nvme1n1")
DATA = "259:0 / /data rw - xfs /dev/nvme0n1 rw"


@pytest.fixture(autouse=True)
def drives(tree):
    for index, card in enumerate((CARD, OTHER_CARD)):
        tree.add(card, b"", driver="nvme")
        add_disk(tree, f"{device_path(card)}/nvme/nvme{index}/{BOTH[index]}", f"259:{index}")


async def find_uses(tree):
    uses = await LinuxKernel(PciSysfs(tree.root), {}).find_device_uses([CARD])
    return [use for use in uses if use.kind is not UseKind.DRIVER_BOUND]


def add_array(tree, minor, level, state="in_sync", metadata="1.2"):
    add_disk(tree, f"virtual/block/md{minor}", f"9:{minor}", slaves=BOTH)
    for name, text in {
        "level": level,
        "metadata_version": metadata,
        **{f"dev-{disk}/state": state for disk in BOTH},
    }.items():
        tree.file(f"sys/devices/virtual/block/md{minor}/md/{name}", text)


@pytest.mark.parametrize(
    ("mount", "command"),
    [
        ("0:7 / /database rw - tmpfs none rw", "umount /data"),
        ("0:7 / /data/a/merged rw - overlay overlay rw", ""),
        ("0:7 / /run/rootfs rw - overlay overlay rw,lowerdir=/a:/data/b,upperdir=/c", ""),
    ],
)
async def test_no_unmount_is_advised_below_another_mount(tree, mount, command):
    set_mounts(tree, DATA, mount)
    assert join_stop_commands(await find_uses(tree)) == command


async def test_a_volume_is_named_without_a_command(tree):
    add_array(tree, 0, "raid0")
    set_mounts(tree, "9:0 / /data rw - xfs /dev/md0 rw")
    assert [(use.detail, use.stop_command) for use in await find_uses(tree)] == [("/data (xfs on md0)", ())]


async def test_a_member_with_external_metadata_only_has_to_be_failed(tree):
    add_array(tree, 126, "raid1", metadata="external:/md127/0")
    add_array(tree, 127, "", "spare", "external:imsm")
    assert join_stop_commands(await find_uses(tree)) == "mdadm /dev/md126 --fail /dev/nvme0n1"
    tree.file("sys/devices/virtual/block/md126/md/dev-nvme0n1/state", "faulty")
    assert not await find_uses(tree)


async def test_an_array_that_has_not_started_is_stopped_because_md_cannot_fail_its_member(tree):
    add_array(tree, 0, "", "spare")
    tree.file("sys/devices/virtual/block/md0/md/array_state", "inactive")
    message = find_in_use_refusal(await find_uses(tree), (), ROOT).message
    assert message.endswith("Stop using it first with `mdadm --stop /dev/md0`, or override with --override md0")


@pytest.mark.parametrize("root", ["259:0 / / rw - ext4 a rw", "0:27 / / rw - zfs pool rw", "0:27 / / rw - nfs4 a:/ rw"])
async def test_no_override_is_offered_for_the_system_but_one_works(tree, root):
    set_mounts(tree, root)
    tree.claimed = {"nvme0n1"}
    tree.link("sys/class/net/eth0", tree.file(f"sys/devices/{device_path(CARD)}/net/eth0/flags", "0x1003").parent)
    uses = await find_uses(tree)
    message = find_in_use_refusal(uses, (), ROOT).message
    assert ("--override" in message, "with a reboot" in message) == (False, True)
    assert find_in_use_refusal(uses, [use.name for use in uses], ROOT) is None


@pytest.mark.parametrize(("layer", "is_offered"), [("/lower", True), ("/data/root", False)])
async def test_under_an_overlay_root_only_the_drive_of_a_layer_is_a_system_drive(tree, layer, is_offered):
    set_mounts(tree, f"0:7 / / rw - overlay none rw,lowerdir={layer},upperdir=/upper", DATA)
    assert ("--override /data" in find_in_use_refusal(await find_uses(tree), (), ROOT).message) is is_offered


@pytest.mark.parametrize("path", [b"/a\rb", b"/a\x0c\x1c", b"/\xff", "/a\u2028".encode(), b"/`a`"])
async def test_any_bytes_in_a_mount_point(tree, path):
    tree.file("proc/1/mountinfo").write_bytes(b"1 1 " + DATA.encode().replace(b"/data", path))
    uses = await find_uses(tree)
    assert join_stop_commands(uses) == "umount --all-targets /dev/nvme0n1"
    assert find_in_use_refusal(uses, (), ROOT).message.isprintable()
    assert find_in_use_refusal(uses, flatten_device_names(path.decode(errors="surrogateescape")), ROOT) is None


async def test_a_check_that_fails_is_a_refusal_with_the_reason(tree):
    tree.file("proc/1/mountinfo", "nonsense")
    assert (
        "cannot determine whether it is in use (not enough"
        in find_in_use_refusal(await find_uses(tree), (), ROOT).message
    )


def test_fc_ports_are_listed_once_for_all_namespaces(tree, monkeypatch):
    calls, list_ports = [], use_readers._list_fc_ports
    monkeypatch.setattr(use_readers, "_list_fc_ports", lambda path: calls.append(path) or list_ports(path))
    add_namespaces(tree, "fc", 3)
    assert (use_readers.read_device_names(PciSysfs(tree.root))["nvme9n2"], len(calls)) == ((CARD,), 1)

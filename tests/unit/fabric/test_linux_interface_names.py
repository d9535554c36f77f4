"""A udev rule keeps the names of a slot's network interfaces while pciehp is unbound."""

import os
import re
import subprocess
from fnmatch import fnmatchcase

import pytest

from holdfast.services.fabric.linux import interface_names
from holdfast.services.fabric.linux.interface_names import find_naming_obstacle, is_udev_busy, preserve_interface_names
from holdfast.shared.linux import PciSysfs
from holdfast.shared.protocol.fabric import PortService
from holdfast.shared.runtime import timeouts

from .fake_hardware import ROOT, UP
from .linux_tree import LinuxTree, make_guard_hardware, populate_slot

RULES = "run/udev/rules.d"
CLASS = f"sys/bus/pci/devices/{UP}/class"


@pytest.fixture(autouse=True)
def reloads(monkeypatch: pytest.MonkeyPatch) -> list[None]:
    """Count the reloads, which must not reach the udevd of the machine that runs the tests."""
    calls = []

    async def reload() -> None:
        calls.append(None)

    monkeypatch.setattr(interface_names, "_reload_rules", reload)
    return calls


@pytest.fixture
def files(tree: LinuxTree, monkeypatch: pytest.MonkeyPatch) -> PciSysfs:
    """A host with udevd, and a NIC in slot 1."""
    monkeypatch.setattr(timeouts, "HARDWARE_TIMEOUT_S", 60.0)
    populate_slot(tree, bound=True)
    tree.file(CLASS, "0x020000\n")
    tree.file("run/udev/control")
    return PciSysfs(tree.root)


def apply_rules(tree: LinuxTree, path_name: str) -> list[str]:
    """Return the slot names that the rules give to an interface, by running their programs as udev does."""
    text = "".join(file.read_text() for file in (tree.root / RULES).glob("*.rules"))
    rules = re.findall(r"""NAME_PATH}=="(.*?)", PROGRAM="/bin/sh -c '(.*?)'\"""", text)
    return [
        subprocess.check_output(
            ["/bin/sh", "-c", program.replace("$env{ID_NET_NAME_PATH}", path_name)], text=True
        ).strip()
        for patterns, program in rules
        if any(fnmatchcase(path_name, pattern) for pattern in patterns.split("|"))
    ]


@pytest.mark.parametrize(
    ("path_name", "slot_names"),
    [("enp1s0", ["ens1"]), ("enp1s0f1v12", ["ens1f1v12"]), ("ibp1s0f0", ["ibs1f0"]), ("enp11s0", []), ("enp1s01", [])],
)
async def test_the_rule_derives_the_slot_name_from_the_path_name(tree, files, path_name, slot_names) -> None:
    await preserve_interface_names(files, ROOT)
    assert apply_rules(tree, path_name) == slot_names


@pytest.mark.parametrize(("slot_name", "expected"), [("E:ID_NET_NAME_SLOT=ens1f0\n", ["ens1f0"]), ("", [])])
async def test_behind_a_bridge_the_rule_follows_what_udev_has_done(tree, files, slot_name, expected) -> None:
    tree.file(f"sys/bus/pci/devices/{UP}/net/eth0/ifindex", "3\n")
    tree.file("run/udev/data/n3", f"E:ID_NET_NAME_PATH=enp3s0f0\n{slot_name}")
    await preserve_interface_names(files, ROOT)
    assert apply_rules(tree, "enp3s0f0") == expected


async def test_the_rule_is_written_and_loaded_once_for_any_number_of_unbinds(tree, files, reloads) -> None:
    kernel = make_guard_hardware(tree).kernel
    for change in (kernel.unbind_services, kernel.bind_services) * 2:
        await change(ROOT, PortService.HOTPLUG)
    await preserve_interface_names(files, ROOT)
    assert (apply_rules(tree, "enp1s0"), len(reloads)) == (["ens1"], 1)
    assert [text for _, text in tree.written].count(f"{ROOT}:pcie004") == 4


async def test_without_udev_no_rule_is_needed(tree, files) -> None:
    (tree.root / "run/udev/control").unlink()
    await preserve_interface_names(files, ROOT)
    assert not (tree.root / RULES).exists()
    assert (find_naming_obstacle(files, ROOT), is_udev_busy(files)) == ("", False)


@pytest.mark.parametrize(("device_class", "stays"), [("0x020000", True), ("0x010802", False)], ids=["NIC", "drive"])
async def test_a_nic_stays_with_pciehp_if_no_rule_can_be_written(tree, files, device_class, stays) -> None:
    tree.file(CLASS, f"{device_class}\n")
    tree.file(RULES).chmod(0o444)  # not a directory, because root can write to any
    assert ("renamed" in find_naming_obstacle(files, ROOT)) is stays
    kernel = make_guard_hardware(tree).kernel
    await kernel.unbind_services(ROOT, PortService.HOTPLUG)
    assert bool(await kernel.bound_services(ROOT)) is stays


def test_the_search_for_obstacles_does_not_change_the_rules_directory(tree, files) -> None:
    """It also runs in mode observe, and udevd reloads all rules after any change."""
    (tree.root / RULES).mkdir()
    os.utime(tree.root / RULES, ns=(0, 0))
    assert find_naming_obstacle(files, ROOT) == ""
    assert (tree.root / RULES).stat().st_mtime_ns == 0

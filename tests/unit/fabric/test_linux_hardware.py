"""Test the Linux hardware backend: added and removed functions, and register access through sysfs."""

import asyncio
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from holdfast.services.fabric.hardware.interface import ConfigSpan, ConfigWrite, FunctionsChanged, HardwareEvent
from holdfast.services.fabric.ledger.discovery import classify_by_response
from holdfast.services.fabric.linux import access_pool, config_space, linux_hardware
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware, find_startup_obstacle
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Mode

from .fake_hardware import CARD, HOTPLUG, OTHER, ROOT, UP, FabricRig, make_config_space
from .linux_tree import LinuxTree, make_guard_hardware, populate, read, record_reads

KINDS = reg.DeviceType
ONES = b"\xff"
SECOND = Address.parse("0000:01:00.1")


async def test_functions_are_found_and_described_from_their_config_files(tree: LinuxTree) -> None:
    populate(tree)
    hardware = make_guard_hardware(tree)
    images = {address: await read(hardware, address, 0, 4096) for address in await hardware.enumerate()}
    functions = {item.function.address: item.function for item in classify_by_response(images).snapshots}
    assert functions[UP].parent == ROOT
    assert functions[ROOT].hotplug_capable


async def test_p9_removed_function_reads_all_ones_and_ignores_writes(tree: LinuxTree) -> None:
    populate(tree)
    hardware = make_guard_hardware(tree)
    tree.remove(UP)
    assert await read(hardware, UP, 0, 4096) == ONES * 4096
    assert await read(hardware, UP, 4, 2) == ONES * 2
    await hardware.write(ConfigWrite(UP, 4, b"\0\0"))
    assert await hardware.enumerate() == (ROOT,)


async def test_conventional_function_without_capabilities_has_only_a_header(tree: LinuxTree) -> None:
    header = b"\x86\x80".ljust(0x10, b"\0") + bytes(range(0x10, 0x40))
    tree.add(CARD, header + ONES * 0xC0)
    hardware = make_guard_hardware(tree)
    assert await read(hardware, CARD, 0, 4096) == header + bytes(4032), "what it does not define is not read"
    assert await read(hardware, CARD, 0x100, 4) == bytes(4)


async def test_unresponsive_function_is_read_once_for_a_whole_image(tree: LinuxTree) -> None:
    tree.add(CARD, ONES * 8 + bytes(4088))
    assert await read(make_guard_hardware(tree), CARD, 0, 4096) == ONES * 4096


async def test_virtual_function_responds_without_a_vendor_id(tree: LinuxTree) -> None:
    image = ONES * 4 + bytes(4092)
    tree.add(CARD, image)
    assert await read(make_guard_hardware(tree), CARD, 0, 4096) == image


async def test_p2_write_to_a_suspended_port_survives_its_resume(
    tree: LinuxTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    populate(tree)
    port, before = tree.directory(ROOT), (tree.directory(ROOT) / "config").read_bytes()
    tree.file(f"sys/bus/pci/devices/{ROOT}/power/runtime_status", "suspended\n")
    (port / "pci_bus").mkdir(exist_ok=True)
    controls = []

    def write_control(_file: Path, text: str) -> None:
        """Act as the kernel does: a resume restores the registers from before the suspend."""
        controls.append(text)
        if text == "on":
            (port / "config").write_bytes(before)

    monkeypatch.setattr(config_space, "write_text", write_control)
    hardware = make_guard_hardware(tree)
    await hardware.write(ConfigWrite(ROOT, reg.BRIDGE_CONTROL.offset, b"\x40\0"))
    assert controls == ["on", "auto"]
    assert await read(hardware, ROOT, reg.BRIDGE_CONTROL.offset, 2) == b"\x40\0"


async def test_p5_function_in_a_kernel_reset_is_not_ready_and_blocks_nothing(
    tree: LinuxTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    populate(tree)
    reset_ends = threading.Event()
    reads = record_reads(monkeypatch, lambda function: function != str(UP) or reset_ends.wait())
    monkeypatch.setattr(access_pool, "_BLOCKED_AFTER_S", 0.01)
    monkeypatch.setattr(access_pool, "_UNINTERRUPTIBLE_STATE", "S")  # the state of a waiting test thread
    hardware, events = make_guard_hardware(tree), asyncio.Queue[HardwareEvent]()
    running = asyncio.create_task(hardware.run(events.put_nowait))
    await events.get()
    vendor, image, other = await hardware.read(ConfigSpan(UP, 4, 2), ConfigSpan(UP, 0, 4096), ConfigSpan(ROOT, 0, 2))
    assert (vendor, other) == (ONES * 2, b"\x86\x80"), "others are read all the same"
    assert classify_by_response({UP: image}).not_ready_functions == {UP}, "it is there, and must not be forgotten"
    await read(hardware, UP, 4, 2)
    assert [item for item in reads if item[0] == str(UP)] == [(str(UP), 0, 4)], "no second thread waits for it"
    reset_ends.set()
    await events.get()  # the fabric is told to enumerate again
    assert await read(hardware, UP, 0, 2) == b"\x86\x80"
    running.cancel()


async def test_p3_slow_read_on_a_busy_cpu_does_not_count_as_blocked(
    tree: LinuxTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    populate(tree)
    record_reads(monkeypatch, lambda function: function != str(UP) or time.sleep(0.1))
    monkeypatch.setattr(access_pool, "_BLOCKED_AFTER_S", 0.01)
    assert await read(make_guard_hardware(tree), UP, 0, 2) == b"\x86\x80"


async def test_reregistered_function_is_reported_as_a_change(tree: LinuxTree, monkeypatch: pytest.MonkeyPatch) -> None:
    populate(tree)
    monkeypatch.setattr(linux_hardware, "_UEVENT_SETTLE_S", 0.0)
    hardware, events = make_guard_hardware(tree), asyncio.Queue[HardwareEvent]()
    running = asyncio.create_task(hardware.run(events.put_nowait))
    await events.get()
    hardware._wake.set()  # an unrelated uevent
    await asyncio.sleep(0.01)
    assert events.empty()
    image = (tree.directory(UP) / "config").read_bytes()
    (tree.directory(UP).resolve()).rename(tree.root / "held")  # so that its inode is not reused
    tree.directory(UP).unlink()
    tree.add(UP, image, above=ROOT)
    hardware._wake.set()
    await events.get()
    running.cancel()


@pytest.mark.parametrize(("mode", "writes"), [(Mode.GUARD, True), (Mode.OBSERVE, False)])
async def test_observe_opens_nothing_for_writing(
    tree: LinuxTree, monkeypatch: pytest.MonkeyPatch, mode: Mode, writes: bool
) -> None:
    populate(tree)
    flags: list[int] = []
    real_open: Callable[..., int] = os.open

    def recording_open(path: Path, open_flags: int, *args: int, **kwargs: int) -> int:
        flags.append(open_flags)
        return real_open(path, open_flags, *args, **kwargs)

    monkeypatch.setattr(os, "open", recording_open)
    hardware = LinuxHardware(mode, lambda: False, tree.root)
    await read(hardware, UP, 0, 4096)
    await hardware.write(ConfigWrite(UP, 4, b"\x06\x00"))
    await hardware.kernel.find_device_uses(await hardware.enumerate())
    assert bool([open_flags for open_flags in flags if open_flags & (os.O_WRONLY | os.O_RDWR)]) is writes
    assert (await read(hardware, UP, 4, 2) == b"\x06\x00") is writes


async def test_unreadable_config_file_reads_all_ones(tree: LinuxTree) -> None:
    populate(tree)
    (tree.directory(UP) / "config").unlink()
    (tree.directory(UP) / "config").mkdir()
    hardware = make_guard_hardware(tree)
    assert await read(hardware, UP, 4, 2) == ONES * 2
    await hardware.write(ConfigWrite(UP, 4, b"\0\0"))


async def test_removing_a_function_is_idempotent(tree: LinuxTree) -> None:
    populate(tree)
    hardware = make_guard_hardware(tree)
    await hardware.kernel.remove_function(UP)
    await hardware.kernel.remove_function(UP)
    assert await hardware.enumerate() == (ROOT,)


def test_missing_config_space_access_is_reported_with_advice(tree: LinuxTree) -> None:
    assert "no PCI functions" in find_startup_obstacle(Mode.OBSERVE, root=tree.root)
    tree.add(CARD, bytes(64))  # what a reader without privileges sees
    assert "run the fabric service as root" in find_startup_obstacle(Mode.OBSERVE, root=tree.root)
    tree.remove(CARD)
    populate(tree)
    assert find_startup_obstacle(Mode.GUARD, root=tree.root) == ""


async def test_change_below_one_root_port_rereads_only_its_subtree(
    tree: LinuxTree, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    populate(tree)
    tree.add(OTHER, make_config_space(KINDS.ROOT_PORT, bus=(5, 5), slot=HOTPLUG).to_bytes(), driver="pcieport")
    hardware: Any = make_guard_hardware(tree)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    tree.add(SECOND, make_config_space(KINDS.ENDPOINT, serial=0x23).to_bytes(), above=ROOT)
    reads = record_reads(monkeypatch)
    await rig.fabric.receive(FunctionsChanged(frozenset({SECOND})))
    assert rig.ledger.state.topology.find(SECOND) is not None
    assert {function for function, _, _ in reads} == {str(ROOT), str(UP), str(SECOND)}
    tree.remove(SECOND)
    await rig.fabric.receive(FunctionsChanged(frozenset({SECOND})))
    assert rig.ledger.state.topology.find(SECOND) is None
    assert rig.ledger.state.topology.find(OTHER) is not None


async def test_functions_behind_intel_vmd_are_read_only_in_mode_observe(tree: LinuxTree) -> None:
    populate(tree)
    port, drive = Address.parse("10000:e0:06.0"), Address.parse("10000:e1:00.0")
    tree.add(port, make_config_space(KINDS.ROOT_PORT, bus=(0xE1, 0xE1), slot=HOTPLUG).to_bytes(), driver="pcieport")
    tree.add(drive, make_config_space(KINDS.ENDPOINT).to_bytes(), above=port, driver="nvme")
    assert await make_guard_hardware(tree).enumerate() == (ROOT, UP)
    assert "behind Intel VMD" in find_startup_obstacle(Mode.OWN, (port,), tree.root)
    hardware = LinuxHardware(Mode.OBSERVE, lambda: False, tree.root)
    images = {address: await read(hardware, address, 0, 4096) for address in await hardware.enumerate()}
    parents = {item.function.address: item.function.parent for item in classify_by_response(images).snapshots}
    assert parents == {ROOT: None, UP: ROOT, port: None, drive: port}

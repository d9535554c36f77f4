"""Test slots shared with the kernel: unbinding and rebinding services, and removals by the kernel itself."""

import asyncio
import errno
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from holdfast.services.fabric.hardware.interface import ConfigWrite, HardwareAvailable, HardwareEvent
from holdfast.services.fabric.linux import kernel as _kernel
from holdfast.services.fabric.linux import linux_hardware, port_services, sysfs_changes
from holdfast.services.fabric.linux.kernel import LinuxKernel
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware
from holdfast.services.fabric.rules.modes import has_changes_to_undo
from holdfast.shared.handover.execute import HAND_OVER_SCRIPT
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.handover.slot import ConfigSpace
from holdfast.shared.linux import PciSysfs, Uevent
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Close, Closed, Mode, PortService
from holdfast.shared.runtime import timeouts

from .fabric_requests import acquire_lease
from .fake_hardware import (
    DOWN,
    HOTPLUG,
    OTHER,
    PRESENT,
    ROOT,
    SLOT_CAPABILITIES,
    SLOT_STATUS,
    UP,
    FabricRig,
    make_config_space,
)
from .linux_tree import AER, PCIEHP, PCIEHP_BIND, LinuxTree, make_guard_hardware, populate, populate_slot, read

KINDS = reg.DeviceType
DRIVERS = "sys/bus/pci/drivers"


async def test_p2_mode_observe_rebinds_what_another_mode_unbound(tree: LinuxTree, tmp_path: Path) -> None:
    populate(tree)
    tree.add_service(ROOT, PCIEHP)
    hardware: Any = make_guard_hardware(tree)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    lease = await acquire_lease(rig, ROOT)
    assert await hardware.kernel.bound_services(ROOT) == PortService(0)
    observing: Any = LinuxHardware(Mode.OBSERVE, lambda: has_changes_to_undo(rig.ledger.state), tree.root)
    rig.hardware = observing
    await rig.restart()
    assert isinstance(await rig.send(Close(token=lease.token)), Closed)
    assert await observing.kernel.bound_services(ROOT) == PortService.HOTPLUG
    before = await read(observing, UP, 4, 2)
    await observing.write(ConfigWrite(UP, 4, b"\x55\x55"))
    assert await read(observing, UP, 4, 2) == before


async def test_p1_pciehp_rebound_externally_under_a_lease_is_unbound_again(
    tree: LinuxTree, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    populate(tree)
    tree.add_service(ROOT, PCIEHP)
    rebound = asyncio.Event()

    async def fake_uevents() -> AsyncIterator[Uevent]:
        await rebound.wait()
        yield Uevent("bind", f"/devices/pci0000:00/{ROOT}/{ROOT}:{PCIEHP}", {"SUBSYSTEM": "pci_express"})

    monkeypatch.setattr(linux_hardware, "receive_uevents", fake_uevents)
    hardware: Any = LinuxHardware(Mode.GUARD, lambda: has_changes_to_undo(rig.ledger.state), tree.root)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    events = asyncio.Queue[HardwareEvent]()
    running = asyncio.create_task(hardware.run(events.put_nowait))
    await events.get()
    await acquire_lease(rig, ROOT)
    await hardware.kernel.bind_services(ROOT, PortService.HOTPLUG)
    rebound.set()
    await events.get()
    await rig.fabric.receive(HardwareAvailable())
    assert await hardware.kernel.bound_services(ROOT) == PortService(0)
    running.cancel()


async def test_p2_blocked_driver_unbind_delays_only_its_own_slot(
    tree: LinuxTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    populate(tree)
    tree.add(OTHER, make_config_space(KINDS.ROOT_PORT, bus=(5, 5), slot=HOTPLUG).to_bytes(), driver="pcieport")
    tree.file(f"{DRIVERS}/nvme/unbind")
    for port in (ROOT, OTHER):
        tree.add_service(port, PCIEHP, bound=False)
    released, real_remove = asyncio.Event(), _kernel.unbind_and_remove

    async def blocking_remove(*arguments) -> None:
        await released.wait()
        await real_remove(*arguments)

    monkeypatch.setattr(_kernel, "unbind_and_remove", blocking_remove)
    monkeypatch.setattr(timeouts, "HARDWARE_TIMEOUT_S", 0.01)
    kernel = make_guard_hardware(tree).kernel
    assert not await kernel.remove_function(UP)
    await kernel.bind_services(ROOT, PortService.HOTPLUG)
    monkeypatch.setattr(timeouts, "HARDWARE_TIMEOUT_S", 30.0)
    await kernel.bind_services(OTHER, PortService.HOTPLUG)
    assert [text for _, text in tree.written] == [f"{OTHER}:{PCIEHP}"], "the kernel's own `remove` is not asked to wait"
    assert await kernel.find_slow_operations({}) == (), "no search for programs until the change is overdue"
    monkeypatch.setattr(timeouts, "HARDWARE_TIMEOUT_S", 0.01)
    assert [item.port for item in await kernel.find_slow_operations({})] == [ROOT]
    monkeypatch.setattr(timeouts, "HARDWARE_TIMEOUT_S", 30.0)
    released.set()
    assert await kernel.remove_function(UP)
    assert [Path(file).name for file, _ in tree.written] == ["bind", "unbind", "remove", "bind"]
    assert await kernel.find_slow_operations({}) == ()


async def test_card_inserted_during_a_blocked_removal_is_not_removed(
    tree: LinuxTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    populate(tree)
    released, registration, real_remove = asyncio.Event(), 1, _kernel.unbind_and_remove

    async def remove_and_replace(*arguments) -> None:
        nonlocal registration
        await released.wait()
        await real_remove(*arguments)
        tree.add(UP, make_config_space(KINDS.ENDPOINT).to_bytes(), above=ROOT)
        registration += 1

    monkeypatch.setattr(PciSysfs, "device_inode", lambda *_: registration)
    monkeypatch.setattr(_kernel, "unbind_and_remove", remove_and_replace)
    monkeypatch.setattr(timeouts, "HARDWARE_TIMEOUT_S", 0.01)
    kernel = make_guard_hardware(tree).kernel
    for _ in range(2):  # a waiting caller repeats its request
        assert not await kernel.remove_function(UP)
    released.set()
    await asyncio.gather(*(item for item in asyncio.all_tasks() if item.get_name().startswith("change of")))
    assert [Path(file).name for file, _ in tree.written] == ["unbind", "remove"]


async def test_card_is_not_removed_while_its_parent_is_being_removed(
    tree: LinuxTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Linux before 6.13 crashes if two threads remove the same device."""
    registration = 1
    monkeypatch.setattr(PciSysfs, "device_inode", lambda *_: registration)
    monkeypatch.setattr(port_services, "_REMOVAL_POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(timeouts, "HARDWARE_TIMEOUT_S", 0.05)
    for port, above in ((ROOT, None), (UP, ROOT), (DOWN, UP)):
        tree.add(port, bytes(4096), above=above)
    removed = tree.directory(ROOT) / "remove"
    removed.unlink()
    assert not await make_guard_hardware(tree).kernel.remove_function(DOWN)
    registration += 1
    removed.write_text("")
    await asyncio.gather(*(item for item in asyncio.all_tasks() if item.get_name().startswith("change of")))
    assert tree.written == []


@pytest.mark.parametrize(
    "script", [sysfs_changes._WRITE_IN_ORDER_SCRIPT, sysfs_changes._REMOVE_SCRIPT], ids=["earlier release", "current"]
)
async def test_removal_started_by_an_earlier_fabric_is_awaited(
    tree: LinuxTree, monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    populate(tree)
    tree.add_service(ROOT, PCIEHP, bound=False)
    monkeypatch.setattr(timeouts, "HARDWARE_TIMEOUT_S", 0.05)
    monkeypatch.setattr(sysfs_changes, "_EXIT_POLL_INTERVAL_S", 0.0)
    removal = ("sh", "-c", script, "sh", f"/{DRIVERS}/nvme/unbind", str(UP), f"/sys/{UP}/remove", "1", "")
    # One process waits for the other.
    processes = [tree.file(f"proc/{number}/cmdline", "\0".join(removal)) for number in (312, 313)]
    kernel = make_guard_hardware(tree).kernel
    kernel.resume_interrupted_changes()
    assert not await kernel.remove_function(UP)
    assert (tree.written, [item.port for item in await kernel.find_slow_operations({})]) == ([], [ROOT]), (
        "nothing is asked twice"
    )
    for process in processes:
        process.unlink()
    monkeypatch.setattr(timeouts, "HARDWARE_TIMEOUT_S", 30.0)
    assert await kernel.remove_function(UP)


async def test_blocked_pciehp_removal_is_reported_with_process_and_advice(
    tree: LinuxTree,
) -> None:
    tree.add(ROOT, make_config_space(KINDS.ROOT_PORT, bus=(1, 1), slot=HOTPLUG).to_bytes(), driver="pcieport")
    tree.add(UP, make_config_space(KINDS.ENDPOINT, serial=0x22).to_bytes(), above=ROOT, driver="vfio-pci")
    tree.link(f"sys/bus/pci/devices/{UP}/iommu_group", tree.root / "sys/kernel/iommu_groups/9")
    tree.file(f"sys/bus/pci/devices/{ROOT}/msi_irqs/26")
    tree.file("proc/61/comm", "irq/26-pciehp\n")
    stack = tree.file("proc/61/stack", "[<0>] pciehp_unconfigure_device+0x50/0x170\n")
    tree.file("proc/312/comm", "python\n")
    (tree.root / "proc/312/fd").mkdir()
    (tree.root / "proc/312/fd/5").symlink_to("/dev/vfio/9")
    kernel = make_guard_hardware(tree).kernel

    (delay,) = await kernel.find_slow_operations({ROOT: 7.0})
    assert (delay.port, delay.program) == (ROOT, "vfio/9 is open in python (312)")
    assert f"first run `echo {UP} > {tree.root}/{DRIVERS}/vfio-pci/unbind`" in delay.description

    stack.write_text("[<0>] pci_stop_and_remove_bus_device+0x12/0x20\n[<0>] pciehp_unconfigure_device+0x9e/0x170\n")
    (delay,) = await kernel.find_slow_operations({ROOT: 7.0})
    assert delay.description.endswith("vfio/9 is open in python (312): stop that program")
    stack.write_text("[<0>] irq_thread+0xca/0x300\n")
    assert await kernel.find_slow_operations({ROOT: 7.0}) == ()


@pytest.mark.parametrize("changed", [0, int(reg.SlotStatus.LINK_STATE_CHANGED)])
async def test_p4_button_press_while_unbound_applies_only_to_the_same_card(tree: LinuxTree, changed: int) -> None:
    tree.enumerates = True
    populate_slot(tree)
    tree.set_register(ROOT, SLOT_STATUS, PRESENT | reg.SlotStatus.ATTENTION_BUTTON_PRESSED | changed)
    kernel = make_guard_hardware(tree).kernel
    await kernel.bind_services(ROOT, PortService.HOTPLUG)
    assert await kernel.bound_services(ROOT) == PortService.HOTPLUG
    power_off = [] if changed else [("unbind", str(UP)), ("power", "0")]
    assert [(Path(file).name, text) for file, text in tree.written] == [("bind", f"{ROOT}:{PCIEHP}"), *power_off]


async def test_unbind_and_bind_affect_only_the_named_service(tree: LinuxTree) -> None:
    populate(tree)
    tree.add_service(ROOT, PCIEHP)
    tree.add_service(ROOT, AER)
    kernel = make_guard_hardware(tree).kernel
    assert await kernel.bound_services(ROOT) == PortService.HOTPLUG | PortService.AER
    assert await kernel.bound_services(DOWN) == PortService(0)
    await kernel.unbind_services(ROOT, PortService.HOTPLUG)
    await kernel.unbind_services(ROOT, PortService.HOTPLUG)
    assert (await kernel.bound_services(ROOT), await kernel.unbound_services(ROOT)) == (
        PortService.AER,
        PortService.HOTPLUG,
    )
    await kernel.bind_services(ROOT, PortService.HOTPLUG)
    assert await kernel.unbound_services(ROOT) == PortService(0)
    pciehp = "sys/bus/pci_express/drivers/pciehp"
    assert tree.written == [(f"{pciehp}/unbind", f"{ROOT}:pcie004"), (f"{pciehp}/bind", f"{ROOT}:pcie004")]


@pytest.mark.parametrize(
    ("has_card", "has_devices", "rescans"), [(True, False, True), (False, False, False), (True, True, False)]
)
async def test_p4_card_inserted_while_pciehp_was_unbound_is_rescanned(tree, has_card, has_devices, rescans) -> None:
    """pciehp logs "Already enabled" for a powered slot and adds no device."""
    populate_slot(tree)
    tree.set_register(ROOT, SLOT_CAPABILITIES, HOTPLUG | reg.SlotCapabilities.POWER_CONTROLLER, 4)
    if not has_card:
        tree.pull_card(ROOT)
    if not has_devices:
        tree.remove(UP)
    tree.enumerates = True
    await make_guard_hardware(tree).kernel.bind_services(ROOT, PortService.HOTPLUG)
    assert [Path(file).name for file, _ in tree.written] == ["bind", *["rescan"] * rescans]


async def test_hand_over_started_by_an_earlier_fabric_is_awaited(tree, monkeypatch) -> None:
    populate_slot(tree)
    monkeypatch.setattr(sysfs_changes, "_EXIT_POLL_INTERVAL_S", 0.0)
    process = tree.file("proc/312/cmdline", "\0".join(("/bin/sh", "-c", HAND_OVER_SCRIPT, "sh", str(ROOT), "bind", "")))
    kernel = make_guard_hardware(tree).kernel
    kernel.resume_interrupted_changes()
    assert list(kernel.pending_change_ages()) == [ROOT]
    process.unlink()
    await kernel.bind_services(ROOT, PortService.HOTPLUG)
    assert await kernel.bound_services(ROOT) == PortService.HOTPLUG


async def test_hand_over_for_a_removal_stores_nothing(tree: LinuxTree) -> None:
    """The store of disabled resets is the ledger, which may be on the card."""
    populate_slot(tree)
    tree.file(f"sys/bus/pci/devices/{UP}/reset_method", "bus\n")
    tree.file(f"sys/bus/pci/devices/{UP}/class", "0x010802")
    tree.pull_card(ROOT)
    read_only: Any = frozendict()
    kernel = LinuxKernel(PciSysfs(tree.root), read_only)
    await kernel.hand_over(ROOT, HandOverAction.KEEP, ())
    assert tree.written == [(PCIEHP_BIND, f"{ROOT}:{PCIEHP}")]


async def test_p9_hand_over_without_file_descriptors_does_not_stop_the_fabric(tree, monkeypatch) -> None:
    def fail(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    populate_slot(tree)
    kernel = make_guard_hardware(tree).kernel
    with monkeypatch.context() as patch:
        patch.setattr(ConfigSpace, "read", fail)
        await kernel.bind_services(ROOT, PortService.HOTPLUG)
    await kernel.bind_services(ROOT, PortService.HOTPLUG)
    assert await kernel.bound_services(ROOT) == PortService.HOTPLUG

"""Sysfs writes run in detached processes, so a write that blocks in the kernel outlives the fabric."""

import asyncio
import os
import subprocess
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from holdfast.services.fabric.linux import port_services
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware
from holdfast.services.fabric.linux.sysfs_changes import _WRITE_IN_ORDER_SCRIPT, unbind_and_remove
from holdfast.shared.linux import PciSysfs, SysfsError, _removals, write_in_subprocess
from holdfast.shared.protocol.fabric import Mode, PortService

from .fake_hardware import DOWN, ROOT, UP
from .linux_tree import PCIEHP, LinuxTree


async def test_missing_file_is_no_error_but_a_rejected_write_is(tmp_path: Path) -> None:
    file = tmp_path / "unbind"
    assert not await write_in_subprocess(file, "0000:01:00.0")
    assert not file.exists()
    file.write_text("")
    assert await write_in_subprocess(file, "0000:01:00.0")
    assert file.read_text() == "0000:01:00.0\n"
    with pytest.raises(SysfsError, match="Is a directory"):
        await write_in_subprocess(tmp_path, "1")


def test_detached_process_finishes_all_writes_after_its_parent_is_killed(tmp_path: Path) -> None:
    """asyncio kills the process that it started when the fabric exits."""
    driver, remove = tmp_path / "unbind", tmp_path / "remove"
    for file in (driver, remove):
        os.mkfifo(file)  # a writer blocks until there is a reader
    arguments = (str(driver), "0000:01:00.0", str(remove), "1")
    with subprocess.Popen(
        ["/bin/sh", "-c", _WRITE_IN_ORDER_SCRIPT, "sh", *arguments], start_new_session=True
    ) as parent:
        with driver.open("rb") as pipe:
            parent.kill()
            parent.wait()
            assert pipe.read() == b"0000:01:00.0\n"
        assert remove.read_bytes() == b"1\n"


@pytest.mark.parametrize("confirmed", [True, False])
async def test_removal_follows_the_unbinding_and_needs_confirmation(tmp_path: Path, *, confirmed: bool) -> None:
    unbind, remove = tmp_path / "unbind", tmp_path / "remove"
    for file in (unbind, remove):
        file.write_text("")

    async def confirm() -> bool:
        assert (unbind.read_text(), remove.read_text()) == (f"{UP}\n", "")
        return confirmed

    gone = tmp_path / "unloaded/unbind"
    await unbind_and_remove([(gone, str(DOWN)), (unbind, str(UP))], tmp_path, confirm)
    assert remove.read_text() == ("1\n" if confirmed else "")


async def test_a_device_whose_driver_cannot_be_unbound_is_not_removed(tmp_path: Path) -> None:
    for directory in ("unbind", str(UP)):
        (tmp_path / directory).mkdir()
    (tmp_path / "remove").write_text("")
    with pytest.raises(SysfsError, match="Is a directory"):
        await unbind_and_remove([(tmp_path / "unbind", str(UP))], tmp_path, lambda: asyncio.sleep(0, result=True))
    assert (tmp_path / "remove").read_text() == ""


async def test_removing_a_device_that_is_gone_is_no_error(tmp_path: Path) -> None:
    await unbind_and_remove([], tmp_path, lambda: asyncio.sleep(0, result=True))
    assert not (tmp_path / "remove").exists()


@pytest.mark.parametrize("by_slot", [True, False], ids=["by its slot", "by a write to `remove`"])
async def test_port_is_not_rebound_while_a_device_above_it_is_being_removed(
    tree: LinuxTree, monkeypatch: pytest.MonkeyPatch, by_slot: bool
) -> None:
    monkeypatch.setattr(port_services, "_REMOVAL_POLL_INTERVAL_S", 0.0)
    for port, above in ((ROOT, None), (UP, ROOT), (DOWN, UP)):
        tree.add(port, bytes(4096), above=above)
    tree.add_service(DOWN, PCIEHP, bound=False)
    if by_slot:
        tree.add_service(ROOT, PCIEHP, bound=False)  # the link is gone while an unbind waits for the thread
        tree.file(f"sys/bus/pci/devices/{ROOT}/msi_irqs/26")
        tree.file("proc/61/comm", "irq/26-pciehp\n")
        stack = tree.file("proc/61/stack", "[<0>] pciehp_unconfigure_device+0x50/0x170\n")
    else:
        (tree.directory(UP) / "remove").unlink()

    kernel = LinuxHardware(Mode.GUARD, lambda: False, tree.root).kernel
    bind_task = asyncio.create_task(kernel.bind_services(DOWN, PortService.HOTPLUG))
    rescan_task = asyncio.create_task(port_services.rescan_port(PciSysfs(tree.root), DOWN))
    await asyncio.wait({bind_task, rescan_task}, timeout=0.1)
    assert not bind_task.done()
    assert not rescan_task.done()
    assert tree.written == []

    if by_slot:
        stack.write_text("[<0>] irq_thread+0xca/0x300\n")
    else:
        tree.remove(UP)
    with capture_logs() as logs:
        await bind_task
        await rescan_task
    if not by_slot:  # the port has gone with its switch, which is no failure
        assert [line for line in logs if line["log_level"] == "error"] == []


async def test_no_process_is_inspected_for_bridges_that_are_no_slots(
    tree: LinuxTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    for port, above in ((ROOT, None), (UP, ROOT), (DOWN, UP)):
        tree.add(port, bytes(4096), above=above)
    tree.file(f"sys/bus/pci/devices/{ROOT}/msi_irqs/26")
    listed, list_directory = [], _removals.list_directory
    monkeypatch.setattr(_removals, "list_directory", lambda path: listed.append(path) or list_directory(path))
    await port_services.wait_for_parent_removal(PciSysfs(tree.root), DOWN)
    assert tree.root / "proc" not in listed

    tree.add_service(ROOT, PCIEHP)
    await port_services.wait_for_parent_removal(PciSysfs(tree.root), DOWN)
    assert tree.root / "proc" in listed

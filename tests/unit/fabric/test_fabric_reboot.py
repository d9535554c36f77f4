"""Leases that were open when a real host rebooted."""

import asyncio
from pathlib import Path

import pytest

from holdfast.services.fabric.leases.refresh import merge_enumeration
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Close, Open, Priority, Quarantine

from .fake_hardware import CARD, DOWN, OTHER, OTHER_CARD, FabricRig
from .kernel_host import KernelHost

pytestmark = pytest.mark.virtual_time


async def open_hold(rig: FabricRig, lease: str) -> Close:
    """Open a hold, and return the request that closes it."""
    opened = await rig.send(Open(id=lease, port=DOWN, priority=Priority.HOLD, cause="hold", holder="h"))
    return Close(token=opened.lease.token)


@pytest.mark.parametrize(("boot", "replaced"), [("first", [(DOWN, HandOverAction.REPLACE_POWERED)]), ("second", [])])
async def test_new_firmware_is_removed_only_if_kernel_knows_the_old_identity(
    tmp_path: Path, boot: str, replaced: list[object]
) -> None:
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    close = await open_hold(rig, "x-1")
    if boot != hardware.machine.boot_id:
        rig.hardware = hardware = KernelHost(boot_id=boot)
    hardware.set(CARD, reg.DEVICE_ID, 0x4242)
    await rig.restart()
    await rig.send(close)
    assert (hardware.removed, hardware.handed_over) == ([], replaced)
    assert DOWN in hardware.slots_with_pciehp()
    if not replaced:
        await rig.send(await open_hold(rig, "x-2"))
        assert hardware.handed_over == [], "the next hold knows the new identity"


async def reboot_under_lease(tmp_path, priority):
    """Return a fabric that starts after a kexec under a lease. The new kernel has moved the card's BAR."""
    rig = await FabricRig(tmp_path / "ledger", KernelHost()).start()
    await rig.send(Open(id="old", port=DOWN, priority=priority, cause="dpc", holder="c"))
    error_mask = rig.hardware.get(DOWN, reg.UNCORRECTABLE_MASK)
    assert error_mask & reg.Uncorrectable.SURPRISE_DOWN
    rig.hardware = hardware = KernelHost(boot_id="second")
    hardware.set(DOWN, reg.UNCORRECTABLE_MASK, error_mask)
    hardware.set(CARD, reg.BAR[0], hardware.get(CARD, reg.BAR[0]) + 0x8000)
    hardware.set(CARD, reg.COMMAND, 0)  # its driver has not been loaded yet
    return await rig.restart()


@pytest.mark.parametrize("priority", [Priority.RECOVERY, Priority.USER, Priority.HOLD], ids=lambda item: item.name)
async def test_p2_lease_of_an_earlier_boot_is_unmasked_and_restores_no_register(tmp_path, priority):
    rig = await reboot_under_lease(tmp_path, priority)
    running = asyncio.create_task(rig.fabric.run())
    await asyncio.sleep(60)
    running.cancel()

    hardware = rig.hardware
    assert [write for write in hardware.writes if write[0] == CARD] == []
    assert not rig.ledger.state.leases
    assert not hardware.get(DOWN, reg.UNCORRECTABLE_MASK) & reg.Uncorrectable.SURPRISE_DOWN
    assert (hardware.unbound, hardware.removed, hardware.handed_over) == ([], [], [])
    assert DOWN in hardware.slots_with_pciehp()


async def test_close_after_a_reboot_reports_no_change_and_no_outcome(tmp_path):
    """The buses may have been renumbered, so the old addresses say nothing about the devices."""
    rig = await reboot_under_lease(tmp_path, Priority.RECOVERY)
    assert {event.data["verdict"] for event in rig.events("lease.unmasked")} == {"restore"}
    assert [event.data["outcomes"] for event in rig.events("lease.closed")] == [{}]


async def test_first_recovery_after_a_reboot_under_a_lease_saves_the_new_registers(tmp_path):
    rig = await reboot_under_lease(tmp_path, Priority.RECOVERY)
    opened = await rig.send(Open(id="new", port=DOWN, priority=Priority.RECOVERY, cause="dpc", holder="c"))
    (card,) = (saved for saved in opened.lease.functions if saved.address == CARD)
    bars = [saved.value for saved in card.registers if saved.offset == reg.BAR[0].offset]
    assert bars == [rig.hardware.get(CARD, reg.BAR[0])]


@pytest.mark.parametrize(("boot", "is_open"), [("second", False), ("", True)], ids=["reboot", "unreadable boot id"])
async def test_only_a_known_reboot_ends_leases_and_marks_the_closed_ones(tmp_path, boot, is_open):
    rig = await FabricRig(tmp_path / "ledger", KernelHost()).start()
    await rig.send(await open_hold(rig, "x-1"))
    await open_hold(rig, "x-2")
    rig.hardware.machine.boot_id = boot
    await rig.restart()
    assert bool(rig.ledger.state.leases) is is_open
    assert {closed.retired.from_earlier_boot is True for closed in rig.ledger.state.ended_leases} == {not is_open}


async def test_snapshots_of_an_earlier_boot_are_kept_for_a_quarantine_and_for_a_newer_lease(tmp_path):
    """An earlier release may have opened a lease since the reboot, without replacing the snapshots."""
    rig = await FabricRig(tmp_path / "ledger", KernelHost()).start()
    await open_hold(rig, "x-1")
    quarantines = (Quarantine(port=OTHER, lease="r-1", why="storm"),)
    state = rig.ledger.state.with_changes(snapshots_predate_boot=True, quarantines=quarantines)
    functions = state.topology.functions
    kept = merge_enumeration(state, (), frozenset(function.address for function in functions), functions)
    assert {CARD, OTHER_CARD} <= {snapshot.function.address for snapshot in kept}
    assert len(kept) < len(functions)

"""Ports are unbound from the kernel as configured, and rebound at a stop or by the next fabric (P2)."""

import asyncio
import os
from pathlib import Path

import pytest

from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Close, Mode, PortService, Priority

from .fabric_requests import acquire_lease
from .fake_hardware import CARD, DOWN, OTHER, ROOT, FabricRig
from .kernel_host import KernelHost

pytestmark = pytest.mark.virtual_time
ALL_SERVICES = PortService.HOTPLUG | PortService.AER | PortService.DPC


async def test_root_port_is_taken_with_its_subtree_only(tmp_path: Path) -> None:
    hardware = KernelHost(Mode.OWN, (ROOT,))
    before = await hardware.read_services()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()

    assert await hardware.read_services() == {ROOT: 0, DOWN: 0, OTHER: before[OTHER]}
    assert {item.port for item in rig.fabric._executor.state.taken_ports} == {ROOT, DOWN}


async def test_error_reporting_is_enabled_on_owned_ports(tmp_path: Path) -> None:
    """The kernel's services disable it when they are unbound."""
    hardware = KernelHost(Mode.OWN, (ROOT,))
    for function in (ROOT, DOWN, CARD):
        hardware.set(function, reg.DEVICE_CONTROL, 0)
    await FabricRig(tmp_path / "ledger", hardware).start()

    assert [hardware.get(function, reg.DEVICE_CONTROL) for function in (ROOT, DOWN, CARD)] == [
        int(reg.ERROR_REPORTING)
    ] * 3


async def test_firmware_first_error_registers_are_not_written(tmp_path: Path) -> None:
    hardware = KernelHost(Mode.OWN, (ROOT,), firmware_first=True)
    hardware.set(CARD, reg.DEVICE_CONTROL, 0)
    await FabricRig(tmp_path / "ledger", hardware).start()

    assert hardware.get(CARD, reg.DEVICE_CONTROL) == 0
    for function in hardware.machine.enumerate_addresses():
        assert not hardware.values_written(function, reg.DEVICE_CONTROL)
        assert not hardware.values_written(function, reg.DPC_CONTROL)


@pytest.mark.parametrize(("initial", "expected"), [(0b00, 0b01), (0b10, 0b10)])
async def test_dpc_trigger_on_nonfatal_errors_is_preserved(tmp_path: Path, initial: int, expected: int) -> None:
    """The trigger is a field of two bits, and both together are reserved (§7.9.14.3)."""
    hardware = KernelHost(Mode.OWN, (ROOT,))
    hardware.set(ROOT, reg.DPC_CONTROL, initial)
    await FabricRig(tmp_path / "ledger", hardware).start()

    assert hardware.get(ROOT, reg.DPC_CONTROL) == expected


async def test_slot_unbound_by_an_operator_is_returned_without_pciehp(tmp_path: Path) -> None:
    hardware = KernelHost(Mode.OWN, (ROOT,))
    await hardware.kernel.unbind_services(DOWN, PortService.HOTPLUG)
    before = await hardware.read_services()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    await rig.fabric.port_owner.return_all_ports()

    assert await hardware.read_services() == before


@pytest.mark.parametrize("dies", [False, True])
async def test_p2_ports_are_returned_at_a_stop_or_by_the_next_fabric(tmp_path: Path, *, dies: bool) -> None:
    hardware = KernelHost(Mode.OWN, (ROOT,))
    before = await hardware.read_services()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    if dies:
        hardware.owned_ports = ()
        await rig.restart()
    else:
        await rig.fabric.port_owner.return_all_ports()

    assert await hardware.read_services() == before
    assert rig.fabric._executor.state.taken_ports == ()


async def test_p2_fabric_with_a_failed_ledger_takes_no_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It keeps running for the open leases, but no later fabric would know which ports to return."""
    hardware = KernelHost(Mode.OWN)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    await acquire_lease(rig, OTHER)
    hardware.owned_ports, before = (ROOT,), await hardware.read_services()

    def fsync(_: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", fsync)
    await rig.restart()

    assert rig.ledger.failure is not None
    assert await hardware.read_services() == before


async def test_p6_leased_port_is_returned_after_the_lease_closes(tmp_path: Path) -> None:
    hardware = KernelHost(Mode.OWN, (ROOT,))
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    lease = await acquire_lease(rig, ROOT)
    await rig.fabric.port_owner.return_all_ports()
    assert not await hardware.kernel.bound_services(ROOT)

    await rig.send(Close(token=lease.token))
    await rig.fabric.port_owner.reconcile_locked()
    assert await hardware.kernel.bound_services(ROOT) == ALL_SERVICES


async def test_externally_rebound_port_is_unbound_again(tmp_path: Path) -> None:
    hardware = KernelHost(Mode.OWN, (ROOT,))
    before = await hardware.read_services()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    await hardware.kernel.bind_services(DOWN, PortService.HOTPLUG)
    await rig.fabric.port_owner.reconcile_locked()
    assert not await hardware.kernel.bound_services(DOWN)

    await rig.fabric.port_owner.return_all_ports()
    assert await hardware.read_services() == before


async def test_p2_blocked_port_does_not_delay_the_return_of_others(tmp_path: Path) -> None:
    hardware = KernelHost(Mode.OWN, (ROOT,))
    before = await hardware.read_services()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    async with hardware.changes_blocked(DOWN):
        await rig.fabric.port_owner.return_all_ports()
        assert await hardware.kernel.bound_services(ROOT) == before[ROOT]
        hardware.drop_queued_change(DOWN)
    assert DOWN not in hardware.slots_with_pciehp()

    hardware.owned_ports = ()
    await rig.restart()
    assert await hardware.read_services() == before
    assert rig.fabric._executor.state.taken_ports == ()


async def test_p2_rebind_that_outlasts_the_lease_stays_pending(tmp_path: Path) -> None:
    hardware = KernelHost()
    before = await hardware.read_services()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    lease = await acquire_lease(rig, OTHER)
    async with hardware.changes_blocked(OTHER):
        await rig.send(Close(token=lease.token))
        hardware.drop_queued_change(OTHER)
    assert OTHER not in hardware.slots_with_pciehp()

    await rig.restart()
    assert await hardware.read_services() == before
    assert rig.fabric._executor.state.taken_ports == ()


async def test_p2_unbind_that_outlasts_the_lease_is_undone(tmp_path: Path) -> None:
    hardware = KernelHost()
    before = await hardware.read_services()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    async with hardware.pciehp_busy(OTHER):
        lease = await acquire_lease(rig, OTHER, Priority.USER)
        await rig.send(Close(token=lease.token))
        hardware.drop_queued_change(OTHER)
    await asyncio.sleep(1)
    assert OTHER not in hardware.slots_with_pciehp(), "the unbind has completed"

    await rig.restart()
    assert await hardware.read_services() == before

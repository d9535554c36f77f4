"""P2: a mask that its lease could not clear stays in the ledger, and is cleared when that same port responds."""

import asyncio

import pytest

from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Close, ListLeases, Priority

from .fabric_requests import acquire_lease
from .fake_hardware import CARD, DOWN, DSN, ERROR_MASK, NESTED, OTHER, ROOT, SURPRISE_DOWN, UP, FabricRig
from .kernel_host import KernelHost

pytestmark = pytest.mark.virtual_time
SWITCH = (UP, DOWN, CARD, NESTED)


async def run_for_a_while(rig):
    running = asyncio.create_task(rig.fabric.run())
    await asyncio.sleep(30)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def list_pending(rig):
    return [mask.port for mask in (await rig.send(ListLeases())).pending_masks or ()]


async def lose_switch_under_hold(rig):
    lease = await acquire_lease(rig, ROOT, Priority.HOLD)
    assert rig.hardware.surprise_down_masked(DOWN)
    rig.hardware.take_down(ROOT, *SWITCH)
    await rig.send(Close(token=lease.token))
    assert not rig.ledger.state.leases
    assert await list_pending(rig) == [DOWN]


@pytest.fixture
async def rig(tmp_path):
    rig = await FabricRig(tmp_path / "ledger").start()
    await lose_switch_under_hold(rig)
    return rig


@pytest.mark.parametrize("restarts", [False, True])
async def test_mask_is_cleared_when_the_port_responds_again(rig, restarts):
    if restarts:
        await rig.restart()
    rig.hardware.bring_up(ROOT, *SWITCH)
    await run_for_a_while(rig)
    assert not rig.hardware.surprise_down_masked(DOWN)
    assert not await list_pending(rig)
    assert [event.data["row"] for event in rig.events("lease.unmasked")].count("E2") == 1


async def test_another_switch_at_the_same_address_is_not_written(rig):
    rig.hardware.set(UP, DSN + 4, 0x4242, 4)
    rig.hardware.bring_up(ROOT, *SWITCH)
    await run_for_a_while(rig)
    assert rig.hardware.surprise_down_masked(DOWN), "its own firmware may have set that mask"
    assert not await list_pending(rig)


async def test_new_lease_does_not_take_a_pending_mask_for_the_original_value(rig):
    rig.hardware.bring_up(ROOT, *SWITCH)
    lease = await acquire_lease(rig, ROOT, Priority.HOLD)
    await rig.send(Close(token=lease.token))
    assert not rig.hardware.surprise_down_masked(DOWN)
    assert not await list_pending(rig)


async def test_mask_that_was_set_before_the_hold_stays(tmp_path):
    rig = FabricRig(tmp_path / "ledger")
    rig.hardware.set(DOWN, ERROR_MASK, SURPRISE_DOWN, 4)
    await rig.start()
    lease = await acquire_lease(rig, ROOT, Priority.HOLD)
    rig.hardware.take_down(ROOT, *SWITCH)
    await rig.send(Close(token=lease.token))
    rig.hardware.bring_up(ROOT, *SWITCH)
    await run_for_a_while(rig)
    assert rig.hardware.surprise_down_masked(DOWN)


async def test_port_that_never_returns_blocks_no_hold_and_does_not_grow_the_ledger(rig):
    await run_for_a_while(rig)
    size = rig.path.stat().st_size
    await run_for_a_while(await rig.restart())
    assert rig.path.stat().st_size <= size
    for port in (OTHER, ROOT, ROOT):
        lease = await acquire_lease(rig, port, Priority.HOLD)
        await rig.send(Close(token=lease.token))
    assert not rig.ledger.state.leases
    assert [record.port for record in rig.ledger.state.masks] == [DOWN]


@pytest.mark.parametrize(("device_id", "stays_masked"), [(None, False), (0x4242, True)], ids=["same", "replaced"])
async def test_mask_is_cleared_after_a_kexec_only_on_the_same_port(tmp_path, device_id, stays_masked):
    rig = await FabricRig(tmp_path / "ledger", KernelHost()).start()
    await acquire_lease(rig, DOWN, Priority.HOLD)
    error_mask = rig.hardware.get(DOWN, reg.UNCORRECTABLE_MASK)
    rig.hardware = hardware = KernelHost(boot_id="second")
    hardware.set(DOWN, reg.UNCORRECTABLE_MASK, error_mask)
    if device_id:
        hardware.set(DOWN, reg.DEVICE_ID, device_id)
    await run_for_a_while(await rig.restart())
    assert bool(hardware.get(DOWN, reg.UNCORRECTABLE_MASK) & SURPRISE_DOWN) == stays_masked
    assert not await list_pending(rig)


async def test_cleared_mask_is_cleared_again_if_linux_has_saved_and_restored_it(tmp_path):
    rig = await FabricRig(tmp_path / "ledger", KernelHost()).start()
    await acquire_lease(rig, DOWN, Priority.HOLD)
    saved_by_linux = rig.hardware.get(DOWN, reg.UNCORRECTABLE_MASK)
    rig.hardware = hardware = KernelHost(boot_id="after a kexec")
    for _ in range(2):
        hardware.set(DOWN, reg.UNCORRECTABLE_MASK, saved_by_linux)
        await run_for_a_while(await rig.restart())
        assert not hardware.get(DOWN, reg.UNCORRECTABLE_MASK) & SURPRISE_DOWN
        assert not await list_pending(rig)

"""Mode protect: which slots are taken from pciehp, when they return, and what a kernel recovery blocks."""

import asyncio
import contextlib
import errno
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from holdfast.services.fabric.hardware.interface import FunctionsChanged, HotplugIgnored
from holdfast.services.fabric.ledger.storage import LedgerError, LedgerFile
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.config_access import modify_op_at
from holdfast.shared.protocol.fabric import (
    Close,
    GetTopology,
    HeartbeatAck,
    KernelActivity,
    Mode,
    PortService,
    Priority,
    ReadPortState,
    Role,
)
from holdfast.shared.protocol.requests import Cause, Injection
from holdfast.shared.recovery import command_register_read_op
from holdfast.shared.runtime import cancel_and_wait, timeouts

from .fabric_requests import acquire_lease, execute_ops, make_open_request, refusal_reason
from .fake_hardware import CARD, DOWN, NESTED, OTHER, OTHER_CARD, ROOT, UP
from .kernel_host import ONBOARD_DEVICE, SLOTS
from .protected_host import ProtectedHost

pytestmark = pytest.mark.virtual_time
TIMEOUT_S = 12  # the heartbeat timeout, the grace period and one more renewal
# A firmware-first host recovers in a kworker, which cannot be attributed to a port.
on_firmware_first_host = pytest.mark.parametrize("host", [True], ids=["firmware_first"], indirect=True)
each_kind_of_recovery = pytest.mark.parametrize(
    ("host", "device", "contained", "affected"),
    [(False, OTHER_CARD, False, {OTHER}), (True, ONBOARD_DEVICE, True, SLOTS)],
    ids=["recovering", "possibly_recovering"],
    indirect=["host"],
)


@pytest.fixture
async def host(tmp_path: Path, request) -> AsyncIterator[ProtectedHost]:
    host = ProtectedHost(tmp_path / "ledger", firmware_first=getattr(request, "param", False))
    await host.rig.start()
    yield host
    host.rig.ledger.close()


async def test_only_pciehp_is_unbound_and_only_once_hotplug_runs(host: ProtectedHost) -> None:
    before = await host.bench.read_services()
    await host.run(3, hotplug=False)
    assert host.slots_with_pciehp() == SLOTS

    await host.run(2)
    assert await host.bench.read_services() == {slot: before[slot] & ~PortService.HOTPLUG for slot in SLOTS}
    assert (await host.rig.send(GetTopology())).topology.owned_ports == (ROOT, OTHER)
    assert host.bench.watchdog[0] == SLOTS


async def test_a_slot_with_an_obstacle_and_those_above_it_stay_with_the_kernel(host: ProtectedHost) -> None:
    host.bench.obstacles = {DOWN: "vfio/9 is open"}
    await host.run(2)

    assert host.slots_with_pciehp() == {ROOT, DOWN}
    reasons = {
        port.port: port.unprotected_reason
        for port in (await host.rig.send(GetTopology(include_support=True))).support.ports
    }
    assert reasons[OTHER] == ""
    assert reasons[DOWN] == "vfio/9 is open"
    assert str(DOWN) in reasons[ROOT]


async def test_under_lockdown_slots_are_protected_without_a_config_write(host: ProtectedHost) -> None:
    host.bench.locked_down = True
    await host.rig.restart()
    await host.run(2)
    assert (host.slots_with_pciehp(), host.bench.writes) == (set(), [])
    assert "lockdown" in (await host.read_support(ROOT)).own


@pytest.mark.parametrize(("blocked", "is_degraded"), [(set(), False), ({DOWN}, False), (SLOTS, True)])
async def test_fabric_is_degraded_if_no_slot_can_be_protected(host, blocked, is_degraded):
    protection = host.rig.fabric.port_owner.protection
    host.bench.obstacles = dict.fromkeys(blocked, "acpiphp drives it")
    await host.run(2, hotplug=False)
    assert not protection.describe_missing_protection()
    await host.run(2)
    assert ("acpiphp" in protection.describe_missing_protection()) is is_degraded


async def test_a_slot_that_pciehp_has_not_released_is_not_reported_as_protected(host, monkeypatch) -> None:
    """`LinuxKernel` only logs an unbind that fails. The model has no such failure."""
    monkeypatch.setattr(host.kernel, "unbind_services", lambda *_: asyncio.sleep(0))
    await host.run(2)
    assert not await host.read_takeover_id(OTHER)
    assert "not released" in (await host.read_support(OTHER)).unprotected_reason
    await host.run(70)
    assert "not released" in host.rig.fabric.port_owner.protection.describe_missing_protection()


async def test_a_slot_with_a_busy_pciehp_is_protected_only_once_the_unbind_completes(host: ProtectedHost) -> None:
    async with host.bench.pciehp_busy(OTHER):
        await host.run(5)
        assert not await host.read_takeover_id(OTHER)
        assert "kernel operation" in (await host.read_support(OTHER)).unprotected_reason
    assert await host.read_takeover_id(OTHER)


@each_kind_of_recovery
async def test_slots_return_to_pciehp_without_hotplug_but_not_during_a_recovery(host, device, contained, affected):
    await host.run(2)
    async with host.bench.recovering(device, contained=contained):
        await host.run(TIMEOUT_S, hotplug=False)
        assert host.slots_with_pciehp() == SLOTS - affected

    await host.run(2, hotplug=False)
    assert host.slots_with_pciehp() == SLOTS
    assert {slot for slot, _ in host.bench.handed_over} == SLOTS, "by the fabric, and not by the watchdog"
    assert not host.bench.watchdog[0]


async def test_a_restarted_fabric_keeps_the_slots(host: ProtectedHost) -> None:
    await host.run(2)
    await host.rig.restart()
    assert not host.slots_with_pciehp()
    assert (await host.rig.send(GetTopology())).topology.owned_ports == (ROOT, OTHER)


async def test_a_fabric_that_stops_during_a_recovery_leaves_the_slot_to_the_watchdog(host: ProtectedHost) -> None:
    await host.run(2)
    async with host.bench.recovering(OTHER_CARD):
        await host.rig.fabric.port_owner.return_all_ports()
        assert host.slots_with_pciehp() == {ROOT, DOWN}
        assert host.bench.watchdog == (frozenset({OTHER}), 0.0)

    await asyncio.sleep(TIMEOUT_S)
    assert host.slots_with_pciehp() == SLOTS


async def test_the_lease_of_a_finished_kernel_recovery_does_not_delay_the_return(host: ProtectedHost) -> None:
    """The kernel service stops before the fabric does, and leaves its lease open."""
    await host.run(2)
    await host.open_kernel_lease(OTHER)
    await host.rig.fabric.port_owner.return_all_ports()
    assert host.slots_with_pciehp() == SLOTS


async def test_a_shutdown_that_times_out_leaves_the_slot_being_returned_to_the_watchdog(host, monkeypatch):
    await host.run(2)

    async def never_finish(*_):
        await asyncio.Event().wait()

    monkeypatch.setattr(host.kernel, "hand_over", never_finish)
    owner = host.rig.fabric.port_owner
    returning = asyncio.create_task(owner.return_all_ports())
    await asyncio.sleep(1)
    owner.protection.renew_watchdog()  # as the fabric does every second
    await cancel_and_wait(returning)

    assert not host.slots_with_pciehp()
    assert host.bench.watchdog == (frozenset(SLOTS), timeouts.SERVICE_SHUTDOWN_S)


async def test_p1_the_watchdog_does_not_cover_a_held_slot(host: ProtectedHost) -> None:
    await host.run(2)
    lease = await acquire_lease(host.rig, OTHER, Priority.HOLD)
    assert host.bench.watchdog[0] == {ROOT, DOWN}

    await host.rig.send(Close(token=lease.token))
    await host.run(2)
    assert host.bench.watchdog[0] == SLOTS
    assert not host.slots_with_pciehp()


async def test_p6_hold_waits_for_a_kernel_recovery_without_a_lease(host: ProtectedHost) -> None:
    await host.run(2)
    async with host.bench.recovering(OTHER_CARD):
        assert refusal_reason(await host.rig.send(make_open_request(OTHER, Priority.HOLD))) is Reason.LEASE_CONFLICT


async def test_p3_a_recovery_that_begins_between_two_reads_is_reported(host: ProtectedHost, monkeypatch) -> None:
    await host.run(2)
    read = host.bench.read

    async def read_and_fail(*spans):
        monkeypatch.undo()
        values = await read(*spans)
        await recovery.enter_async_context(host.bench.recovering(CARD, contained=True))
        return values

    monkeypatch.setattr(host.bench, "read", read_and_fail)
    async with contextlib.AsyncExitStack() as recovery:
        reply = await host.rig.send(ReadPortState(port=DOWN, operations=(command_register_read_op(CARD),)))
    assert reply.related_leases.kernel_activity is KernelActivity.RECOVERING


async def test_p3_a_function_that_is_silent_during_a_recovery_stays_in_the_topology(host: ProtectedHost) -> None:
    await host.run(2)
    async with host.bench.recovering(CARD, contained=True):
        await host.rig.fabric.receive(FunctionsChanged(frozenset({UP})))
        assert (await host.rig.send(GetTopology())).topology.find(CARD) is not None


async def test_p8_a_slot_operation_does_not_wait_for_the_kernels_lease(host: ProtectedHost) -> None:
    await host.run(2)
    await host.open_kernel_lease(OTHER)
    await acquire_lease(host.rig, OTHER, Priority.SLOT_OPERATION)


async def test_a_second_stage_replaces_the_kernels_lease_and_saves_no_registers(host: ProtectedHost) -> None:
    await host.run(2)
    failed = await host.open_kernel_lease(DOWN)
    host.bench.set(CARD, reg.COMMAND, 0)
    host.bench.set(CARD, reg.BAR[0], 0)
    lease = await acquire_lease(host.rig, DOWN, cause=Cause.SECOND_STAGE, kernel_lease=failed.id)

    assert [lease_state.lease.id for lease_state in host.rig.ledger.state.leases] == [lease.id]
    assert {saved.address: saved.registers for saved in lease.functions} == {DOWN: (), CARD: (), NESTED: ()}


async def test_p12_no_second_stage_for_another_device_than_the_failed_one(host: ProtectedHost) -> None:
    await host.run(2)
    failed = await host.open_kernel_lease(DOWN)
    earlier = {CARD: failed.incarnations[CARD] - 1}
    request = make_open_request(DOWN, cause=Cause.SECOND_STAGE, kernel_lease=failed.id, incarnations=earlier)
    assert refusal_reason(await host.rig.send(request)) is Reason.STALE_DEVICE


async def test_a_late_request_for_a_second_stage_is_refused(host: ProtectedHost) -> None:
    await host.run(2)
    failed = await host.open_kernel_lease(DOWN)
    await host.rig.send(Close(token=failed.token), Role.KERNEL)
    late = make_open_request(DOWN, cause=Cause.SECOND_STAGE, kernel_lease=failed.id)
    assert refusal_reason(await host.rig.send(late)) is Reason.UNKNOWN_LEASE


async def test_a_second_stage_masks_a_slot_that_pciehp_drives(host: ProtectedHost) -> None:
    failed = await host.open_kernel_lease(DOWN)
    reply = await host.rig.send(make_open_request(DOWN, cause=Cause.SECOND_STAGE, kernel_lease=failed.id))
    assert DOWN not in host.slots_with_pciehp()
    await host.rig.send(Close(token=reply.lease.token))
    assert DOWN in host.slots_with_pciehp()


async def test_hotplug_cannot_write_to_a_slot_to_which_pciehp_is_bound(host: ProtectedHost) -> None:
    await host.run(2)
    await host.kernel.bind_services(DOWN, PortService.HOTPLUG)
    lease = await acquire_lease(host.rig, DOWN, Priority.SLOT_OPERATION)
    clear = modify_op_at(DOWN, host.bench.offset_of(DOWN, reg.SLOT_CONTROL), 2, mask=0xFFFF, value=0)
    assert refusal_reason(await execute_ops(host.rig, lease, 1, clear)) is Reason.PRECONDITION_FAILED


async def test_a_slow_search_for_vfio_users_holds_no_lock(host: ProtectedHost, monkeypatch: pytest.MonkeyPatch) -> None:
    await host.run(2)
    locks, busy = host.rig.fabric._locks, []

    choose_slots = host.kernel.choose_slots

    async def search(*arguments):
        busy.append(bool(locks._held_since) or not locks._subtree_locks_allowed.is_set())
        return await choose_slots(*arguments)

    monkeypatch.setattr(host.kernel, "choose_slots", search)
    await host.rig.fabric.port_owner.reconcile()
    assert busy == [False]


async def test_a_change_below_protected_slots_does_not_wait_for_another_subtree(host: ProtectedHost) -> None:
    await host.run(2)
    async with host.rig.fabric._locks.lock_subtree_of(OTHER), asyncio.timeout(1):
        await host.rig.fabric.receive(FunctionsChanged(frozenset({CARD})))
    assert host.slots_with_pciehp() == set()


# --- Progress and the watchdog ---


async def test_a_hotplug_service_that_is_alive_without_progress_loses_its_slots(host) -> None:
    await host.run(2)
    for _ in range(TIMEOUT_S):
        await host.rig.send(ReadPortState(port=OTHER, operations=()), Role.HOTPLUG)
        await host.run(2, hotplug=False)
    assert host.slots_with_pciehp() == SLOTS
    assert {slot for slot, _ in host.bench.handed_over} == SLOTS, "by the fabric, and not by the watchdog"
    assert not host.rig.ledger.state.taken_ports


@pytest.mark.parametrize("runs_first", [0, 2])
async def test_slots_stay_with_pciehp_while_the_watchdog_cannot_be_armed(host, monkeypatch, runs_first) -> None:
    def fail(*_):
        raise OSError(errno.EROFS, "Read-only file system", "/run/holdfast")

    await host.run(runs_first)
    with monkeypatch.context() as patch:
        patch.setattr(host.kernel, "arm_pciehp_watchdog", fail)
        await host.run(3)
        assert host.slots_with_pciehp() == SLOTS
        assert "Read-only" in (await host.read_support(OTHER)).unprotected_reason
    await host.run(3)
    assert not host.slots_with_pciehp()


async def test_p2_a_slot_is_in_the_ledger_and_has_a_watchdog_before_it_is_taken(host, monkeypatch) -> None:
    unbind, covered = host.kernel.unbind_services, {}

    async def record(port, services):
        recorded = {taken.port for taken in host.rig.ledger.state.taken_ports}
        covered[port] = port in recorded & host.bench.watchdog[0]
        await unbind(port, services)

    monkeypatch.setattr(host.kernel, "unbind_services", record)
    await host.run(2)
    assert covered == dict.fromkeys(SLOTS, True)


async def test_a_card_that_its_driver_has_switched_off_is_not_handed_over_until_it_is_back(host) -> None:
    await host.run(2)
    takeover_id = await host.read_takeover_id(OTHER)
    host.bench.ignored.add(OTHER)
    host.bench.inject(Injection.LINK_DOWN, OTHER)
    host.rig.fabric.on_hardware_event(HotplugIgnored())
    assert host.bench.watchdog[0] == {ROOT, DOWN}
    assert refusal_reason(await host.hand_over(OTHER, takeover_id)) is Reason.PRECONDITION_FAILED
    await host.run(3)
    assert not host.slots_with_pciehp()

    host.bench.inject(Injection.LINK_UP, OTHER)
    assert await host.kernel.devices.wait_for_link(OTHER)
    host.kernel.devices.restore_config_space(OTHER_CARD)
    await host.run(3)
    assert host.bench.handed_over == [(OTHER, HandOverAction.KEEP)]
    assert host.slots_with_pciehp() == {OTHER}


async def test_p1_a_held_slot_and_one_in_a_long_recovery_return_only_afterwards(host: ProtectedHost) -> None:
    await host.run(2)
    lease = await acquire_lease(host.rig, ROOT, Priority.HOLD)
    async with host.bench.recovering(OTHER_CARD):
        await host.run(135, hotplug=False)  # the watchdog, which does not know the port, would act after 140 s
        assert not host.slots_with_pciehp()
        await host.rig.send(Close(token=lease.token))
    await host.run(2, hotplug=False)
    assert host.slots_with_pciehp() == SLOTS
    assert (OTHER, HandOverAction.KEEP) in host.bench.handed_over, "by the fabric, and not by the watchdog"


async def test_the_deepest_slots_return_first(host: ProtectedHost) -> None:
    await host.run(2)
    await host.rig.fabric.port_owner.return_all_ports()
    assert [slot for slot, _ in host.bench.handed_over] == [DOWN, ROOT, OTHER]


async def test_a_contained_slot_is_not_returned_before_its_recovery(host: ProtectedHost) -> None:
    await host.run(2)
    host.bench.inject(Injection.INTERRUPT_LOST, OTHER, service="dpc")
    host.bench.inject(Injection.DPC, OTHER)
    await host.run(TIMEOUT_S, hotplug=False)
    assert host.slots_with_pciehp() == {ROOT, DOWN}


# --- Hand-overs ---


async def test_a_hand_over_does_not_touch_the_ledger(host: ProtectedHost, monkeypatch) -> None:
    await host.run(2)
    takeover_id, calls = await host.read_takeover_id(OTHER), []
    for method in ("append", "sync", "replace"):
        monkeypatch.setattr(LedgerFile, method, lambda *arguments: calls.append(arguments))
    assert await host.hand_over(OTHER, takeover_id) == HeartbeatAck()
    assert refusal_reason(await host.hand_over(OTHER, takeover_id)) is Reason.PRECONDITION_FAILED
    assert (host.bench.handed_over, calls) == ([(OTHER, HandOverAction.REPLACE)], [])


async def test_p7_a_hand_over_is_not_repeated_while_the_first_is_pending(host: ProtectedHost) -> None:
    await host.run(2)
    takeover_id = await host.read_takeover_id(OTHER)
    async with host.bench.changes_blocked(OTHER):
        await host.hand_over(OTHER, takeover_id)
        assert not await host.read_takeover_id(OTHER)
        assert refusal_reason(await host.hand_over(OTHER, takeover_id)) is Reason.PRECONDITION_FAILED
        assert refusal_reason(await host.rig.send(make_open_request(OTHER, Priority.HOLD))) is Reason.LEASE_CONFLICT
    assert len(host.bench.handed_over) == 1


@pytest.mark.parametrize("by_watchdog", [False, True])
async def test_p7_a_decision_about_one_card_is_not_applied_to_the_next(host, by_watchdog) -> None:
    await host.run(2)
    stale_id = await host.read_takeover_id(OTHER)
    await (host.kernel.bind_services(OTHER, PortService.HOTPLUG) if by_watchdog else host.hand_over(OTHER, stale_id))
    await host.bench.wait_until_idle()
    await host.pull_card(OTHER)
    await host.insert_card(OTHER)
    await host.run(3)
    for takeover_id in (stale_id, None):
        assert refusal_reason(await host.hand_over(OTHER, takeover_id)) is Reason.PRECONDITION_FAILED
    assert not host.slots_with_pciehp()


async def test_p1_a_hold_blocks_a_hand_over_but_the_kernels_lease_does_not(host: ProtectedHost) -> None:
    await host.run(2)
    await acquire_lease(host.rig, ROOT, Priority.HOLD)
    await host.open_kernel_lease(OTHER)
    assert refusal_reason(await host.hand_over(DOWN, await host.read_takeover_id(DOWN))) is Reason.LEASE_CONFLICT
    await host.hand_over(OTHER, await host.read_takeover_id(OTHER))
    await host.bench.wait_until_idle()
    assert host.slots_with_pciehp() == {OTHER}


async def test_no_hand_over_of_an_unknown_or_unchosen_slot_or_in_another_mode(host: ProtectedHost) -> None:
    host.bench.obstacles = {OTHER: "acpiphp drives it"}
    await host.run(2)
    assert refusal_reason(await host.hand_over(Address.parse("00:1f.0"), None)) is Reason.UNKNOWN_PORT
    assert refusal_reason(await host.hand_over(OTHER, None)) is Reason.PRECONDITION_FAILED
    assert not host.bench.handed_over
    host.bench.mode = Mode.GUARD
    await host.rig.restart()
    assert refusal_reason(await host.hand_over(DOWN, None)) is Reason.POLICY


# --- Takeovers ---


@pytest.fixture
async def vacant(host: ProtectedHost) -> ProtectedHost:
    """The host after a minute in which the slot OTHER has had no device."""
    await host.pull_card(OTHER)
    await host.run(60)
    return host


async def test_a_slot_stays_with_pciehp_until_its_card_has_settled(vacant: ProtectedHost) -> None:
    assert vacant.slots_with_pciehp() == {OTHER}
    assert OTHER not in vacant.bench.unbound, "the watchdog would have returned the empty slot"
    assert (await vacant.read_support(OTHER)).awaits_card
    await vacant.insert_card(OTHER)
    vacant.bench.is_udev_busy = True
    await vacant.run(5)
    assert vacant.slots_with_pciehp() == {OTHER}
    vacant.bench.is_udev_busy = False
    await vacant.run(2)
    assert not vacant.slots_with_pciehp()


async def test_a_udev_that_stays_busy_delays_a_takeover_for_a_limited_time(vacant: ProtectedHost) -> None:
    vacant.bench.is_udev_busy = True
    await vacant.insert_card(OTHER)
    await vacant.run(35)
    assert not vacant.slots_with_pciehp()


async def test_a_card_that_bounces_stays_with_pciehp(vacant: ProtectedHost) -> None:
    running = asyncio.create_task(vacant.run(10))
    for change in (vacant.insert_card, vacant.pull_card) * 8:
        await change(OTHER)
        await asyncio.sleep(0.6)
    await running
    assert vacant.slots_with_pciehp() == {OTHER}
    assert OTHER not in vacant.bench.unbound, "the watchdog would have returned the empty slot"


@pytest.mark.parametrize("returns", [False, True], ids=["pulled", "reseated"])
async def test_a_card_that_changes_during_the_search_for_obstacles_stays_with_pciehp(vacant, monkeypatch, returns):
    async def search(*arguments):
        monkeypatch.undo()
        choices = await vacant.kernel.choose_slots(*arguments)
        await vacant.pull_card(OTHER)
        if returns:
            await vacant.insert_card(OTHER)
        return choices

    await vacant.insert_card(OTHER)
    await asyncio.sleep(2)
    monkeypatch.setattr(vacant.kernel, "choose_slots", search)
    await vacant.rig.fabric.port_owner.protection.take_settled_slots()
    assert vacant.slots_with_pciehp() == {OTHER}


async def test_a_card_that_is_pulled_during_the_unbind_can_be_handed_over(host, monkeypatch) -> None:
    unbind, pulled = host.kernel.unbind_services, asyncio.Event()

    async def unbind_and_pull(port, services):
        await unbind(port, services)
        if port == OTHER:
            host.bench.inject(Injection.REMOVE, OTHER)
            pulled.set()

    monkeypatch.setattr(host.kernel, "unbind_services", unbind_and_pull)
    running = asyncio.create_task(host.run(2))
    await pulled.wait()  # after a longer wait, the watchdog would hand the slot over
    assert OTHER in host.bench.watchdog[0]
    assert await host.hand_over(OTHER, await host.read_takeover_id(OTHER)) == HeartbeatAck()
    await running
    assert not host.kernel.devices.devices_below(OTHER)
    await host.rig.fabric.receive(FunctionsChanged(frozenset({OTHER_CARD})))
    await host.run(3)
    assert host.slots_with_pciehp() == {OTHER}
    assert host.bench.unbound.count(OTHER) == 1


async def test_the_slots_of_a_new_switch_wait_for_udev(host: ProtectedHost) -> None:
    await host.pull_card(ROOT)
    await host.run(60)
    host.bench.is_udev_busy = True
    await host.insert_card(ROOT)
    await host.run(5)
    assert host.slots_with_pciehp() == {ROOT, DOWN}


@each_kind_of_recovery
async def test_a_slot_is_not_taken_during_a_recovery(host, device, contained, affected) -> None:
    async with host.bench.recovering(device, contained=contained):
        await host.run(3)
        assert host.slots_with_pciehp() == affected
        assert "recovering" in (await host.read_support(OTHER)).unprotected_reason


async def test_a_slot_is_not_taken_under_the_kernels_lease(vacant: ProtectedHost) -> None:
    await vacant.insert_card(OTHER)
    await vacant.open_kernel_lease(OTHER)
    await vacant.run(3)
    assert vacant.slots_with_pciehp() == {OTHER}


async def test_a_slot_that_a_lease_or_another_program_has_unbound_is_not_chosen(host: ProtectedHost) -> None:
    await host.kernel.unbind_services(OTHER, PortService.HOTPLUG)
    lease = await acquire_lease(host.rig, ROOT, Priority.HOLD)
    await host.run(2)
    assert not host.rig.ledger.state.taken_ports
    assert "another program" in (await host.read_support(OTHER)).unprotected_reason
    await host.rig.send(Close(token=lease.token))
    await host.run(3)
    assert (host.bench.watchdog[0], host.slots_with_pciehp()) == ({ROOT, DOWN}, set())


async def test_p2_a_fabric_with_a_failed_ledger_takes_no_slot(host: ProtectedHost) -> None:
    host.rig.ledger.failure = LedgerError("disk full")
    host.rig.ledger.switch_to_memory()
    await host.run(3)
    assert host.slots_with_pciehp() == SLOTS


async def test_a_blinking_indicator_delays_a_takeover_for_a_limited_time(host: ProtectedHost) -> None:
    host.bench.set_power_indicator(OTHER, reg.Indicator.BLINK)
    await host.run(6)
    assert host.slots_with_pciehp() == {OTHER}
    await host.run(15)
    assert not host.slots_with_pciehp()


async def test_p1_a_hold_takes_a_chosen_slot_that_pciehp_still_has(vacant: ProtectedHost) -> None:
    await vacant.insert_card(OTHER)
    lease = await acquire_lease(vacant.rig, OTHER, Priority.HOLD)
    assert not vacant.slots_with_pciehp()
    await vacant.rig.send(Close(token=lease.token))
    assert OTHER in vacant.bench.watchdog[0]
    assert await vacant.read_takeover_id(OTHER)


async def test_a_new_function_that_did_not_respond_is_read_again(vacant: ProtectedHost) -> None:
    fabric = vacant.rig.fabric
    added = await vacant.bench.change_card(Injection.INSERT, OTHER)
    async with vacant.bench.recovering(OTHER_CARD, contained=True):
        await fabric.receive(FunctionsChanged(added))
        assert vacant.rig.ledger.state.topology.find(OTHER_CARD) is None
    await asyncio.sleep(1)
    await fabric._mailboxes.stop()
    assert vacant.rig.ledger.state.topology.find(OTHER_CARD) is not None


async def stall(host: ProtectedHost, service: str) -> None:
    """Let the slots return to pciehp, and then give the services the time to take them again."""
    if service == "hotplug":
        await host.run(TIMEOUT_S, hotplug=False)
    else:
        await asyncio.sleep(TIMEOUT_S)
    assert host.slots_with_pciehp() == SLOTS
    await host.run(5)


@pytest.mark.parametrize("service", ["hotplug", "fabric"])
@pytest.mark.sampled
async def test_a_host_that_stalls_again_and_again_waits_longer_before_each_takeover(host, service) -> None:
    await host.run(2)
    for _ in range(2):
        await stall(host, service)
        assert host.slots_with_pciehp() == set()
    for pause_s in (60, 120):
        await stall(host, service)
        await host.run(pause_s - 15)
        assert host.slots_with_pciehp() == SLOTS
        assert "stalled" in (await host.read_support(OTHER)).unprotected_reason
        assert "stalled" in host.rig.fabric.port_owner.protection.describe_missing_protection()
        await host.run(15)
        assert host.slots_with_pciehp() == set()
    await host.run(600)
    await stall(host, service)
    assert host.slots_with_pciehp() == set()

"""The options of a hold: disabled error reporting, and identity fields that may change."""

from pathlib import Path

from holdfast.shared.pcie import IdentityField
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.config_access import modify_op_at, write_op_at
from holdfast.shared.protocol.fabric import (
    Close,
    Closed,
    FunctionResult,
    Lease,
    Open,
    Opened,
    Priority,
    Scope,
    TakeOver,
)

from .crash_points import CrashingRig, run_with_each_crash_point
from .fabric_requests import acquire_lease, execute_ops, make_open_request
from .fake_hardware import (
    CARD,
    DOWN,
    DSN,
    ENABLES,
    EXPRESS,
    NESTED,
    OTHER,
    OTHER_CARD,
    ROOT,
    SLOT_STATUS,
    UP,
    FabricRig,
    make_config_space,
)

COMMAND, BRIDGE_CONTROL = reg.COMMAND.offset, reg.BRIDGE_CONTROL.offset
DEVICE_CONTROL = EXPRESS + reg.DEVICE_CONTROL.offset
SERR = int(reg.Command.SERR)
BRIDGE_SERR = int(reg.BridgeControl.SERR)
REPORTING = int(reg.DeviceControl.NONFATAL_REPORTING | reg.DeviceControl.FATAL_REPORTING)
OTHER_BITS = int(reg.DeviceControl.CORRECTABLE_REPORTING)
NEW_SERIAL = 0x99
SERIAL_LOW = DSN + reg.SERIAL_NUMBER_LOW.offset


def enable_reporting(rig: FabricRig) -> None:
    for port in (ROOT, DOWN, OTHER):
        rig.hardware.set(port, COMMAND, SERR | 0x6)
        rig.hardware.set(port, BRIDGE_CONTROL, BRIDGE_SERR)
        rig.hardware.set(port, DEVICE_CONTROL, REPORTING | OTHER_BITS)


def read_reporting(rig: FabricRig, port: object = OTHER) -> tuple[int, int, int]:
    return tuple(rig.hardware.get(port, offset) for offset in (COMMAND, BRIDGE_CONTROL, DEVICE_CONTROL))  # type: ignore[arg-type, return-value]


REPORTING_ENABLED = (SERR | 0x6, BRIDGE_SERR, REPORTING | OTHER_BITS)
REPORTING_DISABLED = (0x6, 0, OTHER_BITS)


async def open_hold(rig: FabricRig, port: object = OTHER, **fields: object) -> Lease:
    return await acquire_lease(rig, port, Priority.HOLD, **fields)  # type: ignore[arg-type]


# --- quiet_errors ---


async def test_reporting_is_disabled_on_the_held_port_only_until_close(rig: FabricRig) -> None:
    enable_reporting(rig)
    lease = await open_hold(rig, quiet_errors=True)
    (saved,) = lease.saved_reporting
    assert (saved.function, saved.command, saved.bridge_control, saved.device_control) == (
        OTHER,
        SERR,
        BRIDGE_SERR,
        REPORTING,
    )
    assert (read_reporting(rig), read_reporting(rig, ROOT)) == (REPORTING_DISABLED, REPORTING_ENABLED)
    assert [event.data["quiet"] for event in rig.events("lease.masked")] == [(str(OTHER),)]
    await rig.send(Close(token=lease.token))
    assert read_reporting(rig) == REPORTING_ENABLED


async def test_only_bits_that_were_set_are_restored(rig: FabricRig) -> None:
    rig.hardware.set(OTHER, DEVICE_CONTROL, int(reg.DeviceControl.FATAL_REPORTING))
    lease = await open_hold(rig, quiet_errors=True)
    await rig.send(Close(token=lease.token))
    assert read_reporting(rig) == (0, 0, int(reg.DeviceControl.FATAL_REPORTING))


async def test_reporting_stays_enabled_by_default(rig: FabricRig) -> None:
    enable_reporting(rig)
    lease = await open_hold(rig)
    assert lease.saved_reporting == ()
    assert read_reporting(rig) == REPORTING_ENABLED


async def test_successor_inherits_and_restores_disabled_reporting(rig: FabricRig) -> None:
    enable_reporting(rig)
    await open_hold(rig, DOWN, quiet_errors=True)
    successor = await acquire_lease(rig, ROOT)
    assert [item.function for item in successor.saved_reporting] == [DOWN]
    assert (read_reporting(rig, DOWN), read_reporting(rig, ROOT)) == (REPORTING_DISABLED, REPORTING_ENABLED)
    await rig.send(Close(token=successor.token))
    assert read_reporting(rig, DOWN) == REPORTING_ENABLED


async def test_saved_reporting_survives_restart_and_takeover(rig: FabricRig) -> None:
    enable_reporting(rig)
    lease = await open_hold(rig, quiet_errors=True)
    await rig.restart()
    taken_over = await rig.send(TakeOver(id=lease.id, holder="successor"))
    assert taken_over.lease.saved_reporting == lease.saved_reporting
    await rig.send(Close(token=taken_over.lease.token))
    assert read_reporting(rig) == REPORTING_ENABLED


async def test_restore_under_a_hold_keeps_reporting_bits_in_the_snapshot(rig: FabricRig) -> None:
    """Otherwise the next reset would leave error reporting disabled permanently."""
    enable_reporting(rig)
    await rig.restart()
    lease = await open_hold(rig, quiet_errors=True)
    await execute_ops(
        rig,
        lease,
        1,
        write_op_at(OTHER, COMMAND, 2, 0x6),
        modify_op_at(OTHER, DEVICE_CONTROL, 2, mask=0xFFFF, value=OTHER_BITS),
    )
    await rig.send(Close(token=lease.token))
    (saved,) = (item for item in (await acquire_lease(rig, OTHER)).functions if item.address == OTHER)
    values = {item.offset: item.value for item in saved.registers}
    assert (values[COMMAND], values[DEVICE_CONTROL]) == (SERR | 0x6, REPORTING | OTHER_BITS)


async def test_widening_keeps_saved_reporting_and_accepted_fields(rig: FabricRig) -> None:
    enable_reporting(rig)
    first = make_open_request(
        OTHER, Priority.HOLD, Scope.NO_MASK, quiet_errors=True, accepted_fields=(IdentityField.SERIAL,)
    )
    assert isinstance(await rig.send(first), Opened)
    wider = make_open_request(OTHER, Priority.HOLD, Scope.LINK_RESET, id=first.id)
    lease = (await rig.send(wider)).lease
    assert [item.device_control for item in lease.saved_reporting] == [REPORTING]
    assert lease.accepted_fields == (IdentityField.SERIAL,)
    await rig.send(Close(token=lease.token))
    assert read_reporting(rig) == REPORTING_ENABLED


async def test_p2_reporting_is_restored_after_a_crash_at_any_point(tmp_path: Path) -> None:
    async def scenario(rig: CrashingRig, crash_point: int) -> None:
        enable_reporting(rig)
        await rig.start()
        rig.crash_countdown = crash_point
        request = Open(id="h", port=OTHER, priority=Priority.HOLD, cause="", holder="me", quiet_errors=True)
        lease = (await rig.send_until_answered(request)).lease
        assert read_reporting(rig) == REPORTING_DISABLED
        assert isinstance(await rig.send_until_answered(Close(token=lease.token)), Closed)
        assert read_reporting(rig) == REPORTING_ENABLED
        assert rig.hardware.enables(OTHER) == ENABLES

    await run_with_each_crash_point(tmp_path, scenario)


# --- Accepted identity changes ---


def reload_firmware(rig: FabricRig, **changed: int) -> None:
    """Bring the card back with the identity of a new firmware image."""
    rig.hardware.take_down(OTHER, OTHER_CARD)
    rig.hardware.spaces[OTHER_CARD] = make_config_space(reg.DeviceType.ENDPOINT, serial=changed.get("serial", 0x33))
    if "device" in changed:
        rig.hardware.set(OTHER_CARD, reg.DEVICE_ID.offset, changed["device"])
    rig.hardware.bring_up(OTHER, OTHER_CARD)


async def test_p3_accepted_identity_change_keeps_the_card_and_is_stored(rig: FabricRig) -> None:
    lease = await open_hold(rig, accepted_fields=(IdentityField.SERIAL, IdentityField.DEVICE))
    assert lease.accepted_fields == (IdentityField.DEVICE, IdentityField.SERIAL)
    reload_firmware(rig, serial=NEW_SERIAL, device=0x4711)
    closed = await rig.send(Close(token=lease.token))
    (outcome,) = (item for item in closed.outcomes if item.function == OTHER_CARD)
    assert (outcome.result, outcome.changed_fields) == (FunctionResult.RECOVERED, ("device", "serial"))
    assert rig.hardware.get(OTHER, SLOT_STATUS) & 0x108 == 0, "nothing is left for hotplug"
    await rig.restart()
    identity = rig.ledger.state.topology.get(OTHER_CARD).identity
    assert (identity.serial, identity.device) == (NEW_SERIAL, 0x4711)
    again = await acquire_lease(rig, OTHER)
    closed = await rig.send(Close(token=again.token))
    assert {item.result for item in closed.outcomes} == {FunctionResult.RECOVERED}
    assert rig.ledger.state.ended_leases[1].retired.accepted_fields == lease.accepted_fields


async def test_p4_change_in_another_field_means_replaced(rig: FabricRig) -> None:
    lease = await open_hold(rig, accepted_fields=(IdentityField.DEVICE,))
    reload_firmware(rig, serial=NEW_SERIAL, device=0x4711)
    closed = await rig.send(Close(token=lease.token))
    (outcome,) = (item for item in closed.outcomes if item.function == OTHER_CARD)
    assert (outcome.result, outcome.changed_fields) == (FunctionResult.REPLACED, ("serial",))
    assert rig.hardware.get(OTHER, SLOT_STATUS) & 0x108
    assert rig.ledger.state.topology.get(OTHER_CARD).identity.serial == 0x33


async def test_preempting_recovery_inherits_accepted_fields(rig: FabricRig) -> None:
    await open_hold(rig, accepted_fields=(IdentityField.SERIAL,))
    successor = await acquire_lease(rig, OTHER)
    assert successor.accepted_fields == (IdentityField.SERIAL,)
    reload_firmware(rig, serial=NEW_SERIAL)
    closed = await rig.send(Close(token=successor.token))
    assert {item.result for item in closed.outcomes} == {FunctionResult.RECOVERED}


async def test_p4_recovery_above_accepts_changes_only_of_held_functions(rig: FabricRig) -> None:
    await open_hold(rig, DOWN, accepted_fields=(IdentityField.SERIAL,))
    successor = await acquire_lease(rig, ROOT)
    assert (successor.accepted_fields, successor.all_accepted_fields) == ((), (IdentityField.SERIAL,))
    for item in (CARD, UP):
        rig.hardware.set(item, SERIAL_LOW, NEW_SERIAL, 4)
    closed = await rig.send(Close(token=successor.token))
    results = {item.function: item.result for item in closed.outcomes}
    assert (results[CARD], results[UP]) == (FunctionResult.RECOVERED, FunctionResult.REPLACED)
    assert rig.ledger.state.ended_leases[0].retired.accepted_fields == (IdentityField.SERIAL,)


async def test_accepted_fields_pass_through_two_preemptions(rig: FabricRig) -> None:
    await open_hold(rig, DOWN, accepted_fields=(IdentityField.SERIAL,))
    assert (await acquire_lease(rig, DOWN)).accepted_fields == (IdentityField.SERIAL,)
    lease = await acquire_lease(rig, ROOT)
    assert {item.address for item in lease.functions if item.accepted_fields} == {DOWN, CARD, NESTED}


async def test_an_accepted_identity_is_kept_wherever_the_fabric_crashes(tmp_path: Path) -> None:
    async def scenario(rig: CrashingRig, crash_point: int) -> None:
        await rig.start()
        lease = await open_hold(rig, accepted_fields=(IdentityField.SERIAL,))
        reload_firmware(rig, serial=NEW_SERIAL)
        rig.crash_countdown = crash_point
        await rig.send_and_restart(Close(token=lease.token))
        if rig.ledger.state.leases:  # close had not begun
            await rig.send(Close(token=lease.token))
        assert rig.ledger.state.topology.get(OTHER_CARD).identity.serial == NEW_SERIAL
        assert {CARD, NESTED, UP} <= {function.address for function in rig.ledger.state.topology}

    await run_with_each_crash_point(tmp_path, scenario)


# --- links ---


async def test_link_speed_and_width_are_saved_even_if_the_link_is_down(rig: FabricRig) -> None:
    speeds = {ROOT: 0x2000 | 16 << 4 | 4, DOWN: 0x2000 | 8 << 4 | 3}
    for port, status in speeds.items():
        rig.hardware.set(port, EXPRESS + 0x12, status)
    await rig.restart()
    rig.hardware.take_down(ROOT, UP, DOWN, CARD, NESTED)
    lease = await acquire_lease(rig, ROOT)
    assert [(item.port, item.speed, item.width) for item in lease.links] == [(ROOT, 4, 16), (DOWN, 3, 8)]
    rig.hardware.unresponsive.clear()
    rig.hardware.set(ROOT, EXPRESS + 0x12, 0x2000 | 4 << 4 | 4)
    closed = await rig.send(Close(token=lease.token))
    assert {item.function for item in closed.outcomes if item.degraded} == {UP, DOWN}, "the link above both"
    assert [(item.port, item.width) for item in (await acquire_lease(rig, ROOT)).links] == [(ROOT, 4), (DOWN, 8)]

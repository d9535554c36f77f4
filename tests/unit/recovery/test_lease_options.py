"""Test lease options: accepted identity changes, quarantined ports, firmware first and suppressed error reporting."""

from typing import Any

import msgspec
import pytest

from holdfast.shared.pcie import Address, IdentityField, Topology
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import FunctionResult, Lease, Priority, SavedReporting, Scope
from holdfast.shared.protocol.procedures import PortResult
from holdfast.shared.recovery import LinkAndReadyTimeouts
from tests.unit.fabric.fake_hardware import (
    ACTIVE,
    AER,
    CARD,
    DOWN,
    DPC,
    DPC_STATUS,
    ERROR_MASK,
    ERROR_STATUS,
    EXPRESS,
    LINK_CONTROL,
    LINK_STATUS,
    NESTED,
    PRESENT,
    ROOT,
    SLOT_STATUS,
    UP,
)

from .scripted_hardware import BAR0, BAR_VALUE, BRIDGE_CONTROL, COMMAND, DISABLE, SBR, TRIGGER, ScriptedHardware

SERR = int(reg.Command.SERR)
DEVICE_CONTROL = EXPRESS + reg.DEVICE_CONTROL.offset


def lease_with(hardware: ScriptedHardware, **fields: Any) -> Lease:
    return msgspec.structs.replace(hardware.lease(), **fields)


# --- Accepted identity changes ---


@pytest.mark.parametrize(
    ("accept", "result"),
    [
        ((IdentityField.SERIAL,), FunctionResult.RECOVERED),
        ((), FunctionResult.REPLACED),
        ((IdentityField.REVISION,), FunctionResult.REPLACED),
    ],
)
def test_p3_only_accepted_identity_fields_may_differ(accept: tuple[IdentityField, ...], result: FunctionResult) -> None:
    hardware = ScriptedHardware()
    hardware.trigger_dpc(DOWN)
    hardware.swap_card(CARD, serial=0x99)
    hardware.spaces[CARD].add_register(reg.Register("BAR 0", BAR0, 4, "", rw=0xFFFF_FFFF), 0)
    (outcome,) = (
        item
        for item in hardware.run_roll_forward(lease_with(hardware, accepted_fields=accept)).outcomes
        if item.function == CARD
    )
    assert (outcome.result, outcome.changed_fields) == (result, ("serial",))
    assert (hardware.get(CARD, BAR0, 4) == BAR_VALUE) is (result is FunctionResult.RECOVERED)


def test_p4_accepted_fields_apply_to_one_function_and_not_its_sibling() -> None:
    hardware = ScriptedHardware()
    hardware.trigger_dpc(DOWN)
    lease = hardware.lease()
    accepted = {CARD: (IdentityField.SERIAL,)}
    saved = (msgspec.structs.replace(item, accepted_fields=accepted.get(item.address, ())) for item in lease.functions)
    for item in (CARD, NESTED):
        hardware.swap_card(item, serial=0x99)
    verified = hardware.run_roll_forward(msgspec.structs.replace(lease, functions=tuple(saved)))
    assert (verified.result_for(CARD), verified.result_for(NESTED)) == (
        FunctionResult.RECOVERED,
        FunctionResult.REPLACED,
    )


def test_accepted_device_id_change_does_not_end_the_wait_for_siblings() -> None:
    hardware = ScriptedHardware()
    hardware.trigger_dpc(DOWN)
    hardware.spaces[CARD].add_register(reg.DEVICE_ID, 0x4711)
    hardware.ready_s[NESTED] = 1.0
    verified = hardware.run_roll_forward(lease_with(hardware, accepted_fields=(IdentityField.DEVICE,)))
    assert verified.result_for(NESTED) is verified.result_for(CARD) is FunctionResult.RECOVERED


# --- Quarantine ---


def lease_above_quarantine(hardware: ScriptedHardware) -> Lease:
    """Return a lease on 00:01.0 while 02:00.0 is in quarantine."""
    functions = tuple(item for item in hardware.lease().functions if item.address not in {CARD, NESTED})
    return lease_with(hardware, quarantined=(DOWN,), functions=functions)


@pytest.mark.parametrize("by", ["dpc", "link_disable"])
def test_lease_above_a_quarantine_neither_releases_nor_awaits_it(by: str) -> None:
    hardware = ScriptedHardware()
    if by == "dpc":
        hardware.trigger_dpc(DOWN)
    else:
        hardware.set(DOWN, LINK_CONTROL, DISABLE)
        hardware.take_down(DOWN)
    hardware.trigger_dpc(ROOT)
    verified = hardware.run_roll_forward(lease_above_quarantine(hardware))
    assert {item.result for item in verified.outcomes} == {FunctionResult.RECOVERED}
    assert [item.port for item in verified.ports] == [ROOT]
    assert hardware.now < 1.0
    is_held_down = (
        hardware.get(DOWN, DPC_STATUS) & TRIGGER if by == "dpc" else hardware.get(DOWN, LINK_CONTROL) & DISABLE
    )
    assert is_held_down, "a hot reset clears Link Disable: it is set again"
    assert not [item for item in hardware.writes if item.function in {CARD, NESTED}]


def test_intact_quarantine_in_the_subtree_causes_no_write() -> None:
    hardware = ScriptedHardware()
    hardware.set(DOWN, LINK_CONTROL, DISABLE)
    hardware.take_down(DOWN)
    hardware.run_roll_forward(lease_above_quarantine(hardware))
    assert hardware.writes == []


def test_link_control_of_a_quarantined_port_is_restored_without_letting_the_link_up() -> None:
    hardware = ScriptedHardware()
    hardware.set(DOWN, LINK_CONTROL, DISABLE)
    hardware.take_down(DOWN)
    lease = lease_above_quarantine(hardware)
    hardware.set(DOWN, LINK_CONTROL, DISABLE | 0x40)
    hardware.run_roll_forward(lease)
    (restored,) = (item for item in hardware.writes if item.function == DOWN and item.offset == LINK_CONTROL)
    assert restored.value == DISABLE


# --- Firmware first ---


def test_without_an_edr_event_no_error_register_is_written_and_containment_stays() -> None:
    hardware = ScriptedHardware()
    hardware.trigger_dpc(DOWN)
    hardware.set(DOWN, ERROR_STATUS, int(reg.Uncorrectable.SURPRISE_DOWN), 4)
    hardware.set(ROOT, BRIDGE_CONTROL, SBR)
    hardware.set(UP, ERROR_MASK, 0x10, 4)  # differs from the saved value
    verified = hardware.run_roll_forward(lease_with(hardware, firmware_owned=True, priority=Priority.HOLD))
    assert (DOWN, PortResult.FIRMWARE_OWNED) in [(item.port, item.state) for item in verified.ports]
    assert verified.result_for(CARD) is FunctionResult.FAILED
    assert hardware.get(DOWN, DPC_STATUS) & TRIGGER
    assert hardware.writes != []
    touched = [item for item in hardware.writes if AER <= item.offset < AER + 0x2C or DPC <= item.offset < DPC + 0x0C]
    assert touched == []


# --- Suppressed error reporting ---


def test_suppressed_error_reporting_is_not_restored_before_close() -> None:
    hardware = ScriptedHardware()
    saved = SavedReporting(function=DOWN, command=SERR, bridge_control=0x2, device_control=0x6)
    hardware.set(DOWN, COMMAND, 0x0106)
    hardware.images[DOWN] = hardware.spaces[DOWN].to_bytes()
    hardware.trigger_dpc(ROOT)
    assert {
        item.result for item in hardware.run_roll_forward(lease_with(hardware, saved_reporting=(saved,))).outcomes
    } == {FunctionResult.RECOVERED}
    assert hardware.get(DOWN, COMMAND) == 0x0006


# --- Ports without Data Link Layer Link Active reporting ---


def disable_link_reporting(hardware: ScriptedHardware, port: Address) -> None:
    hardware.topology = Topology(
        tuple(
            msgspec.structs.replace(item, link_active_reporting=False) if item.address == port else item
            for item in hardware.topology
        )
    )


@pytest.mark.parametrize("link_timeout_s", [1.0, 10.0], ids=["recovery", "hold"])
def test_port_without_link_reporting_waits_one_second(link_timeout_s) -> None:
    hardware = ScriptedHardware()
    disable_link_reporting(hardware, DOWN)
    hardware.trigger_dpc(DOWN)
    verified = hardware.run_roll_forward(bounds=LinkAndReadyTimeouts(link_timeout_s=link_timeout_s))
    assert {item.result for item in verified.outcomes} == {FunctionResult.RECOVERED}
    assert 1.0 <= hardware.now < 2.0


def test_port_without_link_reporting_waits_longer_while_it_shows_no_card() -> None:
    hardware = ScriptedHardware()
    disable_link_reporting(hardware, DOWN)
    hardware.trigger_dpc(DOWN)
    hardware.pull_card(DOWN)
    verified = hardware.run_roll_forward(bounds=LinkAndReadyTimeouts(link_timeout_s=10.0))
    assert verified.result_for(CARD) is FunctionResult.REMOVED
    assert hardware.now >= 10.0


def test_p8_presence_alone_shows_that_the_slot_is_empty() -> None:
    hardware = ScriptedHardware()
    disable_link_reporting(hardware, DOWN)
    hardware.trigger_dpc(DOWN)
    hardware.pull_card(DOWN)
    verified = hardware.run_roll_forward()
    assert verified.result_for(CARD) is FunctionResult.REMOVED
    assert hardware.now < 2.0
    hardware = ScriptedHardware()
    disable_link_reporting(hardware, DOWN)
    hardware.ready_s[CARD] = hardware.ready_s[NESTED] = 1e9
    hardware.trigger_dpc(DOWN)
    hardware.scheduled.append((2.0, lambda: hardware.pull_card(DOWN)))
    assert hardware.run_roll_forward(bounds=LinkAndReadyTimeouts()).result_for(CARD) is FunctionResult.REMOVED
    assert hardware.now < 5.0
    assert not hardware.get(DOWN, SLOT_STATUS) & PRESENT
    assert not hardware.get(DOWN, LINK_STATUS) & ACTIVE


# --- Subtrees without a port ---


def lease_on_pci_bridge(hardware: ScriptedHardware) -> Lease:
    """Turn 02:00.0 into a bridge to a conventional bus and return a lease on it."""
    hardware.topology = Topology(
        tuple(
            msgspec.structs.replace(item, kind=reg.DeviceType.PCIE_TO_PCI_BRIDGE, slot_capabilities=None)
            if item.address == DOWN
            else item
            for item in hardware.topology
        )
    )
    functions = tuple(item for item in hardware.lease().functions if item.address in {DOWN, CARD, NESTED})
    return lease_with(hardware, port=DOWN, slots=(), functions=functions)


def test_conventional_bridge_is_released_and_all_its_devices_restored() -> None:
    hardware = ScriptedHardware()
    lease = lease_on_pci_bridge(hardware)
    hardware.set(DOWN, BRIDGE_CONTROL, SBR)
    for card in (CARD, NESTED):
        hardware.spaces[card].hot_reset()
    verified = hardware.run_roll_forward(lease)
    assert {item.result for item in verified.outcomes} == {FunctionResult.RECOVERED}
    assert hardware.now >= 1.0, "a conventional bus needs a second (PCI 3.0 §4.3.2)"
    assert hardware.get(CARD, BAR0, 4) == hardware.get(NESTED, BAR0, 4) == BAR_VALUE
    assert not hardware.get(DOWN, BRIDGE_CONTROL) & SBR


def test_swap_on_a_conventional_bus_leaves_other_devices_recovered() -> None:
    hardware = ScriptedHardware()
    lease = lease_on_pci_bridge(hardware)
    hardware.set(DOWN, BRIDGE_CONTROL, SBR)
    hardware.spaces[NESTED].hot_reset()
    hardware.set(CARD, reg.DEVICE_ID.offset, 0x4711)  # there are no serial numbers on such a bus
    verified = hardware.run_roll_forward(lease)
    assert (verified.result_for(CARD), verified.result_for(NESTED)) == (
        FunctionResult.REPLACED,
        FunctionResult.RECOVERED,
    )


def test_a_lease_on_an_integrated_endpoint_awaits_and_restores_it_alone() -> None:
    hardware = ScriptedHardware()
    functions = tuple(item for item in hardware.lease().functions if item.address == CARD)
    hardware.spaces[CARD].hot_reset()
    for scope in (Scope.NO_MASK, Scope.DRIVER_CALLBACKS):
        lease = lease_with(hardware, port=CARD, slots=(), functions=functions, scope=scope)
        assert hardware.run_roll_forward(lease).result_for(CARD) is FunctionResult.RECOVERED
    assert hardware.get(CARD, BAR0, 4) == BAR_VALUE
    assert {item.function for item in hardware.writes} == {CARD}


# --- Virtual functions ---


def make_virtual_function(hardware: ScriptedHardware) -> None:
    """Turn 03:00.1 into a virtual function of 03:00.0, whose IDs read as FFFFh."""
    hardware.topology = Topology(
        tuple(
            msgspec.structs.replace(item, physical_function=CARD) if item.address == NESTED else item
            for item in hardware.topology
        )
    )
    hardware.spaces[NESTED].set_as_hardware(0, 4, 0xFFFF_FFFF)


def test_virtual_functions_are_checked_after_their_physical_function_is_restored() -> None:
    hardware = ScriptedHardware()
    make_virtual_function(hardware)
    hardware.trigger_dpc(DOWN)
    verified = hardware.run_roll_forward()
    assert {item.result for item in verified.outcomes} == {FunctionResult.RECOVERED}
    card = max(index for index, item in enumerate(hardware.writes) if item.function == CARD)
    virtual = min(index for index, item in enumerate(hardware.writes) if item.function == NESTED)
    assert card < virtual


def test_virtual_functions_of_a_replaced_device_are_not_awaited() -> None:
    hardware = ScriptedHardware()
    make_virtual_function(hardware)
    hardware.set(NESTED, COMMAND, 0)  # unchanged, which does not prove that it was restored
    hardware.images[NESTED] = hardware.spaces[NESTED].to_bytes()
    hardware.trigger_dpc(DOWN)
    hardware.swap_card(CARD, serial=0x99)
    verified = hardware.run_roll_forward(bounds=LinkAndReadyTimeouts())
    assert (verified.result_for(CARD), verified.result_for(NESTED)) == (
        FunctionResult.REPLACED,
        FunctionResult.REPLACED,
    )
    assert hardware.now < 5.0
    assert not [item for item in hardware.writes if item.function == NESTED]


def test_replaced_virtual_function_is_detected_by_its_class() -> None:
    hardware = ScriptedHardware()
    make_virtual_function(hardware)
    hardware.trigger_dpc(DOWN)
    hardware.spaces[NESTED].add_register(reg.REVISION_AND_CLASS, 0x020000_07)
    verified = hardware.run_roll_forward()
    assert (verified.result_for(CARD), verified.result_for(NESTED)) == (
        FunctionResult.RECOVERED,
        FunctionResult.REPLACED,
    )
    assert UP in {item.function for item in verified.outcomes}


def test_capability_moved_by_a_reload_is_not_written_at_its_old_offset() -> None:
    hardware = ScriptedHardware()
    hardware.set(CARD, ERROR_MASK, 0x10, 4)
    hardware.set(CARD, DEVICE_CONTROL, 0x7)
    hardware.images[CARD] = hardware.spaces[CARD].to_bytes()
    hardware.trigger_dpc(DOWN)
    hardware.swap_card(CARD, serial=0x99)
    hardware.spaces[CARD].add_register(reg.Register("BAR 0", BAR0, 4, "", rw=0xFFFF_FFFF), 0)
    hardware.set(CARD, AER, 0x000B, 2)  # another capability is now at the offset of AER
    verified = hardware.run_roll_forward(lease_with(hardware, accepted_fields=(IdentityField.SERIAL,)))
    assert verified.result_for(CARD) is FunctionResult.RECOVERED
    assert hardware.get(CARD, BAR0, 4) == BAR_VALUE
    assert hardware.get(CARD, DEVICE_CONTROL) == 0x7
    assert hardware.get(CARD, ERROR_MASK, 4) == 0

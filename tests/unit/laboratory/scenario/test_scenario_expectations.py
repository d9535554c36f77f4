"""Checking events against a scenario's expectations, and against the invariants that hold for every run."""

from typing import Any, Final

import msgspec
import pytest

from holdfast.services.laboratory.scenario.evaluation import check_event_expectations, has_pending_expectations
from holdfast.services.laboratory.scenario.loader import parse_scenario
from holdfast.services.laboratory.scenario.model import is_subset_match
from holdfast.services.laboratory.simulation.invariants.history import (
    check_events_well_formed,
    check_firmware_registers_untouched,
    check_p1_mask_before_reset,
    check_p2_close_order,
    check_p6_no_overlapping_recoveries,
)
from holdfast.shared.pcie import Address, Capabilities, Function, Identity, Topology
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import events
from holdfast.shared.protocol.events import Event, MaskedSlot, RegisterAccess
from holdfast.shared.protocol.fabric import Verb
from tests.unit.console.event_factory import build_event
from tests.unit.laboratory.scenario.minimal_scenario import FILE, HEAD

PORT: Final = Address.parse("00:02.0")
OTHER: Final = Address.parse("00:03.0")
EXPRESS, AER, DPC = 0x70, 0x100, 0x150
TOPOLOGY: Final = Topology(
    tuple(
        Function(
            address=address,
            kind=reg.DeviceType.ROOT_PORT,
            identity=Identity(vendor=0x8086, device=1, class_code=0x060400, revision=0, subsystem=0, serial=None),
            capabilities=Capabilities(express=EXPRESS, aer=AER, dpc=DPC),
            slot_capabilities=reg.SlotCapabilities.HOTPLUG_CAPABLE,
        )
        for address in (PORT, OTHER)
    )
)


def failures(tables: str, *history: Event) -> list[str]:
    return check_event_expectations(parse_scenario(HEAD + tables, FILE), history)


REMOVED: Final = '[[expect]]\nwhat = "device.removed"\n'


@pytest.mark.parametrize(
    ("wanted", "told", "part"),
    [
        ({"a": 1}, {"a": 1, "b": 2}, True),
        ({"a": {"b": 1}}, {"a": {"b": 1, "c": 2}}, True),
        ({"a": [1]}, {"a": (2, 1)}, True),
        ({"a": [3]}, {"a": (2, 1)}, False),
        ({"a": {"contains": "ab"}}, {"a": "cabd"}, True),
        ({"a": {"contains": "x"}}, {"a": "cabd"}, False),
        ({"a": None}, {}, False),
        ({"a": 1}, {"a": True}, False),
    ],
)
def test_expected_data_matches_a_subset(wanted: dict[str, Any], told: dict[str, Any], part: bool) -> None:
    assert is_subset_match(wanted, told) is part


def test_event_may_be_missing_too_frequent_or_too_early() -> None:
    assert not failures(REMOVED, build_event(events.DeviceRemoved))
    assert "got 0" in failures(REMOVED)[0]
    assert "exactly 1, got 2" in failures(REMOVED + "exactly = 1\n", *[build_event(events.DeviceRemoved)] * 2)[0]
    ordered = f'{REMOVED}after = "closed"\n[[expect]]\nname = "closed"\nwhat = "lease.closed"\n'
    assert not failures(ordered, build_event(events.LeaseClosed, 1), build_event(events.DeviceRemoved, 2))
    assert (
        "published before it"
        in failures(ordered, build_event(events.DeviceRemoved, 1), build_event(events.LeaseClosed, 2))[0]
    )


def test_event_may_be_forbidden_always_or_before_or_after_another() -> None:
    never = '[[expect]]\nname = "closed"\nwhat = "lease.closed"\n[[never]]\nwhat = "device.removed"\n'
    early, late = (build_event(events.DeviceRemoved, at) for at in (1, 3))
    closed = build_event(events.LeaseClosed, 2)
    assert failures(never, early, closed)
    assert failures(f'{never}before = "closed"\n', early, closed)
    assert not failures(f'{never}before = "closed"\n', closed, late)
    assert failures(f'{never}after = "closed"\n', closed, late)
    assert not failures(f'{never}after = "closed"\n', early, closed)


def test_unmet_expectation_is_pending() -> None:
    scenario = parse_scenario(HEAD + REMOVED + "exactly = 2\n", FILE)
    assert has_pending_expectations(scenario, [build_event(events.DeviceRemoved)])
    assert not has_pending_expectations(scenario, [build_event(events.DeviceRemoved)] * 2)


# --- Invariants ---


def opened(lease: str, port: Address = PORT, cause: str | None = None) -> Event:
    return build_event(events.LeaseOpened, port=port, lease=lease, priority="recovery", cause=cause)


def masked(lease: str, enables: int = 0x1008) -> Event:
    slot = MaskedSlot(port=PORT, saved_enables=enables, surprise_down_was_masked=None, responded=True)
    return build_event(events.LeaseMasked, lease=lease, slots=(slot,))


def wrote(lease: str, offset: int, value: int, port: Address = PORT) -> Event:
    write = RegisterAccess(verb=Verb.WRITE, function=port, offset=offset, value=value, width=2)
    return build_event(events.LeaseExecuted, port=port, lease=lease, operations=(write,))


def unmasked(lease: str, enables: int, at_s: float = 0.0, latched: int = 0) -> Event:
    return build_event(
        events.LeaseUnmasked, at_s, lease=lease, port=PORT, verdict="restore", latched=latched, enables=enables
    )


RESET: Final = (reg.BRIDGE_CONTROL.offset, int(reg.BridgeControl.SECONDARY_BUS_RESET))
RELEASE: Final = (DPC + reg.DPC_STATUS.offset, int(reg.DpcStatus.TRIGGER))


@pytest.mark.parametrize("bit", [RESET, RELEASE])
def test_p1_is_violated_by_a_reset_without_lease_mask_or_scope(bit: tuple[int, int]) -> None:
    assert not check_p1_mask_before_reset([opened("a"), masked("a"), wrote("a", *bit)], TOPOLOGY)
    assert "not masked" in check_p1_mask_before_reset([opened("a"), wrote("a", *bit)], TOPOLOGY)[0].text
    assert "without a live lease" in check_p1_mask_before_reset([wrote("a", *bit)], TOPOLOGY)[0].text
    assert (
        "outside" in check_p1_mask_before_reset([opened("a"), masked("a"), wrote("a", *bit, OTHER)], TOPOLOGY)[0].text
    )


def test_p2_is_violated_by_wrong_enables_pending_events_or_early_unmask() -> None:
    closed = build_event(events.LeaseClosed, 9, lease="a")
    assert not check_p2_close_order([masked("a"), unmasked("a", 0x1008, 1), closed], TOPOLOGY)
    assert "instead of 0x1008" in check_p2_close_order([masked("a"), unmasked("a", 0, 1), closed], TOPOLOGY)[0].text
    assert "had masked" in check_p2_close_order([masked("a"), closed], TOPOLOGY)[0].text
    assert "with hotplug events pending" in check_p2_close_order([unmasked("a", 0x1008, latched=8)], TOPOLOGY)[0].text
    resume = build_event(events.RecoveryStep, 2, lease="a", step="resume")
    assert "before its drivers resumed" in check_p2_close_order([unmasked("a", 0, 1), resume], TOPOLOGY)[0].text
    entered = build_event(events.QuarantineEntered, 1, lease="a", port=PORT, held_by="dpc")
    assert not check_p2_close_order([masked("a"), entered, closed], TOPOLOGY)


def test_p6_is_violated_by_overlapping_recoveries() -> None:
    assert "P6" in check_p6_no_overlapping_recoveries([opened("a"), opened("b")], TOPOLOGY)[0].text
    assert not check_p6_no_overlapping_recoveries([opened("a"), opened("b", OTHER)], TOPOLOGY)
    assert not check_p6_no_overlapping_recoveries(
        [opened("a"), opened("b"), build_event(events.LeasePreempted, lease="a", successor="b")], TOPOLOGY
    )
    assert not check_p6_no_overlapping_recoveries(
        [opened("a"), build_event(events.LeaseClosed, lease="a"), opened("b")], TOPOLOGY
    )


def test_firmware_owned_registers_are_written_only_during_edr() -> None:
    firmware_first = Topology(TOPOLOGY.functions, firmware_first=True)
    status = AER + reg.UNCORRECTABLE_STATUS.offset
    assert (
        "firmware-owned"
        in check_firmware_registers_untouched([opened("a", cause="aer_fatal"), wrote("a", status, 1)], firmware_first)[
            0
        ].text
    )
    assert not check_firmware_registers_untouched([opened("a", cause="edr"), wrote("a", status, 1)], firmware_first)
    assert not check_firmware_registers_untouched([opened("a", cause="dpc"), wrote("a", *RESET)], firmware_first)
    assert not check_firmware_registers_untouched([wrote("a", status, 1)], TOPOLOGY)
    acknowledged = build_event(events.LeaseAcknowledged, verb=Verb.WRITE, function=PORT, offset=status, value=1)
    assert check_firmware_registers_untouched([acknowledged], firmware_first)


def test_undecodable_event_is_a_failure() -> None:
    valid = opened("a")
    assert not check_events_well_formed([valid])
    assert "P10" in check_events_well_formed([msgspec.structs.replace(valid, data={})])[0].text

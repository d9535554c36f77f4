"""What an observation shows of a port, of the bridges above it, and of the functions below it."""

from collections.abc import Mapping

import msgspec
import pytest

from holdfast.services.hotplug.decisions.managed import RegistryView
from holdfast.services.hotplug.decisions.observation import PortObservation
from holdfast.services.hotplug.decisions.observing import ReadPortGroups, observe_port
from holdfast.services.hotplug.decisions.slot_tables import IdentityMatch
from holdfast.shared.pcie import NO_ANSWER, Address, IdentityField, PortView, RegisterValue, Topology
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.config_access import read_op
from holdfast.shared.protocol.fabric import LeaseList, Operation
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.recovery import IdentityCheckResult
from tests.effect_runner import run_logic
from tests.port_bench import DOWN_0, GPU_0, SWITCH_ROOT, TOPOLOGY, UPSTREAM, make_lease
from tests.unit.hotplug.hotplug_bench import ROOT

RegisterKey = tuple[Address, r.Register]
FATAL: Mapping[r.Register, int] = {
    r.UNCORRECTABLE_STATUS: r.Uncorrectable.MALFORMED_TLP,
    r.UNCORRECTABLE_SEVERITY: 0xFFFF_FFFF,
}


def observe_slot(
    registers: Mapping[RegisterKey, RegisterValue], lease_list: LeaseList | None = None, topology: Topology = TOPOLOGY
) -> PortObservation:
    """Observe the first slot below the switch. Every register that is not in `registers` reads as zero."""
    values = {read_op(topology.get(address), register): value for (address, register), value in registers.items()}

    def answer(effect: ReadPortGroups) -> object:
        def value(operation: Operation) -> RegisterValue:
            return values.get(operation, 0)

        return tuple(tuple(map(value, group)) for group in effect.reads), lease_list or LeaseList(leases=())

    return run_logic(observe_port(topology.get(DOWN_0), topology, RegistryView(), {}, None), answer)


# --- Evidence of a recovery ---


@pytest.mark.parametrize("at", [DOWN_0, SWITCH_ROOT])
@pytest.mark.parametrize(
    ("register", "bit"),
    [
        (r.DPC_STATUS, r.DpcStatus.TRIGGER),
        (r.LINK_CONTROL, r.LinkControl.LINK_DISABLE),
        (r.BRIDGE_CONTROL, r.BridgeControl.SECONDARY_BUS_RESET),
    ],
)
def test_p3_held_down_link_is_detected_here_and_upstream(at: Address, register: r.Register, bit: int) -> None:
    observation = observe_slot({(at, register): int(bit)})
    assert str(at) in observation.held_down_reasons[0]
    assert not observation.are_registers_conclusive


@pytest.mark.parametrize("at", [DOWN_0, UPSTREAM, SWITCH_ROOT])
def test_p3_pending_fatal_error_is_detected_here_and_upstream(at: Address) -> None:
    registers: dict[RegisterKey, RegisterValue] = {(at, register): int(value) for register, value in FATAL.items()}
    assert str(at) in observe_slot(registers).pending_fatal_errors[0]
    assert not observe_slot(
        {**registers, (at, r.UNCORRECTABLE_MASK): int(r.Uncorrectable.MALFORMED_TLP)}
    ).pending_fatal_errors
    assert not observe_slot({**registers, (at, r.UNCORRECTABLE_SEVERITY): 0}).pending_fatal_errors
    firmware_first = msgspec.structs.replace(TOPOLOGY, firmware_first=True)
    assert not observe_slot(registers, topology=firmware_first).pending_fatal_errors, (
        "the firmware's: no recovery will clear it"
    )


def test_p3_err_fatal_at_root_port_counts_as_pending() -> None:
    assert observe_slot(
        {(SWITCH_ROOT, r.ROOT_ERROR_STATUS): int(r.RootErrorStatus.FATAL_RECEIVED)}
    ).pending_fatal_errors


def test_surprise_down_alone_defers_nothing() -> None:
    surprise = int(r.Uncorrectable.SURPRISE_DOWN)
    assert not observe_slot(
        {(DOWN_0, r.UNCORRECTABLE_STATUS): surprise, (DOWN_0, r.UNCORRECTABLE_SEVERITY): surprise}
    ).pending_fatal_errors


@pytest.mark.parametrize(
    ("at", "register"), [(DOWN_0, r.SLOT_STATUS), (UPSTREAM, r.BRIDGE_CONTROL), (SWITCH_ROOT, r.BRIDGE_CONTROL)]
)
def test_p9_unresponsive_port_or_bridge_yields_no_evidence(at: Address, register: r.Register) -> None:
    assert not observe_slot({}).is_unresponsive
    observation = observe_slot({(at, register): NO_ANSWER, (DOWN_0, r.DPC_STATUS): NO_ANSWER})
    assert observation.is_unresponsive
    assert not observation.held_down_reasons


# --- Functions ---


def test_new_function_counts_as_running_only_if_enabled_and_not_leased() -> None:
    running = int(r.Command.MEMORY_SPACE | r.Command.BUS_MASTER)
    assert not observe_slot({(GPU_0, r.COMMAND): int(r.Command.MEMORY_SPACE)}).unregistered_enabled_functions
    assert [
        function.address for function in observe_slot({(GPU_0, r.COMMAND): running}).unregistered_enabled_functions
    ] == [GPU_0]
    assert not observe_slot(
        {(GPU_0, r.COMMAND): running}, LeaseList(leases=(make_lease(SWITCH_ROOT),))
    ).unregistered_enabled_functions


def test_p4_unconfigured_device_counts_as_different_only_after_a_change() -> None:
    """Its driver may disable memory decoding, and then neither link nor presence has changed."""
    observation = msgspec.structs.replace(
        observe_slot({}),
        identity_checks={GPU_0: IdentityCheckResult(function=GPU_0, responds=True, is_unconfigured=True)},
    )
    assert observation.compare_with_registry(reseated=False, changed=True) is IdentityMatch.DIFFERENT
    assert observation.compare_with_registry(reseated=False, changed=False) is IdentityMatch.SAME


CONFIGURED, UNCONFIGURED, UNRESPONSIVE, DIFFERENT_SERIAL = (
    IdentityCheckResult(function=GPU_0, responds=True),
    IdentityCheckResult(function=GPU_0, responds=True, is_unconfigured=True),
    IdentityCheckResult(function=GPU_0, responds=False),
    IdentityCheckResult(function=GPU_0, responds=True, changed_fields=frozenset({IdentityField.SERIAL})),
)


@pytest.mark.parametrize(
    ("findings", "expected"),
    [
        ((CONFIGURED, UNRESPONSIVE), IdentityMatch.SAME),
        ((CONFIGURED, UNCONFIGURED), IdentityMatch.SAME),  # it responded too late to be restored
        ((UNCONFIGURED, UNRESPONSIVE), IdentityMatch.DIFFERENT),
        ((UNRESPONSIVE, UNRESPONSIVE), IdentityMatch.NO_RESPONSE),
        ((CONFIGURED, DIFFERENT_SERIAL), IdentityMatch.DIFFERENT),
        ((), IdentityMatch.SAME),
    ],
)
def test_p3_one_configured_function_proves_the_card_was_not_removed(
    findings: tuple[IdentityCheckResult, ...], expected: IdentityMatch
) -> None:
    observation = msgspec.structs.replace(observe_slot({}), identity_checks=dict(enumerate(findings)))
    assert observation.compare_with_registry(reseated=False, changed=True) is expected


@pytest.mark.parametrize(
    ("is_listed", "causes", "expected"),
    [
        (False, {Cause.USER_RESET}, IdentityMatch.DIFFERENT),
        (False, set(), IdentityMatch.NO_RESPONSE),  # an operator may have removed it on purpose
        (True, {Cause.USER_RESET}, IdentityMatch.NO_RESPONSE),
    ],
)
def test_card_that_was_removed_through_sysfs_is_enumerated_after_a_user_reset(is_listed, causes, expected) -> None:
    functions = tuple(function for function in TOPOLOGY.functions if is_listed or function.address != GPU_0)
    observation = msgspec.structs.replace(
        observe_slot({}),
        topology=msgspec.structs.replace(TOPOLOGY, functions=functions, owned_ports=(DOWN_0,)),
        identity_checks={GPU_0: UNRESPONSIVE},
        causes_since_comparison=frozenset(causes),
    )
    assert observation.compare_with_registry(reseated=False, changed=False) is expected


# --- Out-of-band presence ---

PRESENT, CHANGED = int(r.SlotStatus.PRESENCE), int(r.SlotStatus.PRESENCE_CHANGED)


def reseated(*statuses: int, out_of_band: bool = True) -> bool:
    """Feed these values of Slot Status in order, and return whether the last one shows a reseat."""
    has_shown_card = None
    for status in statuses:
        control = int(r.SlotControl.IN_BAND_PRESENCE_DISABLE) if out_of_band else 0
        view = PortView(ROOT, {r.SLOT_STATUS: status, r.SLOT_CONTROL: control})
        has_shown_card = view.pins.find_shown_card(has_shown_card)
    return view.pins.was_reseated(has_shown_card)


def test_p4_presence_change_alone_counts_only_if_out_of_band() -> None:
    assert reseated(PRESENT | CHANGED)
    assert not reseated(PRESENT | CHANGED, out_of_band=False)
    assert not reseated(PRESENT)


@pytest.mark.parametrize(
    ("statuses", "expected"),
    [
        ((0, PRESENT | CHANGED), False),  # the pins are slower than the link
        ((0, PRESENT | CHANGED, PRESENT | CHANGED), False),  # not cleared yet
        ((0, CHANGED), False),  # they have never shown the card
        ((0, PRESENT | CHANGED, PRESENT, PRESENT | CHANGED), True),
        ((PRESENT, PRESENT | CHANGED), True),
    ],
)
def test_p4_late_presence_pins_do_not_indicate_a_reseat(statuses: tuple[int, ...], expected: bool) -> None:
    assert reseated(*statuses) is expected

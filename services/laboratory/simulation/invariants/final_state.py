"""The state of a simulated host, and its required state once all faults have ended: progress, P2, P3 and P4."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

import msgspec

from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.services.machine.functions.function import SimulatedFunction
from holdfast.services.machine.machine import Machine
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.events import DeviceRebound, Event, RecoveryClosed
from holdfast.shared.protocol.fabric import LeaseList, Verdict
from holdfast.shared.protocol.records import Device, RecoveryRecord, RecoveryState
from holdfast.shared.protocol.requests import ChannelState

# Configuration that a lease must preserve: each register, with the bits that only software changes.
_PRESERVED_REGISTERS: Final = (
    (reg.COMMAND, 0xFFFF),
    *((bar, 0xFFFF_FFFF) for bar in reg.BAR[:2]),
    (reg.DEVICE_CONTROL, 0xFFFF),
    (reg.UNCORRECTABLE_MASK, 0xFFFF_FFFF),
    (reg.SLOT_CONTROL, 0x103F),  # every enable
)
# Bits that are set only during a recovery or reset.
_TRANSIENT_BITS: Final = (
    (reg.DPC_STATUS, int(reg.DpcStatus.TRIGGER), "has DPC triggered"),
    (reg.LINK_CONTROL, int(reg.LinkControl.LINK_DISABLE), "has its link disabled"),
)
_ALIGNED_SLOT_EVENT_BITS: Final = 0x001F  # events whose enables have the same position in Slot Control


class FunctionState(msgspec.Struct, frozen=True):
    """The hardware state of one function that responds."""

    serial: int | None
    config_registers: tuple[tuple[str, int], ...]  # by register
    transient_conditions: tuple[Violation, ...]


def read_slot_enables(machine: Machine) -> dict[Address, int]:
    """Return the enables that a lease would mask, for each hotplug slot that responds."""
    present = frozenset(machine.enumerate_addresses())
    slots = (port for port in machine.board.iter_functions() if port.spec.slot is not None and port.spec.slot.hotplug)
    return {
        slot.address: slot.get_register(reg.SLOT_CONTROL) & int(reg.MASKED_SLOT_ENABLES)
        for slot in slots
        if slot.address in present
    }


def read_function_state(function: SimulatedFunction) -> FunctionState:
    """Read a function's state directly from the simulator, bypassing the services."""
    setup = tuple(
        (register.name, function.get_register(register) & bits)
        for register, bits in _PRESERVED_REGISTERS
        if not (function.spec.is_bridge and register in reg.BAR)
    )
    return FunctionState(
        serial=function.spec.serial_number,
        config_registers=setup,
        transient_conditions=tuple(_list_transient_conditions(function)),
    )


def _list_transient_conditions(function: SimulatedFunction) -> Iterator[Violation]:
    get = function.get_register
    spec = function.spec
    address = function.address
    yield from (
        Violation(Harm.LOST_CARD, f"{address} {text}") for register, bit, text in _TRANSIENT_BITS if get(register) & bit
    )
    if spec.is_bridge and get(reg.BRIDGE_CONTROL) & reg.BridgeControl.SECONDARY_BUS_RESET:
        yield Violation(Harm.LOST_CARD, f"{address} holds its bus in reset")
    if get(reg.UNCORRECTABLE_STATUS) & ~get(reg.UNCORRECTABLE_MASK):
        yield Violation(Harm.LOST_CARD, f"{address} has uncorrectable errors")
    if spec.slot is None:
        return
    if _has_enabled_event_latched(get(reg.SLOT_CONTROL), get(reg.SLOT_STATUS)):
        yield Violation(
            Harm.STUCK_MASK, f"{address} has an enabled hotplug event pending, which blocks further interrupts"
        )
    if (get(reg.SLOT_CONTROL) & reg.POWER_INDICATOR) >> reg.POWER_INDICATOR_SHIFT == reg.Indicator.BLINK:
        yield Violation(Harm.NONE, f"{address} has a blinking power indicator")


def _has_enabled_event_latched(control: int, status: int) -> bool:
    """Return whether an enabled slot event is latched, which blocks further edge-triggered interrupts."""
    link = control & reg.SlotControl.LINK_STATE_CHANGED_ENABLE and status & reg.SlotStatus.LINK_STATE_CHANGED
    return bool(
        control & reg.SlotControl.HOTPLUG_INTERRUPT_ENABLE and (link or control & status & _ALIGNED_SLOT_EVENT_BITS)
    )


class HostState(msgspec.Struct, frozen=True, kw_only=True):
    """A host at one moment, according to its hardware and its records."""

    slot_enables: Mapping[Address, int]  # the bits that a lease masks, by hotplug slot
    responding_functions: Mapping[Address, FunctionState]
    registry: Mapping[Address, Device]
    journals: tuple[RecoveryRecord, ...]
    leases: LeaseList | None  # None: the fabric does not respond


def list_open_work(now: HostState) -> Iterator[Violation]:
    """Yield each lease, journal and callback that the services have not finished."""
    if now.leases is None:
        yield Violation(Harm.UNKNOWN, "the fabric service does not respond")
        return
    yield from (
        Violation(Harm.STUCK_MASK, f"lease {lease.id} of {lease.holder} on {lease.port}") for lease in now.leases.leases
    )
    open_journals = (journal for journal in now.journals if journal.state is RecoveryState.OPEN)
    yield from (
        Violation(Harm.LOST_CARD, f"P3: the driver callbacks of {record.lease} on {record.port} have not finished")
        for record in open_journals
    )
    yield from (
        Violation(Harm.LOST_CARD, f"P3: a callback for the driver of {function_address} is still pending")
        for function_address in sorted(now.leases.pending_callbacks.functions)
    )


def list_pending_work(before: HostState, now: HostState) -> Iterator[Violation]:
    """Yield each operation that has not finished, on a host without a kernel."""
    yield from list_open_work(now)
    if now.leases is None:
        return
    quarantined = {quarantine.port for quarantine in now.leases.quarantines}
    for slot, enables in now.slot_enables.items():
        if slot in before.slot_enables and enables != before.slot_enables[slot] and slot not in quarantined:
            yield Violation(
                Harm.STUCK_MASK,
                f"P2: slot {slot} has enable bits {enables:#06x} instead of {before.slot_enables[slot]:#06x}",
            )
    yield from _list_registry_mismatches(now, quarantined)


def _is_quarantined(function: Address, now: HostState, ports: Collection[Address]) -> bool:
    """Return whether a function is one of these ports, or registered below one."""
    while function not in ports and function in now.registry and now.registry[function].port != function:
        function = now.registry[function].port
    return function in ports


def _list_registry_mismatches(now: HostState, quarantined: Collection[Address]) -> Iterator[Violation]:
    """Yield the differences between the registry and the hardware."""
    present = {address for address, device in now.registry.items() if device.present}
    responding = {address for address in now.responding_functions if address.bus}  # root ports are no devices
    yield from (
        Violation(Harm.LOST_CARD, f"P4: {function} responds but is not registered")
        for function in sorted(responding - present)
    )
    for function in sorted(present - responding):
        if not _is_quarantined(function, now, quarantined):
            yield Violation(Harm.FALSE_RESULT, f"P4: {function} is registered but does not respond")
    for function, state in now.responding_functions.items():
        if not _is_quarantined(function, now, quarantined):
            yield from state.transient_conditions
    for address in sorted(present & responding):
        if now.registry[address].identity.serial != now.responding_functions[address].serial:
            yield Violation(Harm.WRONG_DEVICE, f"P4: the card at {address} is not the registered one")
    for address in sorted(present):
        if now.registry[address].channel is not ChannelState.NORMAL:
            yield Violation(
                Harm.LOST_CARD, f"P3: the I/O channel of {address} is still {now.registry[address].channel}"
            )


def check_final_state(
    before: HostState,
    now: HostState,
    history: Iterable[Event],
    *,
    undisturbed: frozenset[Address],
    registry_lost: bool = False,
) -> Iterator[Violation]:
    """Check that each undisturbed function has kept its configuration and its registration (P3).

    Rebinding a driver increases the generation. An event reports each rebind, unless hotplug died before publishing it;
    then the recovery's verdict shows it. `registry_lost`: the registry was lost and rebuilt, so generations cannot be
    compared.
    """
    history = tuple(history)
    quarantined = frozenset() if now.leases is None else {quarantine.port for quarantine in now.leases.quarantines}
    for function in sorted(
        (undisturbed & before.responding_functions.keys() & now.responding_functions.keys()) - quarantined
    ):
        initial = before.responding_functions[function].config_registers
        final = now.responding_functions[function].config_registers
        for (register, initial_value), (_, final_value) in zip(initial, final, strict=True):
            if initial_value != final_value:
                yield Violation(
                    Harm.LOST_CARD, f"P3: {register} of {function} is {final_value:#x}, and was {initial_value:#x}"
                )
    rebind_events: Counter[Address] = Counter()
    rebind_verdicts: Counter[Address] = Counter()
    for event in history:
        if (rebound := event.read(DeviceRebound)) is not None:
            rebind_events[rebound.function] += 1
        if (closed := event.read(RecoveryClosed)) is not None:
            rebind_verdicts.update(
                Address.parse(address) for address, verdict in closed.verdicts.items() if verdict is Verdict.REBOUND
            )
    max_rebinds = rebind_events | rebind_verdicts
    for function in sorted(undisturbed & before.registry.keys()):
        old_entry = before.registry[function]
        device = now.registry.get(function)
        if device is None or not device.present:
            yield Violation(Harm.LOST_CARD, f"P3: {function} was not touched, but is no longer registered")
        elif (
            not registry_lost
            and not rebind_events[function] <= device.generation - old_entry.generation <= max_rebinds[function]
        ):
            yield (
                Violation(
                    Harm.LOST_CARD,
                    f"P3: {function} was not touched, but was registered again: generation {old_entry.generation} -> "
                    f"{device.generation}",
                )
            )

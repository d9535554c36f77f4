"""Check P3, P4, P8 and P10 against the simulated kernel, and that every slot has a hotplug driver."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from holdfast.services.laboratory.simulation.kernel.devices import KernelPciDevice
from holdfast.services.laboratory.simulation.kernel.kernel import SimulatedKernel
from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.services.machine.functions.function import SimulatedFunction
from holdfast.shared.handover.card import read_card
from holdfast.shared.handover.reading import CardKind
from holdfast.shared.handover.slot_choice import Choice, leave_slots_above
from holdfast.shared.handover.verdict import LINK_RECOVERY_S
from holdfast.shared.pcie import Address, Topology, timing
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.events import Event, RecoveryClosed
from holdfast.shared.protocol.fabric import Mode, Use, Verdict
from holdfast.shared.protocol.records import Device
from holdfast.shared.protocol.requests import Cause

_REMOVAL_DEADLINE_S: Final = 2.0
_CARD_REMOVAL_S: Final = 15.0  # from a card's first function to its last; each waits for its driver's callback
_LATE_SERVICES_S: Final = 3.0  # until the watchdog knows of that, and acts on a card without a disk too
# The heartbeat timeout, and a margin.
_UNATTENDED_SLOT_DEADLINE_S: Final = timing.LEASE_HEARTBEAT_TIMEOUT_S + timing.LEASE_EXPIRY_GRACE_S + 5.0


class SlotMonitor:
    """Samples the slots that pciehp does not drive, and records the deadlines that were missed."""

    def __init__(self, kernel: SimulatedKernel, *, faults: bool) -> None:
        self._has_faults = faults
        self.violations: dict[tuple[str, Address], Violation] = {}
        self._kernel = kernel
        self._pulled_since: dict[Address, float] = {}
        self._deadlines: dict[Address, float] = {}
        self._reset_count = 0
        self._unattended_since: dict[Address, float] = {}

    def restart_timeouts(self) -> None:
        """Restart the heartbeat timeouts: the watchdog and a fabric that resumes each count from zero."""
        self._unattended_since.clear()

    def check_slot_deadlines(self, now: float, leased: frozenset[Address], *, services_run: bool) -> None:
        """Take one sample. A slot below one of the `leased` ports waits for its lease to close.

        `services_run`: hotplug and the fabric are both running.
        """
        kernel = self._kernel
        taken = [
            slot.port
            for slot in kernel.slots.values()
            if not slot.is_bound and kernel.devices.function_responds(slot.port.address)
            if leased.isdisjoint(above.address for above in kernel.devices.path_to_root(slot.port))
        ]
        pulled = [port.address for port in taken if self._is_card_provably_removed(port)]
        # pciehp would take the link change of a running recovery for a removal, so a slot may wait for its end.
        unattended = [port.address for port in taken if not services_run and kernel.is_idle]
        if kernel.recovery.reset_count != self._reset_count:  # in-band presence proves nothing across a reset
            self._reset_count = kernel.recovery.reset_count
            self._pulled_since = {}
        self._pulled_since = {slot: self._pulled_since.get(slot, now) for slot in pulled}
        self._unattended_since = {slot: self._unattended_since.get(slot, now) for slot in unattended}
        for slot, since in self._pulled_since.items():
            self._deadlines[slot] = deadline_s = max(self._find_deadline_s(slot), self._deadlines.get(slot, 0.0))
            if now - since > deadline_s:
                self.violations["P8", slot] = Violation(
                    Harm.NONE, f"P8: the card in {slot} was not removed within {deadline_s:g} s of being pulled"
                )
        self._deadlines = {slot: self._deadlines[slot] for slot in pulled}
        for slot, since in self._unattended_since.items():
            if now - since > _UNATTENDED_SLOT_DEADLINE_S:
                self.violations["P2", slot] = Violation(
                    Harm.STUCK_MASK, f"P2: {slot} had neither pciehp nor hotplug for {_UNATTENDED_SLOT_DEADLINE_S:g} s"
                )

    def _find_deadline_s(self, port: Address) -> float:
        """Without pins, an empty slot looks like a slow link during a recovery, or if a driver may reset the bus."""
        files = self._kernel.hand_overs.open_slot(str(port))
        reading = read_card(files, {})
        assert reading is not None
        may_be_training = reading.kind is CardKind.ACCELERATOR or not self._kernel.recovery.is_idle
        deadline_s = (
            LINK_RECOVERY_S + 1 if may_be_training and not self._do_pins_prove_pull(port) else _REMOVAL_DEADLINE_S
        )
        if self._has_faults and not files.has_disk:
            return deadline_s + _LATE_SERVICES_S
        return deadline_s

    def _do_pins_prove_pull(self, port: Address) -> bool:
        """Return whether a slot's pins are declared and have latched a change, which a reset from above clears."""
        registers = self._kernel.hand_overs.open_slot(str(port)).read_registers()
        if registers is None or not registers.declares_pins:
            return False
        return bool(registers.status & reg.SlotStatus.PRESENCE_CHANGED)

    def _is_card_provably_removed(self, port: KernelPciDevice) -> bool:
        """Return whether the registers prove that a slot is empty, and the removal of its devices has not begun."""
        devices = self._kernel.devices
        hardware = devices.machine.board.find_function(port.address)
        if hardware is None or hardware.children:
            return False
        if devices.is_contained(port.address) and not self._do_pins_prove_pull(port.address):
            return False  # presence may be in-band, which is meaningless while the link is held down
        below = devices.devices_below(port.address)
        return bool(below) and not any(device.removing for device in below)


def find_slots_with_pciehp(kernel: SimulatedKernel, port: Address) -> list[Address]:
    """Return the responding slots at and below a port to which pciehp is bound."""
    subtree = (port, *(device.address for device in kernel.devices.devices_below(port)))
    slots = (address for address in subtree if address in kernel.slots and kernel.slots[address].is_bound)
    return [address for address in slots if kernel.devices.function_responds(address)]


def check_drivers_unbound(kernel: SimulatedKernel, port: Address) -> Iterator[Violation]:
    """Yield each driver that is bound below a port when a tool starts that was to run without any."""
    for device in kernel.devices.devices_below(port):
        if device.driver is not None:
            yield Violation(
                Harm.LOST_CARD, f"P1: a tool has started while {device.driver} was still bound to {device.address}"
            )


def check_no_use_overlooked(
    kernel: SimulatedKernel, uses: Iterable[Use], unbound_before: Collection[Address]
) -> Iterator[Violation]:
    """Yield each use that should have refused a hold: its driver is bound as the tool starts, or was until the hold."""
    for use in uses:
        unbound = None if use.function in unbound_before else kernel.unbound_drivers.get(use.function)
        if kernel.has_driver(use.function) or (unbound is not None and unbound.driver is not None):
            yield Violation(Harm.LOST_DATA, f"P1: a tool has started although {use.function} was in use")


def check_no_needless_removal(kernel: SimulatedKernel) -> Iterator[Violation]:
    """Yield each removal of a device that was not disturbed, and whose recoveries did not fail.

    pciehp may remove a device because of a recovery, as in Linux alone. A hold replaces a drive whose driver has given
    up.
    """
    for removal in kernel.devices.needless_removals:
        at, device, by_holdfast, path = removal
        description = f"{device.address} was removed at {at:.2f} s"
        if device.was_disturbed or device.recovery_failed or (device.was_recovered and not by_holdfast):
            continue
        if device.was_unbound_dead and by_holdfast:
            continue
        if not device.hot_added:
            yield Violation(
                Harm.LOST_CARD, f"P3: {description}, although it was not touched and no recovery of it had failed"
            )
            continue
        left_with_another = any(
            abs(other_at - at) < _CARD_REMOVAL_S and (other in path or other.address.shares_device(device.address))
            for other_at, other in kernel.devices.justified_removals
            if other.address != device.address
        )
        requests = (asked_at for above in path for asked_at in kernel.switched_off.get(above.address, ()))
        is_switched_off = any(0 <= at - asked_at < _CARD_REMOVAL_S for asked_at in requests)
        if by_holdfast and not (left_with_another or is_switched_off):
            yield Violation(Harm.LOST_CARD, f"P4: {description}, although nothing had changed since it was added")


def check_drivers_work(kernel: SimulatedKernel) -> Iterator[Violation]:
    """Yield each device that a hold or a reset has left without its driver, or with one that does not know of it."""
    for address, device in sorted(kernel.devices.by_address.items()):
        if device.was_disturbed or device.was_recovered or device.is_dead or device.function.spec.driver is None:
            continue
        if device.driver is None:
            yield Violation(Harm.LOST_CARD, f"P3: {address} has been left without its driver")
        elif device.has_missed_reset:
            yield Violation(Harm.LOST_CARD, f"P3: {address} was reset, but its driver has not set it up again")


def check_recoveries_recorded(
    kernel: SimulatedKernel, history: Iterable[Event], died: Collection[Address] = ()
) -> Iterator[Violation]:
    """Yield the differences between the kernel's recoveries and their records: one each, with its cause and result.

    `died`: the functions whose driver has given up. They fail even if the kernel's recovery succeeds.
    """
    records = [
        (event, closed)
        for event in history
        if event.service == "kernel" and event.cause != Cause.USER_RESET and (closed := event.read(RecoveryClosed))
    ]
    ran = Counter((recovery.port, str(recovery.cause)) for recovery in kernel.recovery.finished)
    recorded = Counter((event.port, str(event.cause)) for event, _ in records)
    for port, cause in sorted((ran - recorded) | (recorded - ran)):
        yield Violation(
            Harm.FALSE_RESULT,
            f"P10: {port} had {ran[port, cause]} recoveries with cause {cause}, and {recorded[port, cause]} records",
        )
    succeeded = Counter(recovery.port for recovery in kernel.recovery.finished if recovery.succeeded)
    kept = Counter(event.port for event, closed in records if Verdict.KEPT in closed.verdicts.values())
    yield from (
        Violation(Harm.FALSE_RESULT, f"P10: a failed recovery of {port} is recorded as successful")
        for port in sorted(kept - succeeded)
    )
    failures = Counter(recovery.port for recovery in kernel.recovery.finished if not recovery.succeeded)
    failed = Counter(
        event.port
        for event, closed in records
        if any(
            verdict is Verdict.FAILED and Address.parse(name) not in died for name, verdict in closed.verdicts.items()
        )
    )
    yield from (
        Violation(Harm.FALSE_RESULT, f"P10: a successful recovery of {port} is recorded as failed")
        for port in sorted(failed - failures)
    )


def check_registry_matches_kernel(kernel: SimulatedKernel, registry: Mapping[Address, Device]) -> Iterator[Violation]:
    """Yield the differences between the device records and the kernel's devices."""
    present = {address for address, device in registry.items() if device.present}
    enumerated = {address for address in kernel.devices.by_address if address.bus}  # root ports are no devices
    responding = set(filter(kernel.devices.function_responds, enumerated))
    yield from (
        Violation(Harm.FALSE_RESULT, f"P4: the kernel has {function}, but it is not registered")
        for function in sorted(responding - present)
    )
    yield from (
        Violation(Harm.FALSE_RESULT, f"P4: {function} is registered, but the kernel lacks it")
        for function in sorted(present - enumerated)
    )
    for function in sorted(present & responding):
        device = kernel.devices.by_address[function]
        if not device.function.spec.is_bridge and registry[function].driver != device.driver:
            yield Violation(
                Harm.FALSE_RESULT,
                f"P10: {function} has the driver {device.driver}, but its record has {registry[function].driver}",
            )


def check_slot_owners(kernel: SimulatedKernel, topology: Topology, mode: Mode) -> Iterator[Violation]:
    """Yield the slots in the wrong hands: only an occupied one that mode protect chooses may lack pciehp."""
    slots = (slot.address for slot in topology if slot.hotplug_capable and mode is Mode.PROTECT)
    choices = leave_slots_above({slot: kernel.choose_slot(slot, topology) for slot in slots}, topology)
    for address, slot in kernel.slots.items():
        if not kernel.devices.function_responds(address):
            continue
        is_chosen = address in choices and choices[address].choice is Choice.PROTECTED
        must_be_protected = is_chosen and bool(kernel.devices.devices_below(address))
        # The fabric takes no slot that looks empty. A containment can hide the card. And Linux alone misses a pull that
        # has made it reset the switch, in a slot that Holdfast has never had.
        if slot.is_bound and not slot.has_card:
            must_be_protected &= slot.was_unbound and not kernel.devices.is_contained(address)
        if is_chosen and not topology.control(address).is_protected:
            yield Violation(Harm.NONE, f"P2: {address} is not among the slots that mode protect has chosen")
        if slot.is_bound is must_be_protected:
            yield (
                Violation(Harm.NONE, f"P2: {address} has devices, but is not protected")
                if slot.is_bound
                else Violation(Harm.STUCK_MASK, f"P2: {address} lacks pciehp")
            )
        elif slot.is_bound and not slot.has_notifications:
            yield Violation(Harm.STUCK_MASK, f"P2: {address} has pciehp, but is still masked")


def check_kernel_matches_hardware(kernel: SimulatedKernel) -> Iterator[Violation]:
    """Yield the differences between the kernel's devices and the cards, in the slots that Holdfast has had."""
    devices = kernel.devices
    for address, slot in kernel.slots.items():
        hardware = devices.machine.board.find_function(address)
        if hardware is None or not devices.function_responds(address):
            continue  # reported for the slot above
        if not slot.was_unbound:
            continue
        known = {
            device.address: device
            for device in devices.devices_below(address)
            if device.function.spec.parent == address
        }
        cards = {child.address: child for child in hardware.children}
        for gone in sorted(known.keys() - cards.keys()):
            # Linux alone misses a pull that has made it reset the switch.
            if not (slot.is_bound and slot.had_card_at_bind and known[gone].recovery_failed):
                yield Violation(Harm.FALSE_RESULT, f"P4: the kernel still has {gone}, which was pulled")
        # Only the kernel may release containment.
        is_contained = hardware.get_register(reg.DPC_STATUS) & reg.DpcStatus.TRIGGER
        is_off = hardware.get_register(reg.SLOT_CONTROL) & reg.SlotControl.POWER_OFF and address in kernel.switched_off
        if not (is_contained or is_off or slot.has_given_up):
            for card in cards.values():
                yield from _compare_device_with_card(kernel, card, known.get(card.address))


def _compare_device_with_card(
    kernel: SimulatedKernel, card: SimulatedFunction, device: KernelPciDevice | None
) -> Iterator[Violation]:
    if device is None:
        yield Violation(Harm.LOST_CARD, f"P4: {card.address} is present, but the kernel has no device for it")
    elif device.link_change_ignored_by_pciehp:
        return
    elif device.function.spec.serial_number != card.spec.serial_number:
        if not device.is_in_first_recovery:  # pciehp alone ignores that swap too
            yield Violation(
                Harm.WRONG_DEVICE, f"P4: {card.address} was swapped, but the kernel still has the old device"
            )
    elif kernel.devices.has_lost_bars(device) and not device.recovery_failed:
        yield Violation(Harm.LOST_CARD, f"P4: {card.address} was reset, but the kernel has not configured it again")

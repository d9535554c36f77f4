"""Check P1, P2, P6 and P7 over the events of a run, independently of the code that must uphold them. No I/O.

Every scenario and every integration test is checked with these. Each checker returns a list of violations.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from holdfast.services.fabric.ledger.state import FABRIC_HOLDER_NAME
from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.shared.pcie import Address, Function, Topology
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import events
from holdfast.shared.protocol.events import EVENT_DATA_CLASSES, Event
from holdfast.shared.protocol.fabric import Verb
from holdfast.shared.protocol.requests import Cause

from .results import check_kept_is_true, check_results_published_once

_WRITE_VERBS: Final = frozenset({Verb.WRITE, Verb.READ_MODIFY_WRITE})
# The reset bits of P1, deliberately duplicated so that the checker does not share the services' table.
_BRIDGE_RESET_BITS: Final = ((reg.BRIDGE_CONTROL, reg.BridgeControl.SECONDARY_BUS_RESET),)
_PORT_RESET_BITS: Final = (
    (reg.LINK_CONTROL, reg.LinkControl.LINK_DISABLE),
    (reg.DPC_CONTROL, reg.DpcControl.SOFTWARE_TRIGGER),
    (reg.DPC_STATUS, reg.DpcStatus.TRIGGER),
)


def check_events_well_formed(history: Iterable[Event]) -> list[Violation]:
    """Check that each event's data matches its type (P10), because the other checks skip unreadable events."""
    return [
        Violation(Harm.UNKNOWN, f"P10: malformed {event.what} event: {event.data}")
        for event in history
        if event.read(EVENT_DATA_CLASSES[event.what]) is None
    ]


def find_reset_writes(history: Iterable[Event], topology: Topology) -> tuple[Address, ...]:
    """Return the function of each write that set a reset bit."""
    return tuple(
        write.function
        for event in history
        if (executed := event.read(events.LeaseExecuted)) is not None
        for write in executed.operations
        if _is_reset_write(topology.find(write.function), write)
    )


def _is_reset_write(function: Function | None, write: events.RegisterAccess) -> bool:
    if function is None or write.value is None or write.verb not in _WRITE_VERBS:
        return False
    bits = (*(_BRIDGE_RESET_BITS if function.kind.is_bridge else ()), *(_PORT_RESET_BITS if function.is_port else ()))
    return any(
        function.has_register(register) and write.offset == function.register_offset(register) and write.value & bit
        for register, bit in bits
    )


def check_p1_mask_before_reset(history: Sequence[Event], topology: Topology) -> list[Violation]:
    """Check that every reset write of the fabric is covered by an open lease, and that its slot is masked."""
    violations: list[Violation] = []
    live: dict[str, Address] = {}
    masked: dict[str, set[Address]] = {}
    for event in history:
        lease = event.lease or ""
        match event.read(EVENT_DATA_CLASSES[event.what]):
            case events.LeaseOpened():
                live[lease] = event.port
            case events.LeaseClosed() | events.LeasePreempted():
                live.pop(lease, None)
            case events.LeaseMasked(slots=slots):
                masked.setdefault(lease, set()).update(slot.port for slot in slots if slot.responded)
            case events.LeaseExecuted(masked=masked_in_command):
                reached = masked.get(lease, set()) | set(masked_in_command or ())
                for function in find_reset_writes((event,), topology):
                    violations += _check_reset_is_covered(
                        topology.get(function), lease, live.get(lease), reached, topology
                    )
    return violations


def _check_reset_is_covered(
    function: Function, lease: str, port: Address | None, masked: set[Address], topology: Topology
) -> Iterator[Violation]:
    if port is None:
        yield Violation(Harm.LOST_CARD, f"P1: {function.address} was reset without a live lease: {lease or 'none'}")
    elif function not in topology.subtree(port):
        yield Violation(Harm.WRONG_DEVICE, f"P1: {function.address} is outside the subtree of {lease}")
    elif function.hotplug_capable and function.address not in masked:
        yield Violation(Harm.LOST_CARD, f"P1: {function.address} was not masked when it was reset under {lease}")


def check_p2_close_order(history: Iterable[Event], topology: Topology) -> list[Violation]:
    """Check that each lease closed after `resume`, and restored the enables that it had saved.

    A slot may be unmasked with a latched event that is deliberately left, or after its events were cleared and
    stayed clear, but never with one that arrived in between (docs/design/leases.md#closing). Events are sorted by
    timestamp, because each service stores its own, late if its server has died. A quarantined subtree is restored by
    the lease that releases it.
    """
    violations = []
    saved: dict[str, dict[Address, int]] = {}
    unmasked: dict[str, dict[Address, int | None]] = {}
    handed_over: dict[str, set[Address]] = {}
    expired: set[str] = set()
    for event in sorted(history, key=lambda event: event.at):
        lease = event.lease or ""
        match event.read(EVENT_DATA_CLASSES[event.what]):
            case events.LeaseMasked(slots=slots):
                saved[lease] = {slot.port: slot.saved_enables for slot in slots} | saved.get(lease, {})
            case events.QuarantineEntered():
                subtree = (
                    {below.address for below in topology.subtree(event.port)} if topology.find(event.port) else set()
                )
                handed_over.setdefault(lease, set()).update({event.port, *subtree})
            case events.LeaseUnmasked(verdict=verdict, latched=latched, enables=enables):
                unmasked.setdefault(lease, {})[event.port] = enables
                if verdict == "restore" and latched:
                    violations.append(
                        Violation(
                            Harm.LOST_CARD, f"P2: {event.port} was unmasked with hotplug events pending: {latched:#06x}"
                        )
                    )
            case events.LeaseClosed() if lease in saved:
                gone = handed_over.get(lease, set())
                violations += _check_enables_restored(lease, saved[lease], unmasked.get(lease, {}), gone)
            case events.LeaseTakenOver(holder=holder) if holder == FABRIC_HOLDER_NAME:
                expired.add(lease)
            # A frozen holder may still begin a step of a lease that it has lost. Its driver calls are fenced.
            case events.RecoveryStep(step="resume") if lease in unmasked and lease not in expired:
                violations.append(Violation(Harm.NONE, f"P2: {lease} was unmasked before its drivers resumed"))
    return violations


def _check_enables_restored(
    lease: str, saved: dict[Address, int], restored: dict[Address, int | None], handed_over: set[Address]
) -> Iterator[Violation]:
    due = saved.keys() - handed_over
    done = restored.keys() - handed_over
    if due != done:
        yield Violation(
            Harm.STUCK_MASK, f"P2: {lease} unmasked {sorted(map(str, done))}, but had masked {sorted(map(str, due))}"
        )
    for port in sorted(due & done):
        enables = restored[port]
        if enables not in {saved[port], None}:
            yield Violation(
                Harm.STUCK_MASK, f"P2: {port} was restored to enable bits {enables:#06x} instead of {saved[port]:#06x}"
            )


def check_p6_no_overlapping_recoveries(history: Iterable[Event], topology: Topology) -> list[Violation]:
    """Check that no two recoveries overlapped: the upper one must preempt the lower one, or wait."""
    violations = []
    history = tuple(history)
    preempted = {
        (event.lease, preemption.successor)
        for event in history
        if (preemption := event.read(events.LeasePreempted)) is not None
    }
    removed = {removal.function for event in history if (removal := event.read(events.DeviceRemoved)) is not None}
    refusals = ((event.port, event.read(events.LeaseRefused)) for event in history)
    removed |= {port for port, refusal in refusals if refusal is not None and refusal.reason == "unknown_port"}
    results = ((event.port, event.read(events.RecoveryClosed)) for event in history)  # if NATS has lost the registry
    removed |= {port for port, result in results if result and {*result.verdicts.values()} == {"removed"}}
    live: dict[str, Address] = {}
    for event in history:
        lease = event.lease or ""
        match event.read(EVENT_DATA_CLASSES[event.what]):
            case events.LeaseOpened(priority="recovery") as opened:
                violations += [
                    Violation(Harm.NONE, f"P6: {lease} on {event.port} overlaps {other} on {port}")
                    for other, port in live.items()
                    if other != lease
                    and _subtrees_overlap(port, event.port, topology)
                    and (other, lease) not in preempted
                ]
                # The kernel's lease has no effect, and may outlast its port. The removal may be published late.
                if not (opened.holder == "kernel" and event.port in removed):
                    live[lease] = event.port
            case events.LeaseClosed() | events.LeasePreempted():
                live.pop(lease, None)
    return violations


def _subtrees_overlap(first: Address, other: Address, topology: Topology) -> bool:
    """Return whether the subtrees of two ports share a function."""
    if topology.find(first) is None or topology.find(other) is None:
        return first == other
    subtrees = ({function.address for function in topology.subtree(port)} for port in (first, other))
    return not set.isdisjoint(*subtrees)


def check_firmware_registers_untouched(history: Iterable[Event], topology: Topology) -> list[Violation]:
    """Check that on a firmware-first host, AER and DPC registers were written only under EDR leases."""
    if not topology.firmware_first:
        return []
    violations = []
    edr_leases: set[str | None] = set()
    for event in history:
        writes: tuple[events.RegisterAccess, ...] = ()
        match event.read(EVENT_DATA_CLASSES[event.what]):
            case events.LeaseOpened() if event.cause == Cause.EDR:
                edr_leases.add(event.lease)
            case events.LeaseExecuted(operations=operations) if event.lease not in edr_leases:
                writes = operations
            case events.LeaseAcknowledged() as acknowledged:
                writes = (acknowledged,)
        violations += [
            Violation(
                Harm.WRONG_DEVICE,
                f"firmware-owned register {write.offset:#x} of {write.function} was written: {event.what}",
            )
            for write in writes
            if write.verb in _WRITE_VERBS and _is_firmware_owned(write, topology)
        ]
    return violations


def _is_firmware_owned(write: events.RegisterAccess, topology: Topology) -> bool:
    function = topology.find(write.function)
    if function is None or write.offset is None:
        return False
    blocks = ((function.capabilities.aer, reg.AER_SIZE), (function.capabilities.dpc, reg.DPC_SIZE))
    return any(base and base <= write.offset < base + size for base, size in blocks)


def check_p6_one_mask_per_slot(history: Iterable[Event]) -> list[Violation]:
    """Check that no slot was masked by two leases at once, whatever their causes."""
    violations = []
    masking: dict[Address, str | None] = {}
    for event in history:
        match event.read(EVENT_DATA_CLASSES[event.what]):
            case events.LeaseMasked(slots=slots):
                for slot in slots:
                    other = masking.setdefault(slot.port, event.lease)
                    if other != event.lease:
                        violations.append(
                            Violation(Harm.STUCK_MASK, f"P6: {slot.port} is masked by {other} and {event.lease}")
                        )
            case events.LeaseClosed() | events.LeasePreempted():
                masking = {port: lease for port, lease in masking.items() if lease != event.lease}
    return violations


def check_p7_no_write_after_close(history: Iterable[Event]) -> list[Violation]:
    """Check that nothing was written under a lease that had closed."""
    violations = []
    ended: set[str | None] = set()
    for event in history:
        match event.read(EVENT_DATA_CLASSES[event.what]):
            case events.LeaseExecuted() | events.LeaseMasked() if event.lease in ended:
                violations.append(
                    Violation(Harm.WRONG_DEVICE, f"P7: {event.what} under the closed lease {event.lease}")
                )
            case events.LeaseClosed() | events.LeasePreempted():
                ended.add(event.lease)
    return violations


def check_p7_commands_executed_once(history: Iterable[Event]) -> list[Violation]:
    """Check that no command of a slot operation ran twice: a retry must only repeat the reply."""
    executions = Counter(
        (event.lease, executed.sequence)
        for event in history
        if event.cause == Cause.SLOT_OPERATION and (executed := event.read(events.LeaseExecuted)) is not None
    )
    return [
        Violation(Harm.WRONG_DEVICE, f"P7: command {n} of {lease} was executed {times} times")
        for (lease, n), times in executions.items()
        if times > 1
    ]


def check_history(history: Iterable[Event], topology: Topology) -> list[Violation]:
    """Sort the events of one run by time, and check P1, P2, P6, P7 and P10 over them."""
    history = sorted(history, key=lambda event: event.at)
    return [
        *check_events_well_formed(history),
        *check_p1_mask_before_reset(history, topology),
        *check_p2_close_order(history, topology),
        *check_p6_no_overlapping_recoveries(history, topology),
        *check_p6_one_mask_per_slot(history),
        *check_p7_no_write_after_close(history),
        *check_p7_commands_executed_once(history),
        *check_results_published_once(history),
        *check_kept_is_true(history),
    ]

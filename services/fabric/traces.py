"""Keep the trace ids of the faults that are latched at each port, so that all services which notice one agree on it.

A fault that was injected into the simulator brings its id along. For any other, each port has an id ready. These ids
are not stored. A lease stores its own, so a restart of the fabric affects only a fault that has none yet.
`leases.faults` decides which faults have ended.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Lease, Open, PortTrace, Priority
from holdfast.shared.runtime import get_trace_book, log_merge, make_trace_id
from holdfast.shared.runtime.service import ServiceContext

from .hardware.interface import FaultInjected, FaultKind
from .ledger.entries import LeaseGranted, LedgerEntry
from .ledger.state import FabricState

_MAX_INJECTED: Final = 256  # at one port, while the services that would handle them are down


class PortTraces:
    """The trace ids of one host's ports and leases."""

    def __init__(self, context: ServiceContext, get_state: Callable[[], FabricState]) -> None:
        self._host = context.host
        self._get_state = get_state
        self._of_next_fault: dict[Address, str] = {}
        self._injected: dict[Address, list[FaultInjected]] = {}  # by port, oldest first
        self._book = get_trace_book(context.bus, context.host)
        self._book.get_topology = lambda: get_state().topology
        for ended in reversed(get_state().ended_leases):
            self._book.note_lease(ended.retired.lease.id, ended.retired.trace_id)
        for item in get_state().leases:
            self._book.note_lease(item.lease.id, item.lease.trace_id)

    def describe_around(self, port: Address | None) -> dict[Address, PortTrace]:
        """Return the traces of a port and of those above and below it; with None, of all ports."""
        state = self._get_state()
        topology = state.topology
        if port is None:
            functions = topology.functions
        elif (own := topology.find(port)) is None:
            return {}
        else:
            collected = filter(None, map(topology.find, own.associated_endpoints))
            functions = (own, *topology.ancestors(port), *topology.descendants(port), *collected)
        leases = {item.lease.port: item.lease for item in state.leases}
        ports = (item.address for item in functions if item.is_port or item.parent is None)
        return {address: self._describe(address, leases) for address in ports}

    def _describe(self, port: Address, leases: dict[Address, Lease]) -> PortTrace:
        path = self._get_state().topology.path_to_root(port) if leases or self._injected else ()
        lease = next((leases[above] for above in reversed(path) if above in leases), None)
        nearest_first = [fault for above in path for fault in reversed(self._injected.get(above, ()))]
        errors = (fault for fault in nearest_first if fault.kind is FaultKind.ERROR)
        changes = (fault for fault in nearest_first if fault.kind is not FaultKind.BUTTON)
        presses = (fault for fault in nearest_first if fault.kind is FaultKind.BUTTON and fault.function == port)
        return PortTrace(
            of_next_fault=self._get_next(port),
            of_lease=lease.trace_id if lease else None,
            is_recovering=lease is not None and lease.is_recovery,
            of_injected_error=next((fault.trace_id for fault in errors), None),
            of_injected_change=next((fault.trace_id for fault in changes), None),
            of_injected_button=next((fault.trace_id for fault in presses), None),
        )

    def choose_for_lease(self, request: Open) -> str:
        """Return the trace of a lease that is about to be opened."""
        inherited = self._book.of_lease(request.id) or self._book.of_lease(request.kernel_lease)
        return inherited or request.trace_id or make_trace_id()

    def claim_for_real_injection(self, function: Address, trace_id: str) -> str:
        """Return the id that an injected error gets. The kernel service has it already, and Linux reports at once."""
        port = self._get_state().topology.lease_address(function)
        log_merge(self._host, port, trace_id, self._get_next(port))
        return self._get_next(port)

    def on_injection(self, injection: FaultInjected) -> None:
        """Keep the id of a fault that the simulator has latched."""
        topology = self._get_state().topology
        if topology.find(injection.function) is None:
            return
        port = topology.get(topology.lease_address(injection.function))
        if injection.kind is FaultKind.ERROR or port.hotplug_capable:
            fault = FaultInjected(port.address, injection.trace_id, injection.kind)
            others = [other for other in self._injected.get(port.address, ()) if other != fault]
            self._injected[port.address] = [*others, fault][-_MAX_INJECTED:]

    def list_injected(self, port: Address) -> tuple[FaultInjected, ...]:
        """Return the injected faults at and below a port that have not ended, also those of a switch that is gone."""
        bridge = self._get_state().topology.find(port)
        below = (item for item in self._injected if item == port or (bridge is not None and bridge.routes_to(item)))
        return tuple(fault for item in below for fault in self._injected[item])

    def end_faults(self, port: Address, ended: Collection[FaultInjected], lease: Lease | None) -> str:
        """Drop the ids of the faults that a lease or aer has dealt with. Return that of the port's next fault."""
        self._drop(ended)
        is_whole_subtree = lease is not None and lease.priority is not Priority.SLOT_OPERATION
        used = {fault.trace_id for fault in ended} | {lease.trace_id if lease else None}
        topology = self._get_state().topology
        below = {item.address for item in topology.descendants(port)} | {port}
        for address in (*below, *topology.path_to_root(port)):
            if (is_whole_subtree and address in below) or self._of_next_fault.get(address) in used:
                self._of_next_fault.pop(address, None)
        for fault in ended:
            log_merge(self._host, fault.function, fault.trace_id, lease.trace_id if lease else None)
        return self._get_next(port)

    def follow_entries(self, entries: Iterable[LedgerEntry]) -> None:
        """Note the leases that begin. Call this before the entries are applied."""
        for entry in (entry for entry in entries if isinstance(entry, LeaseGranted)):
            lease = entry.lease
            self._book.note_lease(lease.id, lease.trace_id)
            for lease_id in entry.preempted:
                log_merge(self._host, lease.port, self._book.of_lease(lease_id), lease.trace_id)
            if lease.is_recovery and self._get_state().lease_by_id(lease.id) is None:  # it keeps the id from now on
                errors = (fault for fault in self.list_injected(lease.port) if fault.kind is FaultKind.ERROR)
                self._drop([fault for fault in errors if fault.trace_id == lease.trace_id])

    def _drop(self, ended: Collection[FaultInjected]) -> None:
        for port in {fault.function for fault in ended} & self._injected.keys():
            self._injected[port] = [fault for fault in self._injected[port] if fault not in ended]
            if not self._injected[port]:
                del self._injected[port]

    def _get_next(self, port: Address) -> str:
        if port not in self._of_next_fault:
            self._of_next_fault[port] = make_trace_id()
        return self._of_next_fault[port]

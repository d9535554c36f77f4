"""Keep a trace id ready for the next fault of each port, so that all services which notice that fault agree on it.

These ids are not stored. A lease stores its own, so a restart of the fabric affects only a fault that has none yet.
"""

import asyncio
from collections.abc import Callable, Iterable
from math import inf
from typing import Final

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Lease, Open, PortTrace, Priority
from holdfast.shared.runtime import get_trace_book, log_merge, make_trace_id
from holdfast.shared.runtime.service import ServiceContext

from .hardware.interface import FaultInjected
from .ledger.entries import LeaseGranted, LeaseRetired, LedgerEntry
from .ledger.state import FabricState

_UNNOTICED_AFTER_S: Final = 10.0  # an injection that has led to no lease by then does not absorb the next one


class PortTraces:
    """The trace ids of one host's ports and leases."""

    def __init__(self, context: ServiceContext, get_state: Callable[[], FabricState]) -> None:
        self._host = context.host
        self._get_state = get_state
        self._of_next_fault: dict[Address, str] = {}
        self._injected_at: dict[Address, float] = {}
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
        lease = self._find_covering(port, leases)
        return PortTrace(
            of_next_fault=self._get_next(port),
            is_injected=self._is_injected(port),
            of_lease=lease.trace_id if lease else None,
            is_recovering=lease is not None and lease.is_recovery,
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
        """Give the next fault of a port the id of its injection, unless it is part of something that has begun."""
        state = self._get_state()
        if state.topology.find(injection.function) is None:
            return
        port = state.topology.lease_address(injection.function)
        lease = self._find_covering(port, {item.lease.port: item.lease for item in state.leases})
        if lease is not None and (lease.is_recovery or not injection.is_error):
            log_merge(self._host, port, injection.trace_id, lease.trace_id)
        elif earlier := next(filter(self._is_injected, reversed(state.topology.path_to_root(port))), None):
            log_merge(self._host, port, injection.trace_id, self._of_next_fault[earlier])
        else:
            self._of_next_fault[port] = injection.trace_id
            self._injected_at[port] = asyncio.get_running_loop().time()

    def follow_entries(self, entries: Iterable[LedgerEntry]) -> None:
        """Note the leases that begin and end. Call this before the entries are applied."""
        for entry in entries:
            if isinstance(entry, LeaseGranted):
                self._book.note_lease(entry.lease.id, entry.lease.trace_id)
                for lease_id in entry.preempted:
                    log_merge(self._host, entry.lease.port, self._book.of_lease(lease_id), entry.lease.trace_id)
            elif isinstance(entry, LeaseRetired) and (ended := self._get_state().lease_by_id(entry.id)):
                self._renew_ids(ended.lease)

    def _renew_ids(self, ended: Lease) -> None:
        """Drop the ids of the faults that a lease has dealt with. A slot operation deals only with its own."""
        topology = self._get_state().topology
        above = (port for port in topology.path_to_root(ended.port) if self._of_next_fault.get(port) == ended.trace_id)
        for port in (ended.port, *(item.address for item in topology.descendants(ended.port)), *above):
            has_masked = ended.priority is not Priority.SLOT_OPERATION and not self._is_injected(port)
            if has_masked or ended.is_recovery or self._of_next_fault.get(port) == ended.trace_id:
                if self._is_injected(port):
                    log_merge(self._host, port, self._of_next_fault[port], ended.trace_id)
                self._of_next_fault.pop(port, None)
                self._injected_at.pop(port, None)

    def _find_covering(self, port: Address, leases: dict[Address, Lease]) -> Lease | None:
        path = self._get_state().topology.path_to_root(port) if leases else ()
        return next((leases[above] for above in reversed(path) if above in leases), None)

    def _get_next(self, port: Address) -> str:
        if port not in self._of_next_fault:
            self._of_next_fault[port] = make_trace_id()
        return self._of_next_fault[port]

    def _is_injected(self, port: Address) -> bool:
        return asyncio.get_running_loop().time() - self._injected_at.get(port, -inf) < _UNNOTICED_AFTER_S

"""Decide which fault or operation a port's actor is acting on, and so which trace id its events get. No I/O."""

from typing import Final, NamedTuple

from holdfast.shared.pcie import SLOT_CHANGE_BITS
from holdfast.shared.pcie.registers import SLOT_STATUS, SlotStatus
from holdfast.shared.protocol.fabric import FunctionResult, RetiredLease
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.protocol.routes import User

from .managed import path_to_root
from .observation import PortObservation

_SLOT_EVENTS: Final = SLOT_CHANGE_BITS | SlotStatus.POWER_FAULT_DETECTED | SlotStatus.MRL_CHANGED


class FollowedCause(NamedTuple):
    """The cause of the work that is not finished yet, and the last lease whose end has been followed."""

    trace_id: str | None = None
    last_lease: str | None = None  # None before the first read; empty if there was none


def follow_cause(known: FollowedCause, observation: PortObservation) -> FollowedCause:
    """Return the cause of what an observation shows. Without a new one, the unfinished work keeps its own."""
    port = observation.port.address
    last = _find_last_lease(observation)
    covering = observation.covering_lease(port)
    own = observation.lease_list.traces.get(port)
    if covering is not None:
        trace_id = covering.trace_id
    elif own is not None and own.of_injected_change and _shows_fault(observation):
        trace_id = own.of_injected_change
    elif last is not None and _is_new(last, known, observation) and not _has_new_fault_since(last, observation):
        trace_id = last.trace_id
    elif known.last_lease is None and observation.is_switched_off:  # a predecessor may have left that unfinished
        own_leases = (item for item in observation.lease_list.retired if item.lease.port == str(port))
        trace_id = next((item.trace_id for item in own_leases), None)
    else:
        trace_id = known.trace_id or _find_new_fault(observation)
    return FollowedCause(trace_id, "" if last is None else last.lease.id)


def _find_last_lease(observation: PortObservation) -> RetiredLease | None:
    """Return the last closed lease that has covered the port, except for this actor's own slot operations."""
    port = str(observation.port.address)
    path = {*map(str, path_to_root(observation.port.address, observation.topology))}
    for retired in (retired for retired in observation.lease_list.retired if retired.lease.port in path):
        lease = retired.lease
        if not (lease.port == port and lease.cause == Cause.SLOT_OPERATION and lease.holder != User.KERNEL):
            return retired
    return None


def _is_new(last: RetiredLease, known: FollowedCause, observation: PortObservation) -> bool:
    if known.last_lease is not None:
        return last.lease.id != known.last_lease
    # A new actor: a predecessor has left the lease unreported, or the lease has added the switch with this port.
    if last.lease.cause == Cause.SLOT_OPERATION:
        return last.lease.port != str(observation.port.address) and not observation.devices
    return any(device.reported_lease != last.lease.id for device in observation.devices)


def _has_new_fault_since(last: RetiredLease, observation: PortObservation) -> bool:
    """Return whether events are latched although the lease has found the card unchanged, and so has cleared them."""
    return {outcome.result for outcome in last.outcomes} == {FunctionResult.RECOVERED} and _shows_fault(observation)


def _shows_fault(observation: PortObservation) -> bool:
    if not observation.port_views:
        return False
    has_event = bool(observation.slot_view.register_value(SLOT_STATUS) & _SLOT_EVENTS)
    has_lost_link = bool(observation.devices) and observation.port.hotplug_capable and not observation.is_link_up
    return has_event or has_lost_link or bool(observation.held_down_reasons or observation.pending_fatal_errors)


def _find_new_fault(observation: PortObservation) -> str | None:
    """Return the id that the fabric has ready for the topmost port with a fault; None if nothing shows one."""
    if not _shows_fault(observation):
        return None
    above = (view.port for view in reversed(observation.port_views) if view and view.held_down_reason)
    trace = observation.lease_list.traces.get(next(above, observation.port).address)
    return None if trace is None else trace.of_next_fault

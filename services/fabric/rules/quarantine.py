"""Quarantine: keep a port down until an operator releases it. Only the fabric stores the state to restore.

Theory of operation
-------------------
The coordinator decides on a quarantine, and holds the port down under its lease, by containment or Link Disable.
Closing the lease then writes one record for each port, in the same ledger entry that retires the lease. So at every
moment either a lease or a record has the slot's original enables (P2). The lease that releases a quarantine removes the
record in the same entry that opens it, and inherits the record's saved state.

In between, these rules apply:

    lease                                rule
    any lease on the port or below       is refused: QUARANTINED
    the coordinator's releasing lease    may be opened on exactly that port
    a slot operation                     may be opened on exactly that port, because it masks nothing
    a lease above                        may be opened; `Lease.quarantined` lists the port. It ignores everything below
                                         the port, and saves only Presence Detect Changed of the port's own slot
    any of these, at the port            may not release the link or enable Link State Changed: QUARANTINED
    any of these, below the port         may not write: QUARANTINED

A quarantine also ends when a slot operation removes its port together with the card that it is part of. The next card
in that slot starts afresh (P4).

The registers can lose this state. A reset from above clears Link Disable, and rolling forward sets it again. A power
loss of the host clears it too, and the fabric sets it again when it has enumerated the hardware.
"""

from collections.abc import Callable, Collection, Iterable
from datetime import datetime
from typing import Final

import msgspec

from holdfast.services.fabric.ledger.effects import record_event
from holdfast.services.fabric.ledger.state import FabricState, OpenLeaseState
from holdfast.shared.pcie import Address, Function, PortView, Topology
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.config_access import RunOperations, modify_op, read_port_view, write_op
from holdfast.shared.protocol.events import ContainmentReleased, QuarantineEntered
from holdfast.shared.protocol.fabric import Lease, Open, Priority, Quarantine, Role, SavedSlot, Scope
from holdfast.shared.recovery import hold_down_again

from .masking import mask_slot

_PRESENCE_CHANGED_ENABLE: Final = int(reg.SlotControl.PRESENCE_CHANGED_ENABLE)


def functions_below_ports(topology: Topology, ports: Collection[Address]) -> frozenset[Address]:
    """Return the functions below `ports`. They must not be accessed while those ports are quarantined."""
    return frozenset(function.address for port in ports for function in topology.descendants(port))


def quarantined_ports_in(topology: Topology, quarantines: Iterable[Quarantine], port: Address) -> tuple[Address, ...]:
    """Return the quarantined ports in the subtree of `port`, except those below another quarantined port."""
    subtree = {function.address for function in topology.subtree(port)}
    ports = {quarantine.port for quarantine in quarantines if quarantine.port in subtree}
    return tuple(sorted(ports - functions_below_ports(topology, ports)))


def functions_outside_quarantine(
    topology: Topology, lease_port: Address, quarantined: Collection[Address]
) -> tuple[Function, ...]:
    """Return the functions in a lease's subtree that are not below a quarantined port."""
    hidden = functions_below_ports(topology, quarantined)
    return tuple(function for function in topology.subtree(lease_port) if function.address not in hidden)


def find_quarantine_refusal(state: FabricState, request: Open, role: Role, port: Address) -> Refused | None:
    """Refuse a lease on `port` that a quarantine forbids, or an invalid request to release one."""
    quarantine = state.find_quarantine(port)
    if request.releases_quarantine and role is not Role.COORDINATOR:
        return make_refusal(Reason.ROLE_NOT_ALLOWED, f"role {role} may not release a quarantine")
    if request.releases_quarantine and (request.priority, request.scope) != (Priority.RECOVERY, Scope.LINK_RESET):
        return make_refusal(Reason.POLICY, "releasing a quarantine requires a recovery lease that allows resets")
    if request.releases_quarantine and request.port not in state.quarantined_ports:
        return make_refusal(Reason.POLICY, f"{request.port} is not quarantined")
    if quarantine is None:
        return None
    is_allowed_on_port = request.releases_quarantine or request.priority is Priority.SLOT_OPERATION
    if is_allowed_on_port and quarantine.port == request.port:
        return None
    return quarantine.refusal


def quarantined_slot_state(quarantine: Quarantine) -> SavedSlot | None:
    """Return the state that a lease above saves for a quarantined slot: only Presence Detect Changed Enable."""
    slot = next((saved for saved in quarantine.slots if saved.port == quarantine.port), None)
    if slot is None:
        return None
    return SavedSlot(
        port=slot.port,
        enables=slot.enables & _PRESENCE_CHANGED_ENABLE,
        surprise_down_masked=None,
        native_hotplug=slot.native_hotplug,
    )


# --- Entering ---


async def find_quarantine_ports_refusal(
    lease_state: OpenLeaseState, ports: tuple[Address, ...], topology: Topology
) -> Refused | None:
    """Refuse a close if these ports cannot be quarantined. Each must be held down already."""
    lease = lease_state.lease
    subtree = {function.address for function in topology.subtree(lease.port)}
    hidden = functions_below_ports(topology, (*ports, *lease.quarantined))
    for address in ports:
        port = topology.find(address)
        if port is None or not port.is_port or address not in subtree:
            return make_refusal(
                Reason.OUTSIDE_SUBTREE, f"{address} is not a port in the subtree of {lease.port}", lease.ref
            )
        if address in hidden or address in lease.quarantined:
            return make_refusal(Reason.POLICY, f"{address} is already quarantined", lease.ref)
        if hold_down_mechanism(await read_port_view(port)) is None:
            why = f"the link of {address} is not held down: trigger DPC or set Link Disable first"
            return make_refusal(Reason.POLICY, why, lease.ref)
    return None


def hold_down_mechanism(view: PortView | None) -> str | None:
    """Return `dpc` or `link_disable`, whichever holds a port down. None: neither does, or it does not respond."""
    if view is None:
        return None
    if view.contained:
        return "dpc"
    return "link_disable" if view.link_disabled else None


def make_quarantine(lease: Lease, port: Address, why: str, topology: Topology, now: datetime) -> Quarantine:
    """Return the quarantine record of one port, with the state that the lease has saved for its subtree."""
    subtree = {function.address for function in topology.subtree(port)}
    return Quarantine(
        port=port,
        lease=lease.id,
        why=why,
        entered_at=now,
        slots=tuple(_slot_state_to_keep(slot, port, topology) for slot in lease.slots if slot.port in subtree),
        functions=tuple(saved for saved in lease.functions if saved.address in subtree),
        links=tuple(link for link in lease.links if link.port in subtree),
    )


def _slot_state_to_keep(slot: SavedSlot, port: Address, topology: Topology) -> SavedSlot:
    """Return the slot state to restore at release. It omits the Surprise Down mask if the firmware owns that."""
    if slot.port == port:  # the close has enabled its DPC again
        slot = msgspec.structs.replace(slot, dpc_triggers=0)
    return msgspec.structs.replace(slot, surprise_down_masked=None) if topology.firmware_first else slot


# --- Enforcing ---


async def enforce_quarantines(state: FabricState, selects_port: Callable[[Address], bool]) -> None:
    """Mask and hold down again every quarantined port whose link is no longer held down. Idempotent."""
    hidden = functions_below_ports(state.topology, state.quarantined_ports)
    for quarantine in state.quarantines:
        port = state.topology.find(quarantine.port)
        if port is None or port.address in hidden or not selects_port(port.address):
            continue
        slot = next((saved for saved in quarantine.slots if saved.port == quarantine.port), None)
        masked = {saved.port for lease_state in state.leases for saved in lease_state.lease.slots}
        if slot is not None and slot.port not in masked:  # otherwise a lease above masks it, and will restore it
            hotplug_only = msgspec.structs.replace(slot, surprise_down_masked=None)
            await mask_slot(port, hotplug_only, keep_enabled=slot.enables & _PRESENCE_CHANGED_ENABLE)
        if hold_down_mechanism(await read_port_view(port)) is None:
            await hold_down_again(port)
            mechanism = hold_down_mechanism(await read_port_view(port))
            if mechanism is not None:  # otherwise the port does not respond
                why = f"link held down again after the port lost its state: {quarantine.why}"
                await record_event(QuarantineEntered(why=why, held_by=mechanism), quarantine.port, quarantine.lease)


async def replace_containment_with_disable(state: FabricState, address: Address) -> None:
    """Clear DPC on a quarantined port during its EDR event, and hold the link down with Link Disable instead.

    Once the firmware has its answer, the port would stay contained, and no lease could ever release the quarantine.
    """
    port = state.topology.find(address)
    if port is None or address not in state.quarantined_ports:
        return
    view = await read_port_view(port)
    if view is None or not view.contained or view.rp_busy:
        return
    disable = modify_op(
        port, reg.LINK_CONTROL, mask=int(reg.LinkControl.LINK_DISABLE), value=int(reg.LinkControl.LINK_DISABLE)
    )
    await RunOperations((disable, write_op(port, reg.DPC_STATUS, int(reg.DpcStatus.TRIGGER | reg.DpcStatus.INTERRUPT))))
    await record_event(ContainmentReleased(released="dpc"), address)

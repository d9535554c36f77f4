"""Decide which roles may open a lease on a host whose kernel also controls the ports.

On the simulator Holdfast owns every port. On a real host `Mode` determines each port's owner.
"""

from holdfast.services.fabric.ledger.effects import QueryKernelActivity, QueryPendingChanges, QueryWatchdogHandOvers
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.pcie import Address, Owner
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.fabric import KernelActivity, Mode, Open, Role
from holdfast.shared.recovery import LOCKDOWN_REASON


def find_mode_refusal(state: FabricState, role: Role, port: Address) -> Refused | None:
    """Refuse a role that has no task in this mode."""
    if role is Role.HOTPLUG and state.topology.control(port).hotplug is Owner.KERNEL:
        why = (
            f"the kernel controls {port}: restart the fabric service with HOLDFAST_MODE=own and the root port in "
            "HOLDFAST_OWN"
        )
    elif role is Role.COORDINATOR and state.mode is Mode.OBSERVE and not state.taken_ports:
        why = "mode observe is read-only: restart the fabric service with HOLDFAST_MODE=guard"
    elif state.locked_down and state.mode is Mode.OWN and role is not Role.KERNEL:
        why = f"{LOCKDOWN_REASON}, which mode own needs: restart the fabric service with HOLDFAST_MODE=protect"
    else:
        return None
    return Refused(reason=Reason.POLICY, message=why)


async def find_kernel_busy_refusal(state: FabricState, request: Open, role: Role, port: Address) -> Refused | None:
    """Refuse a coordinator's lease while the kernel may be recovering the port, or pciehp is about to get its slot."""
    if role is not Role.COORDINATOR or not state.topology.kernel_recovers:
        return None
    activity = (await QueryKernelActivity((port,))).get(port, KernelActivity.IDLE)
    if activity is KernelActivity.RECOVERING:
        return make_refusal(Reason.LEASE_CONFLICT, f"the kernel is recovering or resetting {port}")
    # On other ports a hold works as in mode guard, also where the kernel's threads cannot be inspected.
    needs_certainty = state.topology.control(port).hotplug is Owner.HOLDFAST or request.kernel_lease
    if activity is KernelActivity.POSSIBLY_RECOVERING and needs_certainty:
        return make_refusal(Reason.LEASE_CONFLICT, f"the kernel may be recovering or resetting {port}")
    # A slot above may be about to lose its power, or its card.
    slots = {*state.topology.path_to_root(port), *(slot.address for slot in state.topology.hotplug_slots(port))}
    changing = (await QueryPendingChanges()).keys() & slots
    if changing:
        return make_refusal(Reason.LEASE_CONFLICT, f"{min(changing)} is changing hands")
    return await find_watchdog_refusal(state, port, Reason.LEASE_CONFLICT)


async def find_watchdog_refusal(state: FabricState, port: Address, reason: Reason) -> Refused | None:
    """Refuse a lease while the watchdog hands over one of its slots, which may remove a card or disable its link."""
    slots = await QueryWatchdogHandOvers(frozenset(slot.address for slot in state.topology.hotplug_slots(port)))
    return make_refusal(reason, f"the watchdog is returning {min(slots)} to pciehp") if slots else None


def find_second_stage_refusal(state: FabricState, request: Open, port: Address) -> Refused | None:
    """Refuse a second stage whose kernel lease has ended. Its own lease masks the slots that pciehp has."""
    if request.kernel_lease is None:
        return None
    topology = state.topology
    failed = state.lease_by_id(request.kernel_lease)
    if not topology.kernel_recovers:
        return make_refusal(Reason.POLICY, "a second-stage recovery runs only in mode protect")
    if failed is None or (failed.lease.role, failed.lease.port) != (Role.KERNEL, port):
        return make_refusal(Reason.UNKNOWN_LEASE, f"{request.kernel_lease} is not an open kernel lease on {port}")
    return None


def has_changes_to_undo(state: FabricState) -> bool:
    """Return whether a lease masks or resets, or a service or reset mechanism has been taken from the kernel.

    In mode observe, only an earlier run in another mode can have left such changes.
    """
    if state.taken_ports or state.disabled_resets:
        return True
    return any(not lease_state.lease.is_passive for lease_state in state.leases)


def may_undo(state: FabricState) -> bool:
    """Return whether mode observe may write. Nothing waits for a pending mask, because its port may never return."""
    return has_changes_to_undo(state) or bool(state.masks or state.cleared_masks)

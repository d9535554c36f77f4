"""Handle the special cases in opening a lease: a hold, a second stage and a repair.

Nothing here writes a register or the ledger, so `opening` alone has the order of those. A kind of lease makes a
difference in three other places:

- `admission_checks` refuses it.
- `rules.coverage` chooses the ports that it masks.
- `rules.driver_resets` postpones the mask of a slot whose driver may reset it.
"""

import msgspec

from holdfast.services.fabric.ledger.effects import EnumerateFunctions, QueryPendingChanges, QueryResources
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.services.fabric.rules.coverage import find_still_armed
from holdfast.services.fabric.rules.driver_resets import list_postponed_slots
from holdfast.services.fabric.rules.masking import has_pciehp, is_unmasked
from holdfast.services.fabric.rules.quarantine import functions_outside_quarantine
from holdfast.shared.pcie import Address, Function, Topology
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.config_access import read_port_view
from holdfast.shared.protocol.fabric import Lease, Open, Priority, Role
from holdfast.shared.protocol.requests import Cause
from holdfast.shared.recovery import describe_link_down_effect, is_link_down_risk

from .refresh import list_unknown_functions


class SavingRules(msgspec.Struct, frozen=True, kw_only=True):
    """The state that a lease saves. Only saved state is masked or restored."""

    saves_behind_bridges: bool
    saves_registers: bool  # if not, it saves only the identity and the error status of each function
    saves_dpc_triggers: bool  # the mask disables the triggers that were saved
    inherits_link_disable: bool  # Link Disable may be set on the port, although no lease has recorded it
    accepts_new_firmware: bool


def choose_saving_rules(request: Open, role: Role, topology: Topology) -> SavingRules:
    """Return the rules for the kind of lease that is requested."""
    is_hold = request.priority is Priority.HOLD
    is_second_stage = request.cause == Cause.SECOND_STAGE
    return SavingRules(
        # A second stage reaches nothing behind a bridge that was reset.
        saves_behind_bridges=not is_second_stage,
        # The kernel configures these functions. A restore would overwrite its values, or is forbidden by lockdown.
        saves_registers=not (is_second_stage or (is_hold and topology.locked_down)),
        # The tool of a hold takes the link down by itself, which would trigger DPC.
        saves_dpc_triggers=is_hold,
        inherits_link_disable=request.repairs_orphan,
        # Any reset may activate staged firmware, and Linux keeps such a card. The user of a hold says what may change.
        accepts_new_firmware=topology.has_kernel and role is Role.COORDINATOR and not is_hold,
    )


async def check_mask_before_reply(state: FabricState, request: Open, lease: Lease) -> Lease | Refused:
    """Read the mask of a hold back (P1). Return the lease, with any reaction that stays armed by an override.

    The mask of any other lease is read back before each write that takes a link down (`access`). That is not possible
    for a hold, because its tool resets without any further request.
    """
    if lease.priority is not Priority.HOLD:
        return lease
    if await _is_port_being_removed(state, lease):
        return make_refusal(Reason.NOT_MASKED, f"{lease.port} does not respond", lease.ref)
    if (slot := await _find_slot_with_pciehp(state, lease)) is not None:
        busy = "pciehp is busy, a process has the card open through VFIO, or /run/udev is read-only"
        return make_refusal(Reason.NOT_MASKED, f"pciehp is still bound to {slot.address}: {busy}", lease.ref)
    if (added := await find_added_function(state, lease)) is not None:
        return make_refusal(Reason.NOT_MASKED, f"the kernel has just added {added}; try again", lease.ref)
    if (uncovered := await _find_uncovered_driver(state, lease)) is not None:
        why = f"{uncovered} has a driver, but could not be read; try again, or remove it through sysfs"
        return make_refusal(Reason.NOT_MASKED, why, lease.ref)
    armed = await find_still_armed(state, lease)
    for reaction in armed:
        if is_link_down_risk(reaction) and reaction.kind not in request.overrides:
            advice = f"{describe_link_down_effect(reaction)}. To accept the risk, add --override {reaction.kind}"
            return make_refusal(Reason.NOT_MASKED, f"{reaction.description}. {advice}", lease.ref)
    return msgspec.structs.replace(lease, unmasked_reactions=(*lease.unmasked_reactions, *armed))


async def find_lent_slot_refusal(state: FabricState, lease: Lease) -> Refused | None:
    """Refuse a hold if pciehp has got one of its slots after all, for the name of a slot with the same number."""
    if lease.priority is not Priority.HOLD or not state.topology.kernel_recovers:
        return None
    changing = (await QueryPendingChanges()).keys() & {saved.port for saved in lease.slots}
    if changing or await _find_slot_with_pciehp(state, lease) is not None:
        return make_refusal(Reason.NOT_MASKED, f"a slot at or below {lease.port} is changing hands; try again")
    return None


async def is_pciehp_active(state: FabricState, slot: Function) -> bool:
    """Return whether a slot is unmasked or has pciehp bound. The latter counts even if the slot does not respond."""
    return await is_unmasked(state, slot) or await has_pciehp(state, slot)


async def _find_slot_with_pciehp(state: FabricState, lease: Lease) -> Function | None:
    """Return the first slot that the lease should have taken from pciehp, but has not. Postponed slots do not count."""
    shared = (saved for saved in lease.slots if saved.services or state.topology.kernel_recovers)
    postponed = list_postponed_slots(lease, state.topology)
    for slot in (state.topology.find(saved.port) for saved in shared if saved.port not in postponed):
        if slot is not None and await is_pciehp_active(state, slot):
            return slot
    return None


async def find_added_function(state: FabricState, lease: Lease) -> Address | None:
    """Return a function that pciehp has enumerated just before its unbind.

    The lease has not checked its users, would not unbind its driver, and would not mask it if it is a port.
    """
    unknown = await list_unknown_functions(state, lease.port)
    if not unknown:
        return None
    responding = (snapshot.function.address for snapshot in (await EnumerateFunctions(lease.port)).snapshots)
    return next((address for address in responding if address in unknown), None)


async def _find_uncovered_driver(state: FabricState, lease: Lease) -> Address | None:
    """Return a function with a driver that the lease lacks: it cannot be read, or was added after the lease opened."""
    members = functions_outside_quarantine(state.topology, lease.port, lease.quarantined)
    physical = (member.address for member in members if member.physical_function is None)
    for address in (*physical, *await list_unknown_functions(state, lease.port)):
        if not (lease.has_function(address) or (await QueryResources(address)).is_driverless):
            return address
    return None


async def _is_port_being_removed(state: FabricState, lease: Lease) -> bool:
    """Return whether a lease's slot may lack pciehp only because the kernel has removed it, with a switch."""
    port = state.topology.find(lease.port)
    if not state.topology.has_kernel or port is None or not port.hotplug_capable:
        return False
    return await read_port_view(port) is None

"""Find the masks, resets and disabled links that a tool has left behind. The registers decide (P9)."""

from typing import Final

from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.pcie import Address, Function, Owner, PortView, is_answered, is_hotplug_masked, is_orphan_mask
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.config_access import read_port_view, run_operations
from holdfast.shared.protocol.fabric import Open, Operation, PortService, Verb

from .masking import has_pciehp

# pciehp sets one of them (pcie_enable_notification). Some ports do not implement the enable for link changes.
_PRESENCE_ENABLES: Final = reg.SlotControl.PRESENCE_CHANGED_ENABLE | reg.SlotControl.ATTENTION_BUTTON_ENABLE


async def is_slot_masked(state: FabricState, slot: Function) -> bool:
    """Return whether a slot is masked as for a reset (`is_orphan_mask`). A lease or a quarantine may account for it."""
    if state.topology.control(slot.address).is_protected:  # it is polled, and has no event enabled
        return False
    view = await read_port_view(slot)
    if state.topology.control(slot.address).hotplug is Owner.HOLDFAST:
        return is_orphan_mask(view, has_lease_or_quarantine=False)
    verbs = Verb.BOUND_SERVICES, Verb.UNBOUND_SERVICES
    values = await run_operations(Operation(verb=verb, function=slot.address) for verb in verbs)
    bound, unbound = (is_answered(value) and bool(value & PortService.HOTPLUG) for value in values)
    return is_orphan_mask(view, has_lease_or_quarantine=False, pciehp_bound=bound, pciehp_unbound=unbound)


async def find_needless_repair_refusal(state: FabricState, request: Open, port: Address) -> Refused | None:
    """Refuse a repair that has nothing to clear. It would unbind pciehp, and change the settings of a healthy port."""
    if not request.repairs_orphan:
        return None
    for bridge in (function for function in state.topology.subtree(port) if function.kind.is_bridge):
        view = await read_port_view(bridge)
        if view is None or bridge.address in state.switched_off_ports:
            continue
        if view.held_down_reason or (bridge.hotplug_capable and await _lacks_enables(state, view)):
            return None
    return make_refusal(Reason.PRECONDITION_FAILED, f"nothing is masked or held down at or below {port}")


async def _lacks_enables(state: FabricState, view: PortView) -> bool:
    """Return whether a slot is masked, wholly or in part."""
    slot = view.port
    if await is_slot_masked(state, slot):
        return True
    owners = state.topology.control(slot.address)
    if owners.is_protected or not view.has_interrupt_enable:
        return False
    if owners.hotplug is Owner.HOLDFAST:
        return is_hotplug_masked(view)
    return (
        view.powered and not view.register_value(reg.SLOT_CONTROL) & _PRESENCE_ENABLES and await has_pciehp(state, slot)
    )

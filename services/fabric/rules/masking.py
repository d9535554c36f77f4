"""Mask slots. The caller saves the enables and syncs them first, or the mask could be saved as the original state."""

from collections.abc import Collection, Mapping

import msgspec

from holdfast.services.fabric.ledger.snapshot import FunctionSnapshot, make_saved_slot
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.pcie import Address, Function, Owner, Topology, is_answered
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.config_access import (
    RunOperations,
    modify_op,
    read_op,
    read_port_view,
    run_in_lockstep,
    run_operations,
)
from holdfast.shared.protocol.events import MaskedSlot
from holdfast.shared.protocol.fabric import Open, Operation, PortService, SavedSlot, Scope, Verb
from holdfast.shared.recovery import DPC_TRIGGER_ENABLES, has_native_hotplug

_MASKED_ENABLES = int(reg.MASKED_SLOT_ENABLES)
_SURPRISE_DOWN = int(reg.Uncorrectable.SURPRISE_DOWN)


async def read_slot_states_to_save(
    state: FabricState,
    slots: tuple[Function, ...],
    inherited: Mapping[Address, SavedSlot],
    *,
    firmware_owned: bool,
    repairs_orphan: bool = False,
) -> tuple[SavedSlot, ...]:
    """Return each slot's state to save: inherited if possible, else from its registers, else from its snapshot.

    `repairs_orphan`: an existing mask belongs to no lease, so all enables are saved as set.
    """
    taken = {record.port: record.services for record in state.taken_ports}

    async def read_slot(slot: Function, snapshot: FunctionSnapshot) -> SavedSlot:
        control, mask = await read_slot_mask_registers(slot)
        if repairs_orphan and control is not None:
            control = control | _MASKED_ENABLES
            mask = None if mask is None else mask & ~_SURPRISE_DOWN
        if slot.address not in taken and not await has_native_hotplug(state.topology, slot):
            errors_only = make_saved_slot(snapshot, 0, mask, firmware_owned=firmware_owned)
            return msgspec.structs.replace(errors_only, native_hotplug=False)
        owners = state.topology.control(slot.address)
        # In mode protect the ledger must list the slot, or nothing would bind pciehp again after a crash.
        stays_without_pciehp = owners.is_protected and slot.address in taken
        if owners.errors is Owner.HOLDFAST or stays_without_pciehp:
            services = 0
        elif slot.address in taken:  # closing this lease rebinds only hotplug, and only if it was taken
            services = taken[slot.address] & PortService.HOTPLUG
        else:
            services = await _read_hotplug_service(slot, include_unbound=repairs_orphan)
        return make_saved_slot(snapshot, control, mask, firmware_owned=firmware_owned, services=services)

    async def find_state(slot: Function) -> SavedSlot | None:
        earlier = inherited.get(slot.address)
        snapshot = state.snapshot_of(slot.address)
        if snapshot is None or (earlier is not None and earlier.native_hotplug):
            return earlier
        current = await read_slot(slot, snapshot)
        if earlier is None:
            return current
        if not current.native_hotplug:
            return earlier
        # The kernel had not added the port's services yet, so the earlier lease has masked only its errors.
        return msgspec.structs.replace(
            current, surprise_down_masked=earlier.surprise_down_masked, dpc_triggers=earlier.dpc_triggers
        )

    saved = await run_in_lockstep(*map(find_state, slots))
    return tuple(slot for slot in saved if slot is not None)


async def save_dpc_triggers(
    state: FabricState, slots: tuple[SavedSlot, ...], quarantined: Collection[Address]
) -> tuple[SavedSlot, ...]:
    """Add each port's DPC Trigger Enable, so that the lease clears it. An inherited value is kept."""

    async def with_triggers(slot: SavedSlot) -> SavedSlot:
        port = state.topology.get(slot.port)
        snapshot = state.snapshot_of(slot.port)
        if slot.dpc_triggers or slot.port in quarantined or not port.capabilities.dpc or snapshot is None:
            return slot
        (value,) = await run_operations((read_op(port, reg.DPC_CONTROL),))
        last_known = snapshot.saved_value_of(reg.DPC_CONTROL, port.capabilities.dpc) or 0
        control = value if is_answered(value) else last_known
        return msgspec.structs.replace(slot, dpc_triggers=control & DPC_TRIGGER_ENABLES)

    return await run_in_lockstep(*map(with_triggers, slots))


async def _read_hotplug_service(slot: Function, *, include_unbound: bool) -> int:
    """Return the HOTPLUG service bit if pciehp is bound to the slot, or with `include_unbound` if it could be."""
    verbs = (Verb.BOUND_SERVICES, Verb.UNBOUND_SERVICES) if include_unbound else (Verb.BOUND_SERVICES,)
    values = await run_operations(Operation(verb=verb, function=slot.address) for verb in verbs)
    return sum(value for value in values if is_answered(value)) & PortService.HOTPLUG


async def read_slot_mask_registers(slot: Function) -> tuple[int | None, int | None]:
    """Read Slot Control and the AER Uncorrectable Error Mask. Each is None if it is missing or does not respond."""
    operations: tuple[Operation, ...] = (read_op(slot, reg.SLOT_CONTROL),)
    if slot.capabilities.aer:
        operations += (read_op(slot, reg.UNCORRECTABLE_MASK),)
    values = [value if is_answered(value) else None for value in await run_operations(operations)]
    control = values[0]
    error_mask = values[1] if slot.capabilities.aer else None
    return control, error_mask


async def is_unmasked(state: FabricState, slot: Function) -> bool:
    """Return whether a responding slot still has a hotplug enable set, or still has pciehp bound."""
    if not await has_native_hotplug(state.topology, slot):
        return False  # the firmware's slot: `Lease.unmasked_reactions` reports it
    control, _ = await read_slot_mask_registers(slot)
    if control is None:
        return False
    if control & _MASKED_ENABLES:
        return True
    return await has_pciehp(state, slot)


async def has_pciehp(state: FabricState, slot: Function) -> bool:
    """Return whether pciehp is bound to a slot."""
    return state.topology.has_kernel and bool(await _read_hotplug_service(slot, include_unbound=False))


async def is_slot_power_changing(slot: Function) -> bool:
    """Return whether pciehp is powering a slot on or off, or is about to: its power indicator blinks.

    After a press of the attention button it blinks for 5 s, during which a second press cancels the request.
    """
    if slot.slot_capabilities is None or reg.SlotCapabilities.POWER_INDICATOR not in slot.slot_capabilities:
        return False
    control, _ = await read_slot_mask_registers(slot)
    if control is None:
        return False
    indicator = (control & reg.POWER_INDICATOR) >> reg.POWER_INDICATOR_SHIFT
    return indicator == reg.Indicator.BLINK and bool(await _read_hotplug_service(slot, include_unbound=False))


async def find_power_transition_refusal(state: FabricState, request: Open, port: Address) -> Refused | None:
    """Refuse while pciehp is powering a slot of the subtree on or off. That must finish, and not be lost (P4)."""
    if request.scope is Scope.NO_MASK or not state.topology.has_kernel:
        return None
    for slot in (below for below in state.topology.subtree(port) if below.hotplug_capable):
        if state.topology.control(slot.address).errors is Owner.KERNEL and await is_slot_power_changing(slot):
            why = (
                f"the power indicator of {slot.address} is blinking: the kernel is powering the slot on or off, "
                "or its attention button was pressed"
            )
            return make_refusal(Reason.LEASE_CONFLICT, why)
    return None


async def find_switched_off_refusal(state: FabricState, request: Open, port: Address) -> Refused | None:
    """Refuse to take a slot from pciehp that is off on request. The next bind would switch its card on."""
    if request.scope is Scope.NO_MASK:
        return None
    topology = state.topology
    for slot in (slot for slot in topology.hotplug_slots(port) if slot.address in state.switched_off_ports):
        if topology.control(slot.address).hotplug is Owner.KERNEL and not topology.children(slot.address):
            view = await read_port_view(slot)
            if view is not None and view.presence_detected:
                why = f"{slot.address} is off on request, and pciehp would switch it on again afterwards"
                return make_refusal(Reason.POLICY, f"{why}; pull its card, or run `holdfast power on {slot.address}`")
    return None


async def mask_slots(saved: tuple[SavedSlot, ...], topology: Topology) -> tuple[Address, ...]:
    """Mask every slot that responds, and return those slots. Idempotent."""
    present = [(saved_state, slot) for saved_state in saved if (slot := topology.find(saved_state.port)) is not None]
    if topology.kernel_recovers:
        # pciehp has a chosen slot while its card changes. The lease leaves it unbound, and hotplug decides afterwards.
        present = [(await _with_bound_pciehp(saved_state, slot), slot) for saved_state, slot in present]
    responded = await run_in_lockstep(
        *(mask_slot(slot, saved_state, is_protected=topology.kernel_recovers) for saved_state, slot in present)
    )
    return tuple(slot.address for (_, slot), did_respond in zip(present, responded, strict=True) if did_respond)


async def _with_bound_pciehp(saved: SavedSlot, slot: Function) -> SavedSlot:
    if saved.services or not saved.native_hotplug:
        return saved
    return msgspec.structs.replace(saved, services=await _read_hotplug_service(slot, include_unbound=False))


async def mask_slot(slot: Function, saved: SavedSlot, *, keep_enabled: int = 0, is_protected: bool = False) -> bool:
    """Clear a slot's enables except `keep_enabled`, mask Surprise Down and disable DPC. Return False on failure.

    Surprise Down is not touched if its state was not saved, because no close would restore it. A slot that is already
    masked is not written, because each write to Slot Control is a command that must complete.

    pciehp is unbound, because it would set the enables again, and it runs at every interrupt of a shared vector.
    `is_protected`: the fabric may have set Hot-Plug Interrupt Enable, from which mlxfwreset would conclude that pciehp
    is going to restore its card.
    """
    if saved.services:
        if await is_slot_power_changing(slot):
            return False  # the button has just been pressed
        await RunOperations((Operation(verb=Verb.UNBIND, function=slot.address, value=saved.services),))
    control, error_mask = await read_slot_mask_registers(slot)
    if control is None:
        return False
    operations: list[Operation] = []
    if saved.surprise_down_masked is not None and error_mask is not None and not error_mask & _SURPRISE_DOWN:
        operations.append(modify_op(slot, reg.UNCORRECTABLE_MASK, mask=_SURPRISE_DOWN, value=_SURPRISE_DOWN))
    if saved.dpc_triggers and slot.capabilities.dpc:
        operations.append(modify_op(slot, reg.DPC_CONTROL, mask=DPC_TRIGGER_ENABLES, value=0))
    enables = _MASKED_ENABLES | (reg.SlotControl.HOTPLUG_INTERRUPT_ENABLE.value if is_protected else 0)
    if saved.native_hotplug and control & enables != keep_enabled:
        operations.append(modify_op(slot, reg.SLOT_CONTROL, mask=enables, value=keep_enabled))
    if operations:
        await RunOperations(tuple(operations))
    return True


def describe_masked_slots(saved: tuple[SavedSlot, ...], responded: tuple[Address, ...]) -> tuple[MaskedSlot, ...]:
    """Return the saved state of each masked slot, for the LeaseMasked event."""
    return tuple(
        MaskedSlot(
            port=slot.port,
            saved_enables=slot.enables,
            surprise_down_was_masked=slot.surprise_down_masked,
            responded=slot.port in responded,
            native_hotplug=slot.native_hotplug,
            dpc_triggers=slot.dpc_triggers,
        )
        for slot in saved
    )

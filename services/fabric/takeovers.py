"""Mode protect: move single slots between pciehp and Holdfast.

A slot is protected while pciehp is unbound from it. It is taken once its card has settled, and handed back when the
hotplug service decides that pciehp must act. Neither needs a lease or a ledger entry: the ledger lists every slot that
may lack pciehp at any time (`protection`), and the kernel shows which ones do.

Each period of protection has its own id. Hotplug gets it with the slot's registers, and names it in its request. A
decision about one card can therefore never be applied to the next.
"""

import asyncio
from collections.abc import Collection
from itertools import groupby
from typing import Any, Final, NamedTuple

import structlog

from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.handover.protect_risks import Overrides, RiskKind, is_accepted
from holdfast.shared.handover.verdict import MAX_UNATTRIBUTED_WAIT_S
from holdfast.shared.pcie import Address, Function, Topology, is_answered
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.config_access import (
    RunOperations,
    modify_op,
    read_op,
    read_port_view,
    run_operation_groups,
    run_operations,
)
from holdfast.shared.protocol.fabric import HandOver, HeartbeatAck, KernelActivity, PortService, Role
from holdfast.shared.recovery import configuration_read_ops, is_unconfigured
from holdfast.shared.runtime import random_id

from .executor import EffectExecutor
from .hardware.interface import WatchdogStatus
from .rules.masking import is_slot_power_changing

_SETTLE_S: Final = 1.0  # without a change of its functions; a card that bounces in its slot stays with pciehp
_MAX_UDEV_WAIT_S: Final = 30.0  # udev may be busy with other devices for good
_MAX_BLINK_S: Final = 10.0  # pciehp blinks for 5 s; an indicator that does so for longer was left by a dead service
_MAX_RECORD_WAIT_S: Final = 10.0  # a hotplug service that has stalled confirms no removal
_USUAL_DELAY_S: Final = 3.0
_OVERDUE_AFTER_S: Final = 60.0
_TAKEOVER_ID_BYTES: Final = 4
_MSI_ENABLES: Final = {reg.MSI_CONTROL: reg.MsiControl.ENABLE.value, reg.MSI_X_CONTROL: reg.MSI_X_ENABLE}
_REASON_SETTLING: Final = "its card has just changed, and is getting its drivers and names"
_REASON_BLINKING: Final = "pciehp is powering it on or off"
_REASON_BUSY: Final = "a lease or a kernel operation is using it"
_REASON_TWIN: Final = "a slot with the same number is returning to pciehp, and would take its name"
_REASON_UNRECORDED: Final = "the hotplug service has yet to record the loss of its previous device"
_REASON_NO_WATCHDOG: Final = "the watchdog has not started yet"
_REASON_NOT_RELEASED: Final = "pciehp has not released it"
_REASON_BY_ACTIVITY: Final = {
    KernelActivity.RECOVERING: "the kernel is recovering or resetting it",
    KernelActivity.POSSIBLY_RECOVERING: "the kernel may be recovering it",
}

_log = structlog.get_logger()


class TakeoverDelay(NamedTuple):
    """Why an occupied slot has not been taken yet, and since which loop time."""

    reason: str
    since: float

    @property
    def is_overdue(self) -> bool:
        """Whether the reason has lasted for longer than it should."""
        return asyncio.get_running_loop().time() - self.since > _OVERDUE_AFTER_S


class SlotTakeovers:
    """Takes slots from pciehp and hands them back. Callers of the coroutines hold the lock of the slots concerned."""

    def __init__(self, executor: EffectExecutor, overrides: Overrides) -> None:
        self.slots: frozenset[Address] = frozenset()  # those that may be protected; the ledger lists them all
        self.watchdog = WatchdogStatus(is_running=False)  # at its last renewal
        self._executor = executor
        self._kernel = executor.kernel
        self._overrides = overrides
        self._id_by_slot: dict[Address, str] = {}
        self._last_interrupt_enable: dict[Address, tuple[str, int]] = {}  # by slot: its takeover and last lease then
        self._slots_with_link_enable: set[Address] = set()  # `_enable_interrupt` has set that bit too
        self._delay_by_slot: dict[Address, TakeoverDelay] = {}
        self._started_at = asyncio.get_running_loop().time()
        self._changed_at: dict[Address, float] = {}  # by slot, in loop time
        self._return_delayed_since: dict[Address, float] = {}

    def is_protected(self, slot: Address) -> bool:
        """Return whether pciehp was unbound from one of `slots` when that was last checked."""
        return slot in self._id_by_slot and slot in self.slots

    def find_delay(self, slot: Address) -> TakeoverDelay | None:
        """Return why a slot that has devices is not protected yet; None if it is, or has none."""
        if slot not in self.slots or self.is_protected(slot) or not self._executor.state.topology.children(slot):
            return None
        return self._delay_by_slot.setdefault(slot, TakeoverDelay(_REASON_SETTLING, asyncio.get_running_loop().time()))

    def has_new_delay(self) -> bool:
        """Return whether a slot has just begun to wait for its takeover."""
        now = asyncio.get_running_loop().time()
        return any(now - delay.since < _USUAL_DELAY_S for delay in filter(None, map(self.find_delay, self.slots)))

    def on_functions_changed(self, functions: Collection[Address]) -> None:
        """Record that the kernel has added or removed these functions."""
        topology = self._executor.state.topology
        now = asyncio.get_running_loop().time()
        for slot in (function for function in topology if function.hotplug_capable):
            if any(function == slot.address or slot.routes_to(function) for function in functions):
                self._changed_at[slot.address] = now
                self._delay_by_slot.pop(slot.address, None)
                self._record_card_change(slot.address)

    def _record_card_change(self, slot: Address) -> None:
        state = self._executor.state
        if state.topology.children(slot):
            self._kernel.mark_removed_card(slot, is_removed=False)
            if slot not in self.slots:
                self._kernel.forget_watchdog_removal(slot)  # the kernel service records the next card
        elif self.is_protected(slot) and not (state.leases_covering(slot) or self._is_changing_hands(slot)):
            self._kernel.mark_removed_card(slot, is_removed=True)

    def _is_changing_hands(self, slot: Address) -> bool:
        return slot in self._kernel.pending_change_ages() or self._kernel.is_watchdog_handing_over(slot)

    async def check_protection(self, slot: Address) -> str | None:
        """Check whether a slot is protected, and return the id of its takeover; None if pciehp has it.

        The watchdog binds pciehp without the fabric, and a lease leaves it unbound.
        """
        if slot not in self.slots or PortService.HOTPLUG not in await self._kernel.unbound_services(slot):
            self._id_by_slot.pop(slot, None)
        elif slot not in self._id_by_slot and slot not in self._kernel.pending_change_ages():
            self._id_by_slot[slot] = random_id(_TAKEOVER_ID_BYTES)
            self._delay_by_slot.pop(slot, None)
            _log.info("slot protected", port=str(slot))
        elif slot in self._id_by_slot and self._kernel.has_resumed_since_unbind(slot):
            await self._verify_after_resume(slot)
        return self._id_by_slot.get(slot)

    async def _verify_after_resume(self, slot: Address) -> None:
        """Do as pciehp_resume_noirq(): discard the events of a suspend, and replace the card only if it is another."""
        state = self._executor.state
        if not (state.leases_covering(slot) or state.find_quarantine(slot) or slot in self._kernel.ignored_ports()):
            del self._id_by_slot[slot]
            await self._kernel.hand_over(slot, HandOverAction.KEEP, state.topology.children(slot), wait=False)

    async def describe_port(self, port: Address) -> dict[str, Any]:
        """Return the fields that mode protect adds to the leases in a port's state."""
        takeover_id = await self.check_protection(port)
        await self._enable_interrupt(port)
        fields = {
            "takeover_id": takeover_id,
            "has_link_enable": (takeover_id is not None and port in self._slots_with_link_enable) or None,
            "watchdog_removal": self._kernel.find_watchdog_removal(port),
            "failed_recovery_age_s": self._kernel.get_failed_recovery_age(port, self._executor.state.topology),
            "kernel_reset_at": self._kernel.find_last_reset(port, self._executor.state.topology),
            "is_card_kept": False
            if port in self._kernel.pending_change_ages()
            else self._kernel.has_kept_card(port) or None,
        }
        return {name: value for name, value in fields.items() if value is not None}

    async def _enable_interrupt(self, slot: Address) -> None:
        """Set the enables of `_set_enables` after a takeover, and after each lease that may have reset the port.

        A program that resets the card clears one of them first, to keep pciehp away. Hotplug and the watchdog then keep
        away too (row K26).
        """
        state = self._executor.state
        port = state.topology.find(slot)
        if port is None or not self.is_protected(slot) or state.locked_down or state.leases_covering(slot):
            return
        path = state.topology.path_to_root(slot)
        tokens = (lease.token for lease in state.ended_leases if lease.port in path and lease.role is not Role.HOTPLUG)
        occasion = self._id_by_slot[slot], next(tokens, 0)
        if self._last_interrupt_enable.get(slot) == occasion:
            return
        self._slots_with_link_enable.discard(slot)
        if enables := await self._executor.run_command(_set_enables(port)):
            self._last_interrupt_enable[slot] = occasion
            if enables & reg.SlotControl.LINK_STATE_CHANGED_ENABLE:
                self._slots_with_link_enable.add(slot)

    # --- From pciehp ---

    def list_settled_slots(self) -> list[Address]:
        """Return the slots that are not protected although their cards have their drivers and names."""
        now = asyncio.get_running_loop().time()
        ages = {
            slot: now - self._changed_at.get(slot, self._started_at - _SETTLE_S)
            for slot in sorted(self.slots)
            if self.find_delay(slot) is not None
        }
        min_age_s = _MAX_UDEV_WAIT_S if ages and self._kernel.is_naming_devices() else _SETTLE_S
        return [slot for slot, age_s in ages.items() if age_s >= min_age_s]

    async def take_slot(self, slot: Address) -> bool:
        """Unbind pciehp unless the slot is busy. Return whether it is protected now."""
        function = self._executor.state.topology.find(slot)
        if function is None or slot not in self.slots:
            return False
        if await self.check_protection(slot) is not None:
            return True
        if slot not in self.list_settled_slots():  # the card has changed while the caller waited for the lock
            return False
        reason = await self._find_takeover_delay(function)
        delay = self._delay_by_slot.get(slot)
        now = asyncio.get_running_loop().time()
        is_left_blinking = delay is not None and delay.reason == _REASON_BLINKING and now - delay.since > _MAX_BLINK_S
        if not reason or (reason == _REASON_BLINKING and is_left_blinking):
            await self._kernel.unbind_services(slot, PortService.HOTPLUG)
            if await self.check_protection(slot) is not None:
                await self._enable_interrupt(slot)
                return True
        if delay is None or delay.reason != (reason or _REASON_NOT_RELEASED):
            self._delay_by_slot[slot] = TakeoverDelay(reason or _REASON_NOT_RELEASED, now)
        return False

    async def find_activity(self, slot: Address) -> str:
        """Describe the lease, change or recovery that keeps a slot from changing hands; empty if none does."""
        state = self._executor.state
        path = state.topology.path_to_root(slot)
        if state.leases_covering(slot) or not self._kernel.pending_change_ages().keys().isdisjoint(path):
            return _REASON_BUSY
        return _REASON_BY_ACTIVITY.get((await self._kernel.get_recovery_activity((slot,), state.topology))[slot], "")

    async def _find_takeover_delay(self, slot: Function) -> str:
        state = self._executor.state
        address = slot.address
        if not self.watchdog.is_running:
            return self.watchdog.defect or _REASON_NO_WATCHDOG
        is_unrecorded = self._kernel.find_watchdog_removal(address) is not None
        if activity := await self.find_activity(address):
            return activity
        if any(map(self._is_changing_hands, self._list_twins(address))):
            return _REASON_TWIN
        if is_unrecorded:
            delay = self._delay_by_slot.get(address)
            if delay is None or asyncio.get_running_loop().time() - delay.since < _MAX_RECORD_WAIT_S:
                return _REASON_UNRECORDED
        view = await self._executor.run_command(read_port_view(slot))
        if view is None:
            return "its port does not respond"
        if not (view.presence_detected or view.link_up) or len(await self._executor.list_subtree(address)) <= 1:
            return _REASON_SETTLING  # pciehp is removing the card, or has just done so
        card = (function.address for function in state.topology.children(address))
        accepts_vfio = is_accepted(self._overrides, state.topology.path_to_root(address), RiskKind.VFIO)
        if not accepts_vfio and self._kernel.filter_passthrough(card):
            return "its card has just been bound to a VFIO driver"  # the unbind would recreate its node
        return _REASON_BLINKING if await self._executor.run_command(is_slot_power_changing(slot)) else ""

    # --- Slots that share a number ---

    def _list_twins(self, slot: Address, *, only_earlier: bool = False) -> list[Address]:
        """Return the other slots with the same number, in the order of their first names."""
        names = self._kernel.read_slot_names()
        if slot not in names:
            return []
        group = sorted(
            (item for item in names if names[item].number == names[slot].number), key=lambda s: names[s].rank
        )
        return group[: group.index(slot)] if only_earlier else [other for other in group if other != slot]

    async def can_bind_unnoticed(self, slot: Address) -> bool:
        """Return whether pciehp could be bound to a slot now without acting on its card, and be unbound again."""
        state = self._executor.state
        function = state.topology.find(slot)
        card = state.topology.children(slot)
        if function is None or await self.find_activity(slot):
            return False
        # The slot of a VFIO card could not be taken again, and a protected card may be switched off by its driver.
        if self._kernel.filter_passthrough(below.address for below in card) or slot in self._kernel.ignored_ports():
            return False
        view = await self._executor.run_command(read_port_view(function))
        if view is None or view.contained or view.latched_changes or state.find_quarantine(slot):
            return False
        indicator = (view.register_value(reg.SLOT_CONTROL) & reg.POWER_INDICATOR) >> reg.POWER_INDICATOR_SHIFT
        # pciehp would switch a card on that has no devices, and remove devices that have no card.
        return indicator != reg.Indicator.BLINK and bool(card) == bool(view.presence_detected or view.link_up)

    async def _lend_earlier_twins(self, slot: Address) -> None:
        """Bind pciehp to the protected slots whose names this one would take. They are taken again afterwards.

        Their locks are not held. A lease that opens meanwhile checks for pciehp before it is granted.
        """
        for twin in self._list_twins(slot, only_earlier=True):
            topology = self._executor.state.topology
            is_nested = twin in topology.path_to_root(slot) or slot in topology.path_to_root(twin)
            may_lend = self.is_protected(twin) and not is_nested and await self.can_bind_unnoticed(twin)
            if may_lend and not self._executor.state.leases_covering(twin):
                self._id_by_slot.pop(twin, None)
                self._changed_at[twin] = asyncio.get_running_loop().time()
                await self._kernel.hand_over(twin, HandOverAction.KEEP, topology.children(twin))

    # --- To pciehp ---

    async def hand_over(self, request: HandOver) -> HeartbeatAck | Refused:
        """Start the hand-over that hotplug has decided on, unless the slot has changed hands since."""
        state = self._executor.state
        slot = request.port
        if state.topology.find(slot) is None:
            return make_refusal(Reason.UNKNOWN_PORT, f"no function at {slot}")
        # The kernel waits for no lease, and a pulled card must be removed while the kernel still waits for it (P8).
        lease = next((lease for lease in state.leases_covering(slot) if not lease.is_passive), None)
        if lease is not None:
            return make_refusal(Reason.LEASE_CONFLICT, f"lease {lease.id} keeps pciehp away from {slot}", lease.ref)
        switches_power = request.action in {HandOverAction.POWER_ON, HandOverAction.POWER_OFF}
        if switches_power and slot not in self.slots and request.takeover_id is None:
            return await self._switch_slot_of_pciehp(request)
        if (
            slot not in self.slots
            or slot in self._kernel.ignored_ports()
            or await self.check_protection(slot) != request.takeover_id
        ):
            return make_refusal(Reason.PRECONDITION_FAILED, f"{slot} has changed hands since it was read")
        self._kernel.mark_removed_card(slot, is_removed=False)  # hotplug leaves the slot of such a card alone
        if request.takeover_id is not None:
            await self._lend_earlier_twins(slot)
        self._id_by_slot.pop(slot, None)
        if request.action is HandOverAction.KEEP:
            self._kernel.forget_watchdog_removal(slot)
        else:
            self.on_functions_changed((slot,))
        await self._kernel.hand_over(
            slot, request.action, state.topology.children(slot), wait=False, symptom=request.symptom or None
        )
        return HeartbeatAck()

    async def _switch_slot_of_pciehp(self, request: HandOver) -> HeartbeatAck | Refused:
        """Have pciehp switch a slot that it keeps on or off."""
        slot = request.port
        if PortService.HOTPLUG not in await self._kernel.bound_services(slot):
            return make_refusal(Reason.POLICY, f"pciehp is not bound to {slot}; see `holdfast doctor`")
        await self._kernel.hand_over(slot, request.action, self._executor.state.topology.children(slot), wait=False)
        return HeartbeatAck()

    async def return_slots(self, slots: Collection[Address]) -> None:
        """Give slots back to pciehp for good, except those on which it would take a recovery for a removal."""
        topology = self._executor.state.topology
        now = asyncio.get_running_loop().time()
        delayed_since = {slot: self._return_delayed_since.get(slot, now) for slot in slots}
        self._return_delayed_since = delayed_since  # a call for other slots may replace it during the waits below
        names = self._kernel.read_slot_names() if slots else {}

        def order(slot: Address) -> tuple[int, int]:
            return -len(topology.ancestors(slot)), names[slot].rank if slot in names else 0

        # The deepest go first: pciehp above them may remove them, and Linux hangs if pciehp is bound to them meanwhile.
        # Slots that share a number get their names in the order of their binds.
        for _, batch in groupby(sorted(sorted(slots), key=order), order):
            await asyncio.gather(*(self._return_slot(slot, delayed_since[slot]) for slot in batch))

    async def _return_slot(self, slot: Address, delayed_since: float) -> None:
        state = self._executor.state
        function = state.topology.find(slot)
        if function is None or PortService.HOTPLUG not in await self._kernel.unbound_services(slot):
            return
        # The kernel's lease outlasts its recovery if the kernel service has stopped. The activity decides instead.
        is_leased = any(lease.role is not Role.KERNEL for lease in state.leases_covering(slot))
        if is_leased or state.find_quarantine(slot) or slot in self._kernel.pending_change_ages():
            return
        card = state.topology.children(slot)
        is_ignored = slot in self._kernel.ignored_ports()
        if is_ignored and not await self._executor.run_command(_is_card_switched_on(card, state.topology)):
            return
        view = await self._executor.run_command(read_port_view(function))
        activity = (await self._executor.get_recovery_activity((slot,)))[slot]
        is_overdue = asyncio.get_running_loop().time() - delayed_since > MAX_UNATTRIBUTED_WAIT_S
        if view is None or activity is KernelActivity.RECOVERING:
            return
        if is_overdue or activity is KernelActivity.IDLE:
            await self._lend_earlier_twins(slot)
            await self._kernel.hand_over(slot, HandOverAction.KEEP, card)


async def _set_enables(port: Function) -> int:
    """Set Hot-Plug Interrupt Enable, and return the enables that are set now; 0 if the port does not respond.

    Some scripts clear only the enables of the events (test_a_script_that_masks_only_the_events_keeps_its_card), so that
    of the link is set too. Its interrupt has no handler. That is harmless with MSI, but would leave INTx asserted.
    """
    if (view := await read_port_view(port)) is None:
        return 0
    enables = int(reg.SlotControl.HOTPLUG_INTERRUPT_ENABLE)
    if port.link_active_reporting and await _uses_msi(port):
        enables |= reg.SlotControl.LINK_STATE_CHANGED_ENABLE.value
    if enables & ~view.register_value(reg.SLOT_CONTROL):
        await RunOperations((modify_op(port, reg.SLOT_CONTROL, mask=enables, value=enables),))
    # Some ports ignore that bit (test_a_port_that_ignores_the_link_enable_does_not_count_as_masked).
    (control,) = await run_operations((read_op(port, reg.SLOT_CONTROL),))
    return enables & control if is_answered(control) else 0


async def _uses_msi(port: Function) -> bool:
    bits = {register: bit for register, bit in _MSI_ENABLES.items() if port.has_register(register)}
    values = await run_operations(read_op(port, register) for register in bits)
    return any(is_answered(value) and value & bit for value, bit in zip(values, bits.values(), strict=True))


async def _is_card_switched_on(card: Collection[Function], topology: Topology) -> bool:
    """Return whether the driver that has switched a card off has switched it on and restored it."""
    values = await run_operation_groups(configuration_read_ops(function, topology) for function in card)
    return all(is_answered(registers[-1]) and not is_unconfigured(registers) for registers in values)

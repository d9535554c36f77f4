"""Decide whether a slot in mode protect has to wait for a recovery by the kernel.

While the kernel may be recovering the port, hotplug defers for as long as that takes. There are two exceptions, in
which pciehp would remove the card as well: the card was pulled (P8), or the link is held down and no recovery ever
begins.

Presence Detect State may follow the link (PCIe r6.2 §7.5.3.11), so during a recovery "no card" is not proof of a pull.
It is proof if presence is known to come from pins, or if it lasts after the port has released the link.
"""

from typing import Final

import msgspec

from holdfast.shared.decision import DecisionRow, DecisionTable, when
from holdfast.shared.pcie import Address, timing
from holdfast.shared.protocol.fabric import KernelActivity, Role

from .observation import PortObservation
from .slot import LinkDownTimers, RememberedSlotState, SlotDecisionInputs
from .slot_tables import TRANSITIONAL_STATES, SlotAction

# In-band presence drops within milliseconds of the link, so presence that outlasts this comes from pins.
_OUT_OF_BAND_PRESENCE_AFTER_S: Final = 0.5
_ABSENT_AFTER_S: Final = timing.LINK_ACTIVE_MAX_S  # the kernel gives a link no longer than this after a reset
_ABANDONED_AFTER_S: Final = 4.0  # pciehp waits this long for DPC (pci_dpc_recovered)
_SAMPLE_INTERVAL_S: Final = 0.2
_MAX_SAMPLE_GAP_S: Final = 0.9  # after a longer gap, a condition is not known to have held throughout


class KernelRecoveryConditions(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs of the decision table."""

    has_devices: bool  # in the registry, or in the kernel while pciehp is unbound
    is_card_pulled: bool  # the card is certainly gone
    kernel: KernelActivity
    is_link_abandoned: bool  # the link has been held down for seconds, and the kernel runs no recovery


# A result of None leaves the decision to SLOT_ACTION_TABLE.
KERNEL_RECOVERY_TABLE: Final = DecisionTable[KernelRecoveryConditions, SlotAction | None](
    KernelRecoveryConditions,
    DecisionRow("K1", when(has_devices=True, is_card_pulled=True), SlotAction.REMOVE_NOW, "the card was removed"),
    DecisionRow("K2", when(has_devices=True, is_card_pulled=False, kernel=KernelActivity.RECOVERING),
        SlotAction.DEFER, "the kernel is recovering the port"),
    DecisionRow("K3", when(has_devices=True, is_card_pulled=False, kernel=KernelActivity.POSSIBLY_RECOVERING),
        SlotAction.DEFER, "the kernel may be recovering the port"),
    DecisionRow("K4", when(has_devices=True, is_card_pulled=False, kernel=KernelActivity.IDLE, is_link_abandoned=True),
        SlotAction.REMOVE_NOW, "the link stays down and the kernel is not recovering the port"),
    DecisionRow("K5", when(has_devices=True, is_card_pulled=False, kernel=KernelActivity.IDLE, is_link_abandoned=False),
        None),
    DecisionRow("K6", when(has_devices=False, kernel=KernelActivity.RECOVERING),
        SlotAction.DEFER, "the kernel is recovering the port"),
    DecisionRow("K7", when(has_devices=False, kernel={KernelActivity.POSSIBLY_RECOVERING, KernelActivity.IDLE}),
        None, "a recovery elsewhere must not delay a new card"),
)  # fmt: skip


def apply_kernel_recovery_table(context: SlotDecisionInputs) -> SlotDecisionInputs:
    """Return the context with one more sample of the link, and with the row that overrides SLOT_ACTION_TABLE."""
    if context.row.result in {SlotAction.LEAVE_ALONE, SlotAction.READ_AGAIN}:
        return context
    timers = _update_link_history(context.slot.link_down_timers, context.observation, context.now)
    context = context.with_slot_fields(link_down_timers=timers)
    row = _find_overriding_row(context.slot, context.observation, context.now)
    return (
        context if row is None else msgspec.structs.replace(context.with_slot_fields(suspected_removal=None), row=row)
    )


def _find_overriding_row(
    slot: RememberedSlotState, observation: PortObservation, now: float
) -> DecisionRow[SlotAction] | None:
    lease = observation.covering_lease(observation.port.address)
    if lease is not None and lease.role is not Role.KERNEL:
        return None  # a hold or a reset takes the link down on purpose
    kernel = KernelActivity.RECOVERING if lease is not None else _kernel_activity(observation)
    conditions = KernelRecoveryConditions(
        has_devices=_has_devices(slot, observation),
        is_card_pulled=_is_card_pulled(slot.link_down_timers, observation, kernel, now),
        kernel=kernel,
        is_link_abandoned=_has_lasted(slot.link_down_timers.abandoned_since, _ABANDONED_AFTER_S, now),
    )
    row = KERNEL_RECOVERY_TABLE.evaluate(conditions)
    return None if row.result is None else DecisionRow(row.name, row.cells, row.result, row.explanation)


def _update_link_history(history: LinkDownTimers, observation: PortObservation, now: float) -> LinkDownTimers:
    """Return the history with one more sample of the slot."""
    view = observation.slot_view
    continuous = now - history.sampled_at <= _MAX_SAMPLE_GAP_S
    down = not view.link_active
    held_down = bool(observation.held_down_reasons)
    unexplained = (
        _kernel_activity(observation) is KernelActivity.IDLE
        and observation.covering_lease(observation.port.address) is None
    )

    def since(before: float | None, *, holds: bool) -> float | None:
        if not holds:
            return None
        return now if before is None else before

    # Two recoveries in a row could each be sampled while its link trains, so absence must be sampled without gaps.
    absent_since = since(
        history.absent_since if continuous else None, holds=down and not held_down and not view.presence_detected
    )
    present_since = since(
        history.present_since if continuous else None, holds=down and held_down and bool(view.presence_detected)
    )
    return LinkDownTimers(
        sampled_at=now,
        absent_since=absent_since,
        present_since=present_since,
        abandoned_since=since(history.abandoned_since, holds=down and held_down and unexplained),
        has_presence_pins=history.has_presence_pins or _has_lasted(present_since, _OUT_OF_BAND_PRESENCE_AFTER_S, now),
    )


def next_sample_delay_s(slot: RememberedSlotState, observation: PortObservation) -> float | None:
    """Return the pause before a deferred slot is sampled again; None if no decision depends on the time."""
    if not _has_devices(slot, observation):
        return None
    learning = slot.link_down_timers.present_since is not None and not slot.link_down_timers.has_presence_pins
    return _SAMPLE_INTERVAL_S if learning or not observation.slot_view.presence_detected else None


def _has_devices(slot: RememberedSlotState, observation: PortObservation) -> bool:
    """Return whether the slot has devices. The registry lacks them if NATS has lost its data."""
    is_in_kernel = bool(observation.topology.children(observation.port.address))
    return slot.is_occupied or (
        is_in_kernel and observation.is_taken_from_pciehp and slot.state not in TRANSITIONAL_STATES
    )


def find_outdated_devices(observation: PortObservation) -> tuple[Address, ...]:
    """Return the registered functions that the kernel has removed, or has replaced by another that it configured."""

    def is_outdated(address: Address, differs: bool) -> bool:
        function = observation.topology.find(address)
        return function is None or (differs and function.identity != identities[address])

    identities = {device.function: device.identity for device in observation.devices}
    return tuple(
        address
        for address, finding in observation.identity_checks.items()
        if is_outdated(address, bool(finding.changed_fields))
    )


def _kernel_activity(observation: PortObservation) -> KernelActivity:
    """Return the kernel's activity. If the fabric reports none, a recovery is possible."""
    return observation.lease_list.kernel_activity or KernelActivity.POSSIBLY_RECOVERING


def _is_card_pulled(history: LinkDownTimers, observation: PortObservation, kernel: KernelActivity, now: float) -> bool:
    view = observation.slot_view
    if view.presence_detected or view.link_active or observation.is_link_up:
        return False
    if view.in_band_presence_disabled or history.has_presence_pins:
        return True
    is_unexplained = kernel is KernelActivity.IDLE and not observation.may_be_restored_by_driver
    return not observation.held_down_reasons and (
        is_unexplained or _has_lasted(history.absent_since, _ABSENT_AFTER_S, now)
    )


def _has_lasted(since: float | None, seconds: float, now: float) -> bool:
    return since is not None and now - since >= seconds

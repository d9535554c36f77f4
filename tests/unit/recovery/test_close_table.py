"""Test closing a slot: the decision table on all inputs, and the loop around it on a scripted slot."""

from itertools import count
from typing import Any

import pytest

from holdfast.shared.pcie import NO_ANSWER, Address, Capabilities, Function, Identity, Topology
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.bars import MEMORY_WINDOW_REGISTERS
from holdfast.shared.protocol.config_access import RunOperations
from holdfast.shared.protocol.events import LeaseUnmasked
from holdfast.shared.protocol.fabric import Operation, SavedFunction, SavedRegister, SavedSlot, Verb
from holdfast.shared.recovery._close import (
    MAX_CLEAR_ROUNDS,
    SLOT_CLOSE_TABLE,
    SlotCloseAction,
    SlotCloseConditions,
    verify_and_unmask_slot,
)
from tests.effect_runner import run_logic

PORT, CARD = Address.parse("00:01.0"), Address.parse("01:00.0")
SERIAL, IDENTITY = 0x148, Identity(vendor=0x8086, device=1, class_code=0x010802, revision=1, subsystem=0, serial=7)
EXPRESS, AER = 0x40, 0x100
CHANGED = int(reg.SlotStatus.PRESENCE_CHANGED | reg.SlotStatus.LINK_STATE_CHANGED)
PRESENCE_CHANGED = int(reg.SlotStatus.PRESENCE_CHANGED)
OUT_OF_BAND = int(reg.SlotControl.IN_BAND_PRESENCE_DISABLE)
ENABLES = int(reg.MASKED_SLOT_ENABLES)


def _expected_decision(condition: SlotCloseConditions) -> SlotCloseAction:
    """Restate docs/design/leases.md#closing, sentence by sentence."""
    if not condition.port_responds:
        return SlotCloseAction.SKIP
    if not condition.is_unchanged or (condition.out_of_band and condition.presence_latched):
        return SlotCloseAction.LEAVE_LATCHED
    if not condition.has_events:
        return SlotCloseAction.RESTORE_ENABLES
    return SlotCloseAction.LEAVE_LATCHED if condition.clear_rounds_exhausted else SlotCloseAction.CLEAR_AND_REREAD


def test_table_agrees_with_the_docs() -> None:
    for condition in SLOT_CLOSE_TABLE.all_inputs():
        assert SLOT_CLOSE_TABLE.evaluate(condition).result is _expected_decision(condition)


class ScriptedSlot:
    """The registers of one slot and its card. Each entry of `events` runs just before the batch with that number."""

    def __init__(self) -> None:
        self.registers: dict[tuple[Address, int], int] = {
            (PORT, reg.BRIDGE_CONTROL.offset): 0,
            (PORT, EXPRESS + reg.LINK_CONTROL.offset): 0,
            (PORT, EXPRESS + reg.SLOT_CONTROL.offset): int(reg.SlotControl.HOTPLUG_INTERRUPT_ENABLE),
            (PORT, EXPRESS + reg.SLOT_STATUS.offset): int(reg.SlotStatus.PRESENCE),
            (PORT, EXPRESS + reg.LINK_STATUS.offset): int(reg.LinkStatus.LINK_ACTIVE),
            (PORT, AER + reg.UNCORRECTABLE_STATUS.offset): 0,
            (PORT, AER + reg.UNCORRECTABLE_MASK.offset): int(reg.Uncorrectable.SURPRISE_DOWN),
            (PORT, AER + reg.CORRECTABLE_STATUS.offset): 0,
            **{(PORT, register.offset): 0 for register in MEMORY_WINDOW_REGISTERS},
        }
        self.card: Identity | None = IDENTITY
        self.command = int(reg.Command.MEMORY_SPACE)
        self.reachable = True
        self.events: dict[int, Any] = {}
        self.batch_count = 0

    @property
    def status(self) -> int:
        return self.registers[PORT, EXPRESS + reg.SLOT_STATUS.offset]

    @property
    def control(self) -> int:
        return self.registers[PORT, EXPRESS + reg.SLOT_CONTROL.offset]

    def latch(self, bits: int = CHANGED) -> None:
        self.registers[PORT, EXPRESS + reg.SLOT_STATUS.offset] |= bits

    def run(self, saved: SavedSlot, *, functions: bool = True) -> LeaseUnmasked:
        port = Function(
            PORT, reg.DeviceType.ROOT_PORT, IDENTITY, Capabilities(express=EXPRESS, aer=AER), secondary_bus=1,
            slot_capabilities=reg.SlotCapabilities.HOTPLUG_CAPABLE, link_active_reporting=True,
        )  # fmt: skip
        card = Function(CARD, reg.DeviceType.ENDPOINT, IDENTITY, Capabilities(serial_number=SERIAL), PORT)
        command = SavedRegister(offset=reg.COMMAND.offset, width=2, value=int(reg.Command.MEMORY_SPACE))
        saved_functions = (SavedFunction(address=CARD, identity=IDENTITY, registers=(command,)),) if functions else ()
        return run_logic(verify_and_unmask_slot(saved, saved_functions, Topology((port, card))), self._answer)

    def _answer(self, effect: RunOperations) -> tuple[Any, ...]:
        assert isinstance(effect, RunOperations), "closing neither waits nor notes"
        self.batch_count += 1
        self.events.pop(self.batch_count, lambda: None)()
        return tuple(self._perform(operation) for operation in effect.operations)

    def _perform(self, operation: Operation) -> Any:
        if operation.function == CARD:
            return self._read_card(operation.offset)
        if not self.reachable:
            return NO_ANSWER
        key = (operation.function, operation.offset)
        current = self.registers[key]
        if operation.verb is Verb.WRITE:  # all plain writes of close are to RW1C registers
            self.registers[key] = current & ~operation.value
        elif operation.verb is Verb.READ_MODIFY_WRITE:
            self.registers[key] = (current & ~operation.mask) | (operation.value & operation.mask)
        return self.registers[key]

    def _read_card(self, offset: int) -> Any:
        card = self.card
        if card is None:
            return NO_ANSWER
        return {
            0: card.vendor, 2: card.device, 4: self.command, 8: card.class_code << 8 | card.revision,
            0x2C: card.subsystem, **{bar.offset: 0 for bar in reg.BAR},
            SERIAL: reg.ExtendedCapabilityId.SERIAL_NUMBER, SERIAL + 4: card.serial, SERIAL + 8: 0,
        }[offset]  # fmt: skip


SAVED = SavedSlot(port=PORT, enables=ENABLES, surprise_down_masked=False)


def test_p3_the_same_card_is_drained_and_unmasked() -> None:
    slot = ScriptedSlot()
    slot.latch()
    slot.registers[PORT, AER + reg.UNCORRECTABLE_STATUS.offset] = int(reg.Uncorrectable.SURPRISE_DOWN) | 1 << 18
    closed = slot.run(SAVED)
    assert (closed.verdict, closed.rounds, closed.cleared) == (SlotCloseAction.RESTORE_ENABLES, 1, CHANGED)
    assert slot.status & CHANGED == 0
    assert slot.control == ENABLES | reg.SlotControl.HOTPLUG_INTERRUPT_ENABLE
    assert slot.registers[PORT, AER + reg.UNCORRECTABLE_STATUS.offset] == 1 << 18, "what no reset provokes stays"
    assert slot.registers[PORT, AER + reg.UNCORRECTABLE_MASK.offset] == 0


def test_p2_only_previously_set_enables_are_restored() -> None:
    slot = ScriptedSlot()
    slot.run(SavedSlot(port=PORT, enables=0x8, surprise_down_masked=True))
    assert slot.control & ENABLES == 0x8
    assert slot.registers[PORT, AER + reg.UNCORRECTABLE_MASK.offset] == reg.Uncorrectable.SURPRISE_DOWN


@pytest.mark.parametrize("card", [None, Identity(0x8086, 1, 0x010802, 1, 0, 8)])
def test_p4_swapped_or_missing_card_stays_latched_and_is_unmasked(card: Identity | None) -> None:
    slot = ScriptedSlot()
    slot.latch()
    slot.card = card
    closed = slot.run(SAVED)
    assert (closed.verdict, closed.latched, closed.row) == (SlotCloseAction.LEAVE_LATCHED, CHANGED, "C2")
    assert slot.status & CHANGED == CHANGED
    assert slot.control & ENABLES == ENABLES


def test_p4_card_reset_again_after_its_restore_is_left_to_hotplug() -> None:
    slot = ScriptedSlot()
    slot.latch()
    slot.command = 0
    closed = slot.run(SAVED)
    assert (closed.verdict, closed.latched, closed.row) == (SlotCloseAction.LEAVE_LATCHED, CHANGED, "C2")


def test_p4_out_of_band_presence_change_overrides_a_matching_identity() -> None:
    slot = ScriptedSlot()
    slot.registers[PORT, EXPRESS + reg.SLOT_CONTROL.offset] |= OUT_OF_BAND
    slot.latch(PRESENCE_CHANGED)
    assert slot.run(SAVED).row == "C3"
    assert slot.status & PRESENCE_CHANGED


def test_p4_swap_between_two_reads_is_left_to_hotplug() -> None:
    slot = ScriptedSlot()
    slot.latch()

    def swap() -> None:
        slot.card = Identity(0x8086, 1, 0x010802, 1, 0, 8)
        slot.latch()

    slot.events[3] = swap  # after the first clear, before the second read
    closed = slot.run(SAVED)
    assert (closed.verdict, closed.rounds) == (SlotCloseAction.LEAVE_LATCHED, 1)
    assert slot.status & CHANGED == CHANGED


@pytest.mark.parametrize("before", range(1, 30))
def test_p4_a_swap_between_any_two_accesses_is_seen_or_stays_latched(before: int) -> None:
    """On a real host the accesses of one batch are sequential."""
    slot, accesses = ScriptedSlot(), count(1)
    slot.latch()
    perform = slot._perform

    def swapping(operation: Operation) -> Any:
        if next(accesses) == before:
            slot.card = Identity(0x8086, 1, 0x010802, 1, 0, 8)
            slot.latch()
        return perform(operation)

    slot._perform = swapping  # type: ignore[method-assign]
    closed = slot.run(SAVED)
    assert next(accesses) > before
    assert closed.verdict is SlotCloseAction.LEAVE_LATCHED or slot.status & CHANGED == CHANGED


def test_p4_link_down_after_the_last_identity_read_is_left_to_hotplug() -> None:
    slot = ScriptedSlot()
    slot.registers[PORT, EXPRESS + reg.LINK_STATUS.offset] = 0
    assert slot.run(SAVED).verdict is SlotCloseAction.LEAVE_LATCHED


def test_relatched_events_are_cleared_at_most_five_times() -> None:
    slot = ScriptedSlot()
    slot.latch()
    slot.events = dict.fromkeys(range(1, 100), slot.latch)
    closed = slot.run(SAVED)
    assert (closed.verdict, closed.rounds, closed.row) == (SlotCloseAction.LEAVE_LATCHED, MAX_CLEAR_ROUNDS, "C8")
    assert slot.control & ENABLES == ENABLES


@pytest.mark.parametrize(
    ("present", "verdict"), [(False, SlotCloseAction.RESTORE_ENABLES), (True, SlotCloseAction.LEAVE_LATCHED)]
)
def test_empty_slot_is_restored_only_if_it_is_still_empty(present: bool, verdict: SlotCloseAction) -> None:
    slot = ScriptedSlot()
    slot.registers[PORT, EXPRESS + reg.LINK_STATUS.offset] = 0
    slot.registers[PORT, EXPRESS + reg.SLOT_STATUS.offset] = int(reg.SlotStatus.PRESENCE) if present else 0
    slot.latch(PRESENCE_CHANGED)
    assert slot.run(SAVED, functions=False).verdict is verdict


def test_unresponsive_port_has_nothing_to_restore() -> None:
    slot = ScriptedSlot()
    slot.reachable = False
    assert slot.run(SAVED).verdict is SlotCloseAction.SKIP

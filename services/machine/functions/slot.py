"""One slot: presence, attention button, latch, power and commands, as Slot Status shows them (§6.7, §7.5.3.11)."""

from functools import partial
from typing import Final

from holdfast.services.machine.registers.register_file import RegisterFile
from holdfast.services.machine.topology.specs import SlotSpec
from holdfast.shared.pcie import registers as reg

from .clock import HardwareScheduler
from .in_band_presence import InBandPresenceDetect

_SLOT_COMMAND_DURATION_S: Final = 0.002  # our choice; §6.7.3.2 allows one second


class SimulatedSlot:
    """The slot of a port. It latches status bits; `board.interrupts` decides whether they raise an interrupt."""

    def __init__(self, port: RegisterFile, spec: SlotSpec, clock: HardwareScheduler) -> None:
        self.spec = spec
        self.in_band = InBandPresenceDetect(spec, clock)
        self._port = port
        self._clock = clock
        self._fault_until = 0.0  # loop time until which the power fault re-asserts
        self._was_powered = True

    @property
    def is_powered(self) -> bool:
        """Whether the slot has power. A slot without a power controller always has."""
        return not (
            self.spec.power_controller and self._port.get_register(reg.SLOT_CONTROL) & reg.SlotControl.POWER_OFF
        )

    @property
    def presence_detect_state(self) -> bool:
        """The Presence Detect State bit of Slot Status."""
        return bool(self._port.get_register(reg.SLOT_STATUS) & reg.SlotStatus.PRESENCE)

    def detects_card(self, *, in_band: bool, has_card: bool) -> bool:
        """Return Presence Detect State: in-band, unless software has disabled that, or out-of-band (§7.5.3.11)."""
        in_band = in_band and not self._port.get_register(reg.SLOT_CONTROL) & reg.SlotControl.IN_BAND_PRESENCE_DISABLE
        return in_band or (self.spec.has_working_pins and has_card)

    def set_presence_state(self, present: bool, *, latch: bool = True) -> bool:
        """Set Presence Detect State and, with `latch`, Presence Detect Changed. Return whether it changed."""
        if present == self.presence_detect_state:
            return False
        self._port.assign_bits(reg.SLOT_STATUS, reg.SlotStatus.PRESENCE, present)
        if latch:
            self.latch_presence_changed()
        return True

    def latch_presence_changed(self) -> None:
        """Set Presence Detect Changed in Slot Status."""
        self._port.set_bits(reg.SLOT_STATUS, reg.SlotStatus.PRESENCE_CHANGED)

    def latch_link_changed(self) -> None:
        """Set Data Link Layer State Changed in Slot Status."""
        self._port.set_bits(reg.SLOT_STATUS, reg.SlotStatus.LINK_STATE_CHANGED)

    def press_button(self) -> None:
        """Set Attention Button Pressed in Slot Status."""
        self._port.set_bits(reg.SLOT_STATUS, reg.SlotStatus.ATTENTION_BUTTON_PRESSED)

    def set_mrl_open(self, is_open: bool) -> None:
        """Open or close the manually operated retention latch."""
        before = bool(self._port.get_register(reg.SLOT_STATUS) & reg.SlotStatus.MRL_OPEN)
        self._port.assign_bits(reg.SLOT_STATUS, reg.SlotStatus.MRL_OPEN, is_open)
        if is_open != before:
            self._port.set_bits(reg.SLOT_STATUS, reg.SlotStatus.MRL_CHANGED)

    def raise_power_fault(self, for_s: float | None) -> None:
        """Latch a power fault. With `for_s`, it is latched again whenever it is cleared within that time."""
        self._fault_until = 0.0 if for_s is None else self._clock.now() + for_s
        self._port.set_bits(reg.SLOT_STATUS, reg.SlotStatus.POWER_FAULT_DETECTED)

    def on_status_write(self) -> None:
        """Latch a persistent power fault again after software has written Slot Status."""
        if self.is_powered and self._clock.now() < self._fault_until:
            self._port.set_bits(reg.SLOT_STATUS, reg.SlotStatus.POWER_FAULT_DETECTED)

    def on_control_write(self) -> None:
        """Set Command Completed shortly after a write to Slot Control, if the slot supports that."""
        if self._was_powered and not self.is_powered and self.spec.late_link_event_s:
            late_event = partial(self._port.set_bits, reg.SLOT_STATUS, reg.SlotStatus.LINK_STATE_CHANGED)
            self._clock.call_later(self.spec.late_link_event_s, late_event)
        self._was_powered = self.is_powered
        if self.spec.command_completed:
            completed = partial(self._port.set_bits, reg.SLOT_STATUS, reg.SlotStatus.COMMAND_COMPLETED)
            self._clock.call_later(_SLOT_COMMAND_DURATION_S, completed)

"""One downstream port: the interaction of its link, slot, DPC and card."""

from collections.abc import Callable, Iterable
from math import inf
from typing import Final

from holdfast.services.machine.topology.specs import FunctionSpec
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg

from .clock import HardwareScheduler, Timer
from .errors import DetectedError, detect_and_report_error
from .function import SimulatedFunction
from .hang import Cure, Hang, HangSymptom
from .in_band_presence import LinkConditions
from .link import LinkState, SimulatedLink
from .slot import SimulatedSlot

CardFunctionSpecs = tuple[FunctionSpec, ...]  # all functions of a card, parents first
CardBuilder = Callable[[CardFunctionSpecs, SimulatedFunction], list[SimulatedFunction]]

# Plain integers: the conditions are checked after every change, and IntFlag operations are slow.
_LINK_DISABLE: Final = int(reg.LinkControl.LINK_DISABLE)
_SECONDARY_BUS_RESET: Final = int(reg.BridgeControl.SECONDARY_BUS_RESET)
_DPC_TRIGGER_STATUS: Final = int(reg.DpcStatus.TRIGGER)


class SimulatedPort:
    """A root port or switch downstream port. `settle` updates link and presence after any change."""

    def __init__(self, function: SimulatedFunction, clock: HardwareScheduler, build_card: CardBuilder) -> None:
        spec = function.spec
        self.function = function
        self.card: CardFunctionSpecs = ()  # the card in the slot, or the last one
        self.link = SimulatedLink(function, function.link_spec, clock, self._on_link_up)
        self.slot = SimulatedSlot(function, spec.slot, clock) if spec.slot is not None else None
        self.clock = clock
        self._build_card = build_card
        self._was_powered = True
        self._link_up_at = -inf  # loop time at which the link came up
        self._presence_timer: Timer | None = None
        self._has_bounced = False  # since the link last went down for another reason
        # Set by injections:
        self.hang: Hang | None = None
        self.is_link_cut = False
        self._injected_ready_delay_s: float | None = None  # from link up until the card responds
        self._drop_after_s = 0.0  # the link drops this long after it comes up ...
        self._drops_left: int | None = 0  # ... this many times; None: always
        self._drop_timer: Timer | None = None

    @property
    def has_card(self) -> bool:
        """Whether a card is inserted below the port."""
        return bool(self.function.children)

    @property
    def link_age_s(self) -> float:
        """The time since the link last came up."""
        return self.clock.now() - self._link_up_at

    def insert_card(self, card: CardFunctionSpecs) -> None:
        """Insert a card, in its power-on state."""
        self.card = card
        self.link.is_training_stuck = False
        self.function.children = self._build_card(card, self.function)
        self.link.attach_far_end((child, child.link_spec) for child in self.function.children)

    def remove_card(self) -> None:
        """Pull the card, which disconnects the link."""
        self.function.children = []
        self.link.attach_far_end(())

    def start_with_link_up(self) -> None:
        """Start as firmware leaves a port: the link is up if there is a card, and no event is latched."""
        if self.has_card:
            self.link.start_active()
        self._update_in_band_presence(at_once=True)
        self._set_presence_state(latch=False)

    # --- State propagation ---

    def update_link_and_slot(self) -> bool:
        """Update link and presence. Return whether anything changed, so that the other ports must be updated again."""
        held_down = self.is_link_held_down()
        powered = self._is_powered()
        # A hung link reports no Surprise Down: the recovery from that error would be the bus reset that cures it.
        held_down = held_down or self.is_hung(HangSymptom.LINK_DOWN)
        may_be_up = self.has_card and not self.is_link_cut and not held_down
        changed = False
        if self.link.state is LinkState.DOWN and may_be_up:
            self.link.start_training()
            if self.slot is not None:
                self.slot.in_band.enter_detect(self.function.link_spec.detect_s)
            changed = True
        elif self.link.state is not LinkState.DOWN and not may_be_up:
            self._handle_link_loss(may_report_error=not held_down)
            changed = True
        if self._was_powered and not powered and self.has_card:
            self.insert_card(self.card)  # power loss resets the card completely, including its sticky bits
            self.apply_cure(Cure.SLOT_POWER)
        self._was_powered = powered
        return self._update_presence() or changed

    def ready_delay_s(self, function: SimulatedFunction) -> float:
        """Return the time from a reset until a function of the card responds."""
        return function.spec.ready_delay_s if self._injected_ready_delay_s is None else self._injected_ready_delay_s

    def reset_from_upstream(self) -> None:
        """Take the link down because the port's own component is reset.

        The enables are cleared, so no interrupt occurs.
        """
        self._take_link_down()
        self._update_in_band_presence(at_once=True)
        self._set_presence_state(latch=False)

    def _is_powered(self) -> bool:
        return self.slot is None or self.slot.is_powered

    def is_link_held_down(self) -> bool:
        """Return whether software or DPC keeps the link down, in which case there is no Surprise Down (§3.2.1)."""
        return (
            not self._is_powered()
            or bool(self.function.get_register(reg.LINK_CONTROL) & _LINK_DISABLE)
            or self.function.is_secondary_bus_in_reset
            or bool(self.function.get_register(reg.DPC_STATUS) & _DPC_TRIGGER_STATUS)
            or not self._is_out_of_reset()
        )

    def _is_out_of_reset(self) -> bool:
        """Return whether the upstream link is active and the parent bridge does not assert Secondary Bus Reset."""
        above = self.function.parent
        if above is None:
            return True
        port = self.function.port_above()
        return (
            not above.get_register(reg.BRIDGE_CONTROL) & _SECONDARY_BUS_RESET
            and port is not None
            and port.link.state is LinkState.ACTIVE
        )

    def _take_link_down(self) -> None:
        if self._drop_timer is not None:
            self._drop_timer.cancel()
        self._has_bounced = False
        self.link.go_down()

    def _handle_link_loss(self, *, may_report_error: bool) -> None:
        was_active = self.link.state is LinkState.ACTIVE
        self._take_link_down()
        for child in self.function.children:
            hot_reset(child.subtree())
        if not was_active:
            return
        if self.slot is not None:
            self.slot.latch_link_changed()
        reporting = self.function.get_register(reg.LINK_CAPABILITIES) & reg.LinkCapabilities.SURPRISE_DOWN_REPORTING
        is_expected = self.slot is not None and self.slot.spec.suppresses_surprise_down
        if reporting and may_report_error and not is_expected:
            detect_and_report_error(self.function, DetectedError(uncorrectable_bits=reg.Uncorrectable.SURPRISE_DOWN))

    def _on_link_up(self) -> None:
        if self.slot is not None:
            self.slot.latch_link_changed()
        self._link_up_at = self.clock.now()
        for function in self._card_functions():
            function.ready_at = self._link_up_at + self.ready_delay_s(function)
        if self._drops_left != 0:
            self._drop_timer = self.clock.call_later(self._drop_after_s, self._drop_unstable_link)
        elif (bounce_s := self.function.link_spec.bounce_s) is not None and not self._has_bounced:
            self._drop_timer = self.clock.call_later(bounce_s, self._bounce_link)

    def _bounce_link(self) -> None:
        """Drop the link without a Surprise Down, whose recovery would make it bounce again."""
        self._handle_link_loss(may_report_error=False)
        self._has_bounced = True

    def _card_functions(self) -> Iterable[SimulatedFunction]:
        return (function for child in self.function.children for function in child.component_functions())

    # --- Presence ---

    def _update_presence(self) -> bool:
        """Update Presence Detect State now or after the slot's delay. Return whether it changed now."""
        self._update_in_band_presence()
        if self.slot is None or self.slot.spec.presence_delay_s <= 0:
            return self._set_presence_state(latch=True)
        if self._presence_timer is None and self._is_card_detected() != self.slot.presence_detect_state:
            self._presence_timer = self.clock.call_later(self.slot.spec.presence_delay_s, self._on_presence_timer)
        return False

    def _on_presence_timer(self) -> None:
        self._presence_timer = None
        self._set_presence_state(latch=True)

    def _set_presence_state(self, *, latch: bool) -> bool:
        return self.slot is not None and self.slot.set_presence_state(self._is_card_detected(), latch=latch)

    def _is_card_detected(self) -> bool:
        assert self.slot is not None
        return self.slot.detects_card(in_band=self.slot.in_band.is_set, has_card=self.has_card)

    def _update_in_band_presence(self, *, at_once: bool = False) -> None:
        if self.slot is None:
            return
        conditions = LinkConditions(
            is_active=self.link.state is LinkState.ACTIVE,
            is_held_down=self.is_link_held_down(),
            is_port_running=self._is_powered() and self._is_out_of_reset(),
            has_card=self.has_card,
            is_cut=self.is_link_cut,
        )
        self.slot.in_band.update(conditions, at_once=at_once)

    # --- Injections ---

    @property
    def is_link_unstable(self) -> bool:
        """Whether an injection drops the link after its next training."""
        return self._drops_left != 0

    @property
    def is_slow_to_respond(self) -> bool:
        """Whether an injection sets the time from link up until the card responds."""
        return self._injected_ready_delay_s is not None

    def set_link_cut(self, is_cut: bool = True) -> None:
        """Cut the link, or repair it, without changing the card's presence."""
        self.is_link_cut = is_cut

    def is_hung(self, symptom: HangSymptom) -> bool:
        """Return whether the card has hung in this way."""
        return self.hang is not None and self.hang.symptom is symptom

    def apply_cure(self, step: Cure, function: Address | None = None) -> None:
        """Record a step on one function of the card, or on all. It may end a hang."""
        if self.hang is not None:
            self.hang = self.hang.after(step, function)

    def clear_link_faults(self) -> None:
        """Undo all injected link faults, so that the link comes up and stays up."""
        self.set_link_cut(False)
        self.make_link_unstable(0.0, 0)
        self.link.restart_hung_training()

    def replace_card(self, card: CardFunctionSpecs) -> None:
        """Insert another card. This also ends an injected link instability, and a hang."""
        self.hang = None
        self.make_link_unstable(0.0, 0)
        self.insert_card(card)

    def make_link_unstable(self, after_s: float, times: int | None) -> None:
        """Drop the link `after_s` seconds after each of its next `times` trainings; with None, after every one."""
        self._drop_after_s = after_s
        self._drops_left = times
        if self._drop_timer is not None:
            self._drop_timer.cancel()

    def _drop_unstable_link(self) -> None:
        self._drops_left = None if self._drops_left is None else self._drops_left - 1
        self._handle_link_loss(may_report_error=not self.is_link_held_down())

    def set_ready_delay(self, seconds: float | None) -> None:
        """Make the card respond this many seconds after link up. If that time has passed, it responds at once."""
        self._injected_ready_delay_s = seconds
        for function in self._card_functions():
            function.ready_at = min(function.ready_at, self._link_up_at + self.ready_delay_s(function))


def hot_reset(functions: Iterable[SimulatedFunction]) -> None:
    """Apply a hot reset to these functions, and take down the links of the switch ports among them."""
    for function in functions:
        function.config_space.hot_reset()
        function.is_runtime_suspended = False
        if function.port is not None:
            function.port.reset_from_upstream()

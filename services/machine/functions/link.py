"""One link: its training, and the Link Status of both ends (§4.2, §7.5.3.6 to §7.5.3.8)."""

from collections.abc import Callable, Iterable
from enum import StrEnum
from typing import Final

from holdfast.services.machine.registers.register_file import RegisterFile
from holdfast.services.machine.topology.specs import LinkSpec
from holdfast.shared.pcie import registers as reg

from .clock import HardwareScheduler, Timer

_SECONDARY_BUS_RESET: Final = int(reg.BridgeControl.SECONDARY_BUS_RESET)


class LinkState(StrEnum):
    """The state of a simulated link."""

    DOWN = "down"  # the data link layer is inactive, and the link does not train
    TRAINING = "training"  # both ends are present and enabled; the data link layer is still inactive
    ACTIVE = "active"  # TLPs can pass


class SimulatedLink:
    """The state machine of one link. `on_up` is called when the data link layer becomes active."""

    def __init__(self, port: RegisterFile, spec: LinkSpec, clock: HardwareScheduler, on_up: Callable[[], None]) -> None:
        self.state = LinkState.DOWN
        self.is_training_stuck = False  # injected: training never completes
        self._next_training_s: float | None = None  # injected: duration of the next training
        self._rate_limits: tuple[LinkSpec, ...] = ()  # injected: the link is degraded
        self._port = port
        self._spec = spec
        self._clock = clock
        self._on_up = on_up
        self._far_end: tuple[tuple[RegisterFile, LinkSpec], ...] = ()
        self._timer: Timer | None = None
        self._is_active_bit_stale = False

    @property
    def has_training_fault(self) -> bool:
        """Whether an injection makes the next training slow or endless."""
        return self.is_training_stuck or self._next_training_s is not None

    @property
    def is_degraded(self) -> bool:
        """Whether an injection limits the speed or width."""
        return bool(self._rate_limits)

    def attach_far_end(self, far_end: Iterable[tuple[RegisterFile, LinkSpec]]) -> None:
        """Attach these functions to the far end, so that their Link Status follows the link."""
        self._far_end = tuple(far_end)

    def start_training(self) -> None:
        """Start link training. The link must be down."""
        assert self.state is LinkState.DOWN
        self.state = LinkState.TRAINING
        self._update_link_status()
        if self.is_training_stuck:
            return
        training_s = self._spec.training_s if self._next_training_s is None else self._next_training_s
        self._next_training_s = None
        self._timer = self._clock.call_later(training_s, self._on_trained)

    def retrain(self) -> None:
        """Negotiate speed and width again; the data link layer stays active (§7.5.3.7, Retrain Link)."""
        if self.state is not LinkState.ACTIVE or self._timer is not None:
            return
        self._port.set_bits(reg.LINK_STATUS, reg.LinkStatus.LINK_TRAINING)
        self._timer = self._clock.call_later(self._spec.training_s, self._on_renegotiated)

    def delay_training(self, for_s: float | None) -> None:
        """Make the next training take `for_s` seconds.

        With None it hangs until `restart_hung_training` or a new card.
        """
        self.is_training_stuck = for_s is None
        self._next_training_s = for_s

    def limit_rate(self, *limits: LinkSpec) -> None:
        """Cap the speed and width of later trainings. Without arguments, remove the cap."""
        self._rate_limits = limits

    def restart_hung_training(self) -> None:
        """Restart a training that hangs."""
        self.is_training_stuck = False
        if self.state is LinkState.TRAINING and self._timer is None:
            self.go_down()

    def go_down(self) -> None:
        """Take the link down, and cancel any training in progress."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.state is LinkState.ACTIVE:
            self._port.clear_bits(reg.DEVICE_CONTROL_2, reg.DeviceControl2.LTR_ENABLE)  # §7.5.3.16
            if self._spec.active_lag_s and self._port.get_register(reg.BRIDGE_CONTROL) & _SECONDARY_BUS_RESET:
                self._is_active_bit_stale = True
                self._clock.call_later(self._spec.active_lag_s, self._end_active_lag)
        self.state = LinkState.DOWN
        self._update_link_status()

    def start_active(self) -> None:
        """Start in the active state, as firmware leaves a link."""
        self.state = LinkState.ACTIVE
        self._update_link_status()

    def _end_active_lag(self) -> None:
        self._is_active_bit_stale = False
        self._update_link_status()

    def _on_trained(self) -> None:
        self._timer = None
        self.state = LinkState.ACTIVE
        self._update_link_status()
        self._on_up()

    def _on_renegotiated(self) -> None:
        """End a retraining. A training from DL_Down does not set Link Bandwidth Management Status (§7.5.3.8)."""
        self._timer = None
        self._port.set_bits(reg.LINK_STATUS, reg.LinkStatus.BANDWIDTH_MANAGED)
        self._update_link_status()

    def _update_link_status(self) -> None:
        """Write the state into Link Status of both ends."""
        field = reg.LINK_SPEED | reg.LINK_WIDTH
        # §7.5.3.6: without Link Active Reporting, the bit is hardwired to zero.
        reports_active = self._port.get_register(reg.LINK_CAPABILITIES) & reg.LinkCapabilities.LINK_ACTIVE_REPORTING
        bits = {
            LinkState.DOWN: 0,
            LinkState.TRAINING: int(reg.LinkStatus.LINK_TRAINING),
            LinkState.ACTIVE: int(reg.LinkStatus.LINK_ACTIVE) if reports_active else 0,
        }[LinkState.ACTIVE if self._is_active_bit_stale else self.state]
        negotiated = self._negotiated_rate()
        self._port.clear_bits(reg.LINK_STATUS, field | reg.LinkStatus.LINK_TRAINING | reg.LinkStatus.LINK_ACTIVE)
        self._port.set_bits(reg.LINK_STATUS, bits | negotiated)
        for registers, _ in self._far_end:
            registers.clear_bits(reg.LINK_STATUS, field)
            registers.set_bits(reg.LINK_STATUS, negotiated)

    def _negotiated_rate(self) -> int:
        """Return the speed and width fields: the highest that both ends, the target speed and any cap allow."""
        if self.state is not LinkState.ACTIVE:
            return 0
        ends = (self._spec, *(spec for _, spec in self._far_end), *self._rate_limits)
        target = self._port.get_register(reg.LINK_CONTROL_2) & reg.LINK_SPEED or reg.LINK_SPEED
        return min(target, *(end.speed for end in ends)) | min(end.width for end in ends) << reg.LINK_WIDTH_SHIFT

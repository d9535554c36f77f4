"""Fault injection. Each injection is validated when it is scheduled, and applied when it is due."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import structlog

from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.errors import RESET_INDUCED_UNCORRECTABLE, Severity
from holdfast.shared.protocol.requests import Inject, Injection
from holdfast.shared.text.spelling import unknown_name_message

from .board.board import SimulatedBoard
from .board.interrupts import PORT_SERVICE_NAMES
from .functions.containment import RpPioError
from .functions.errors import DetectedError, detect_and_report_error, latch_error_status, trigger_dpc
from .functions.function import SimulatedFunction
from .functions.hang import Cure, Hang, HangSymptom, list_possible_cures
from .functions.link import LinkState
from .functions.port import CardFunctionSpecs, SimulatedPort
from .functions.slot import SimulatedSlot
from .injection_notes import describe_cancellation, explain_missing_effect
from .topology.loader import make_driver_spec, make_function_spec, replace_spec_fields
from .topology.specs import DriverSpec, InvalidHardwareError, LinkSpec, parse_error_names

_RP_PIO_BITS: Final = {bit.name.lower(): bit for bit in reg.RpPio if bit.name is not None}
_DEFAULT_DPC_REASON: Final = "uncorrectable"
_DEFAULT_FLAP_DURATION_S: Final = 0.05
_ERROR_BURST_INTERVAL_S: Final = 0.01  # the board settles between two bursts of a flood
_MAX_ERRORS_PER_BURST: Final = 100  # AER has no counters, so further errors at one instant change no register
_DEFAULT_UNSTABLE_UPTIME_S: Final = 0.006  # how long an unstable link stays up
_INTERRUPT_INJECTIONS: Final = frozenset({Injection.INTERRUPT, Injection.INTERRUPT_DELAY, Injection.INTERRUPT_LOST})
_PORT_INJECTIONS: Final = frozenset(Injection) - {Injection.ERROR, Injection.DRIVER} - _INTERRUPT_INJECTIONS
_SLOT_INJECTIONS: Final = frozenset({Injection.BUTTON, Injection.POWER_FAULT, Injection.MRL})
_DPC_INJECTIONS: Final = frozenset({Injection.DPC, Injection.EDR})
_LINK_INJECTIONS: Final = frozenset({Injection.LINK_FLAP, Injection.LINK_DOWN, Injection.LINK_UP})
_HOTPLUG_INJECTIONS: Final = _SLOT_INJECTIONS | _LINK_INJECTIONS | {Injection.REMOVE, Injection.INSERT, Injection.SWAP}
_NO_LINK_NOTE: Final = "{} has no link, so it logs the error but sends nothing"
_ERROR_FIRST_ADVICE: Final = (
    "to have the report arrive after the link-down, inject interrupt_delay for aer, then the error, then link_down: "
    "`holdfast inject --file link-down-before-aer.toml`"
)
_MAX_FUNCTION_NUMBER: Final = 0xFF  # §6.13: with ARI; without it only 0 to 7 are reachable
_INJECTIONS_UNLIMITED_AT_COUNT_ZERO: Final = frozenset({Injection.UNSTABLE_LINK})

_log = structlog.get_logger()


class InvalidFieldError(InvalidHardwareError):
    """An injection is invalid whatever cards and drivers the machine has."""


class InjectionEffect(NamedTuple):
    """The fields of `Injected` that depend on the hardware."""

    note: str
    needs_recovery: bool = False


class FaultInjector:
    """Applies `Inject` requests to a board. `topology_addresses` are the functions in the topology file."""

    def __init__(self, board: SimulatedBoard, topology_addresses: frozenset[Address]) -> None:
        self.on_fault: Callable[[Address, str, str], object] = lambda *_: None  # as `FaultInjected` of the fabric
        self._board = board
        self._topology_addresses = topology_addresses
        self._trace_id = ""  # of the injection that is being applied
        self._actions: dict[Injection, Callable[[SimulatedFunction, Inject], str | None]] = {
            Injection.REMOVE: lambda target, _: _get_port(target).remove_card(),
            Injection.INSERT: self._insert_card,
            Injection.SWAP: self._swap_card,
            Injection.HANG: self._hang_card,
            Injection.LINK_FLAP: self._flap_link,
            Injection.LINK_DOWN: self._take_link_down,
            Injection.LINK_UP: lambda target, _: _get_port(target).clear_link_faults(),
            Injection.STUCK_TRAINING: lambda target, request: _get_port(target).link.delay_training(request.for_s),
            Injection.DEGRADED_LINK: self._degrade_link,
            Injection.UNSTABLE_LINK: _make_link_unstable,
            Injection.SLOW_READY: lambda target, request: _get_port(target).set_ready_delay(request.for_s),
            Injection.BUTTON: lambda target, _: _get_slot(target).press_button(),
            Injection.POWER_FAULT: lambda target, request: _get_slot(target).raise_power_fault(request.for_s),
            Injection.MRL: lambda target, request: _get_slot(target).set_mrl_open(bool(request.state)),
            Injection.ERROR: self._inject_error,
            Injection.DPC: self._trigger_dpc,
            Injection.EDR: self._notify_edr,
            Injection.INTERRUPT: self._inject_interrupt,
            Injection.INTERRUPT_DELAY: self._inject_interrupt,
            Injection.INTERRUPT_LOST: self._inject_interrupt,
        }

    def validate_and_schedule(self, request: Inject, trace_id: str = "") -> InjectionEffect:
        """Validate the request, then apply it now or after its delay. Raises InvalidHardwareError.

        If a delayed injection has no visible effect, that is logged when it is due.
        """
        try:
            _validate_fields(request)
            _validate_names(request)
        except InvalidHardwareError as error:
            raise InvalidFieldError(str(error)) from error
        target = self._resolve_target(request)
        if target is None and request.target not in self._topology_addresses:
            raise InvalidHardwareError(
                f"the simulator has no function {request.target}; `holdfast topology` lists them"
            )
        if request.what is Injection.EDR and self._board.firmware is None:
            raise InvalidHardwareError("edr needs a host with firmware_first = true in its topology file")
        if target is not None:
            _validate_target(request, target)
        if request.dry_run:
            if target is not None and request.card and request.what in {Injection.INSERT, Injection.SWAP}:
                _build_next_card(_get_port(target), request.card)
            return InjectionEffect("" if request.after_s > 0 else self._find_obstacle(request, target))
        if request.after_s > 0:
            self._board.clock.call_later(request.after_s, lambda: self._apply_delayed(request, trace_id))
            cancellation = "" if target is None else describe_cancellation(request, target, self._board.interrupts)
            return InjectionEffect(cancellation and f"when it is due, {cancellation}")
        return self._apply_and_settle(request, target, trace_id)

    def _apply_and_settle(self, request: Inject, target: SimulatedFunction | None, trace_id: str) -> InjectionEffect:
        self._trace_id = trace_id
        contained_before, messages_before = _list_error_signs(target)
        missing_effect, cancellation = self._apply_injection(request, target)
        # Errors reported to an event collector raise an interrupt there, in another tree.
        self._board.settle_and_raise_interrupts(
            None if target is None or target.event_collector is not None else target.topmost_function
        )
        contained, messages = _list_error_signs(target)
        contained -= contained_before
        is_reported = messages > messages_before and self._board.firmware is None  # that passes only containments on
        needs_recovery = bool(contained) or is_reported or request.what is Injection.EDR
        has_fatal_status = self._board.firmware is None and _leaves_fatal_status(request, target)
        needs_recovery |= has_fatal_status and target is not None and not _is_cut_off(target)
        if trace_id and (needs_recovery or has_fatal_status):
            self.on_fault(min(contained, default=request.target), trace_id, "error")
        is_change = request.what is Injection.BUTTON or (request.what in _HOTPLUG_INJECTIONS and not missing_effect)
        if trace_id and target is not None and is_change:
            self.on_fault(target.address, trace_id, "button" if request.what is Injection.BUTTON else "change")
        return InjectionEffect("; ".join(filter(None, (missing_effect, cancellation))), needs_recovery)

    def _apply_delayed(self, request: Inject, trace_id: str) -> None:
        """Apply a scheduled injection, unless the hardware has changed so that it is no longer valid."""
        log = _log.bind(what=request.what, target=str(request.target), trace_id=trace_id)
        try:
            target = self._resolve_target(request)
            if target is not None:
                _validate_target(request, target)
            if note := self._apply_and_settle(request, target, trace_id).note:
                log.info("delayed injection applied", note=note)
        except InvalidHardwareError as error:
            log.warning("injection skipped", why=str(error))

    def _find_obstacle(self, request: Inject, target: SimulatedFunction | None) -> str:
        """Return why a valid injection is impossible with the present cards and drivers; empty if it is possible."""
        kind = request.what
        if kind is Injection.DRIVER:
            is_bound = self._board.drivers.bound_drivers.get(request.target) is not None
            if request.driver and "name" not in request.driver and not is_bound:
                return f"{request.target} has no driver; to give it one, add the field `name`"
            return ""
        if target is None:
            return f"{request.target} is not present: its card has been removed"
        if kind is Injection.INSERT and _get_port(target).has_card:
            return f"{target.address} already has a card; use swap to replace it"
        if kind is not Injection.HANG:
            return ""
        if not _get_port(target).has_card:
            return f"hang needs a card; there is none below {target.address}"
        if _parse_hang(request).symptom is HangSymptom.DRIVER and not self._list_driven_functions(target, request):
            return f"{request.target} has no driver that could give up; use the reason all_ones or link_down"
        return ""

    def _apply_injection(self, request: Inject, target: SimulatedFunction | None) -> tuple[str, str]:
        """Return why it has no effect, and which earlier injection it cancels; each is empty otherwise."""
        if obstacle := self._find_obstacle(request, target):
            raise InvalidHardwareError(obstacle)
        if request.what is Injection.DRIVER:  # a driver is software, and stays when the card is removed
            self._replace_driver(request)
            return "", ""
        assert target is not None
        missing_effect = explain_missing_effect(request, target)
        cancellation = describe_cancellation(request, target, self._board.interrupts)
        return self._actions[request.what](target, request) or missing_effect, cancellation

    def _resolve_target(self, request: Inject) -> SimulatedFunction | None:
        """Return the target function. For an injection that needs a port, a device stands for the port above it."""
        function = self._board.find_function(request.target)
        while (
            request.what in _PORT_INJECTIONS
            and function is not None
            and function.port is None
            and function.parent is not None
        ):
            function = function.parent
        return function

    # --- Cards ---

    def _insert_card(self, target: SimulatedFunction, request: Inject) -> None:
        port = _get_port(target)
        port.replace_card(_build_next_card(port, request.card))

    def _swap_card(self, target: SimulatedFunction, request: Inject) -> None:
        """Replace the card instantly: the link drops and presence latches once, whatever the slot's presence delay."""
        port = _get_port(target)
        card = _build_next_card(port, request.card)
        if port.slot is not None and port.slot.presence_detect_state:
            port.slot.latch_presence_changed()
        port.remove_card()
        self._board.settle_links()
        port.replace_card(card)

    def _hang_card(self, target: SimulatedFunction, request: Inject) -> None:
        """Hang the card. If the request names one function, only that function's driver gives up."""
        port = _get_port(target)
        hang = _parse_hang(request)
        if hang.symptom is HangSymptom.DRIVER:
            hang = hang._replace(functions=self._list_driven_functions(target, request))
        port.hang = hang
        for function in hang.functions:
            self._board.drivers.give_up(function)

    def _list_driven_functions(self, port: SimulatedFunction, request: Inject) -> frozenset[Address]:
        """Return the functions with a driver: the one that the request names, or else all of the card's."""
        card = [function.address for child in port.children for function in child.component_functions()]
        named = [request.target] if request.target in card else card
        return frozenset(filter(self._board.drivers.bound_drivers.get, named))

    # --- Links ---

    def _take_link_down(self, target: SimulatedFunction, request: Inject) -> None:
        if request.for_s is None:
            _get_port(target).set_link_cut()
        else:
            self._flap_link(target, request)

    def _flap_link(self, target: SimulatedFunction, request: Inject) -> None:
        port = _get_port(target)
        trace_id = self._trace_id

        def restore_link() -> None:
            port.set_link_cut(False)
            if trace_id:  # the card may be added again, long after its removal
                self.on_fault(target.address, trace_id, "change")

        port.set_link_cut()
        self._board.clock.call_later(request.for_s or _DEFAULT_FLAP_DURATION_S, restore_link)

    def _degrade_link(self, target: SimulatedFunction, request: Inject) -> None:
        link = _get_port(target).link
        # The field's mask is its largest value, and so means no limit.
        link.limit_rate(LinkSpec(speed=request.speed or reg.LINK_SPEED, width=request.width or reg.LINK_WIDTH))
        if request.for_s is not None:
            self._board.clock.call_later(request.for_s, link.limit_rate)

    # --- Errors ---

    def _inject_error(self, target: SimulatedFunction, request: Inject) -> str:
        """Inject the error `count` times: at once, or spread evenly over `for_s`. Return why it is not reported."""
        error = _parse_error(request)
        for_s = request.for_s or 0.0
        bursts = min(request.count, max(1, int(for_s / _ERROR_BURST_INTERVAL_S)))
        clock = self._board.clock
        start = clock.now()

        def run_burst(index: int) -> str:
            if self._board.find_function(target.address) is not target:  # its card has been removed
                return ""
            if index + 1 < bursts:
                due = start + for_s * (index + 1) / bursts
                clock.call_later(max(0.0, due - clock.now()), partial(run_burst, index + 1))
            share = (request.count + index) // bursts  # sums up to the count
            return max(detect_and_report_error(target, error) for _ in range(min(share, _MAX_ERRORS_PER_BURST)))

        obstacle = run_burst(0)
        if obstacle and (note := _explain_lost_link(target)):
            return note
        if obstacle:
            return f"the error is not reported, because {obstacle}"
        if self._board.firmware is not None and not _is_contained(target):
            return "the firmware owns AER, and the simulated one passes on only errors that trigger DPC"
        if not (target.caps.aer or error.uncorrectable_bits):
            return f"{target.address} has no AER capability, so it does not record which error it has corrected"
        return "a correctable error has no other severity" if request.severity and not error.uncorrectable_bits else ""

    def _trigger_dpc(self, target: SimulatedFunction, request: Inject) -> None:
        """Trigger DPC for the requested reason.

        `names` are logged at the port, or at the sender of the error message.
        """
        reason = reg.DpcReason[(request.reason or _DEFAULT_DPC_REASON).upper()]
        received = reason in {reg.DpcReason.ERR_FATAL, reg.DpcReason.ERR_NONFATAL}
        source = (request.source or _choose_sender(target, request)) if received else target.address
        rp_pio = None
        if reason is reg.DpcReason.RP_PIO:
            status = sum({_RP_PIO_BITS[name] for name in request.names or ("memory_timeout",)})
            rp_pio = RpPioError(status, request.header)
        elif request.names:
            sender = self._board.find_function(source)
            if sender is not None:
                latch_error_status(sender, _parse_error(request))
        trigger_dpc(target, reason, source.requester_id if received else 0, rp_pio)

    def _notify_edr(self, target: SimulatedFunction, _: Inject) -> None:
        assert self._board.firmware is not None
        self._board.firmware.notify_edr(target.address)

    # --- Drivers and interrupts ---

    def _replace_driver(self, request: Inject) -> None:
        drivers = self._board.drivers
        new = make_driver_spec(drivers.bound_drivers.get(request.target), request.driver) if request.driver else None
        drivers.replace_driver(request.target, new)

    def _inject_interrupt(self, target: SimulatedFunction, request: Inject) -> None:
        interrupts = self._board.interrupts
        service = request.service
        assert service is not None
        if request.what is Injection.INTERRUPT_DELAY:
            interrupts.injected_delay_s_by_source[target.address, service] = request.for_s or 0.0
        elif request.what is Injection.INTERRUPT_LOST:
            interrupts.drop_count_by_source[target.address, service] = request.count
        else:
            interrupts.raise_service_interrupt(target, service)


def _validate_target(request: Inject, target: SimulatedFunction) -> None:
    kind = request.what
    if kind in _PORT_INJECTIONS and target.port is None:
        raise InvalidHardwareError(f"{kind} needs a port, and there is none above {target.address}")
    if kind in _SLOT_INJECTIONS and _get_port(target).slot is None:
        raise InvalidHardwareError(f"{kind} needs a slot; {target.address} has none")
    if kind is Injection.BUTTON and not _get_slot(target).spec.button:
        raise InvalidHardwareError(f"the slot of {target.address} has no attention button")
    if kind in _INTERRUPT_INJECTIONS and target.port is None and not target.spec.receives_errors:
        raise InvalidHardwareError(
            f"{kind} needs a port or an event collector; {target.address} raises no interrupts here"
        )
    if kind in _DPC_INJECTIONS and not target.spec.dpc:
        raise InvalidHardwareError(f"{kind} needs a port with the DPC capability; {target.address} has none")


def _validate_fields(request: Inject) -> None:
    kind = request.what
    for name, seconds in (("after_s", request.after_s), ("for_s", request.for_s or 0.0)):
        if not 0 <= seconds < math.inf:
            raise InvalidHardwareError(f"{name} must be a non-negative number of seconds, not {seconds}")
    if request.count < (0 if kind in _INJECTIONS_UNLIMITED_AT_COUNT_ZERO else 1):
        raise InvalidHardwareError(f"{kind} needs a count of at least 1, not {request.count}")
    if kind is Injection.ERROR and not request.names:
        raise InvalidHardwareError("error needs names, for example MalfTLP")
    if kind is Injection.MRL and request.state is None:
        raise InvalidHardwareError("mrl needs a state: true (open) or false (closed)")
    if kind in _INTERRUPT_INJECTIONS and request.service not in PORT_SERVICE_NAMES:
        raise InvalidHardwareError(f"{kind} needs a service: {', '.join(PORT_SERVICE_NAMES)}")


def _validate_names(request: Inject) -> None:
    """Check the names of errors, reasons and driver fields."""
    kind = request.what
    if kind is Injection.DPC:
        _validate_dpc_reason(request)
    elif kind is Injection.ERROR:
        _parse_error(request)
    elif kind is Injection.HANG:
        _parse_hang(request)
    elif kind is Injection.DRIVER:
        make_driver_spec(DriverSpec(name=""), request.driver)


def _parse_hang(request: Inject) -> Hang:
    """Return the hang that the request describes, without its functions. Raises InvalidHardwareError."""
    reason = (request.reason or HangSymptom.DRIVER).replace("-", "_")
    until = (request.until or Cure.BUS_RESET).replace("-", "_")
    for label, name, known in (("reason for a hang", reason, HangSymptom), ("step", until, Cure)):
        if name not in tuple(known):
            raise InvalidHardwareError(unknown_name_message(label, name, [str(member) for member in known]))
    if until not in (cures := list_possible_cures(HangSymptom(reason))):
        raise InvalidHardwareError(
            f"{until} needs a card that responds, so it cannot cure {reason}; use one of {', '.join(cures)}"
        )
    return Hang(HangSymptom(reason), Cure(until))


def _validate_dpc_reason(request: Inject) -> None:
    reasons = [reason.name.lower() for reason in reg.DpcReason]
    if (reason := request.reason or _DEFAULT_DPC_REASON) not in reasons:
        raise InvalidHardwareError(unknown_name_message("DPC reason", reason, reasons))
    if request.reason != reg.DpcReason.RP_PIO.name.lower():
        _parse_error(request)
    elif unknown := [name for name in request.names if name not in _RP_PIO_BITS]:
        raise InvalidHardwareError(unknown_name_message("rp_pio error", unknown[0], _RP_PIO_BITS))


def _parse_error(request: Inject) -> DetectedError:
    """Return the error that the request names.

    Raises InvalidHardwareError for a name that the kernel does not print.
    """
    uncorrectable, correctable = parse_error_names(request.names)
    if request.severity not in {None, Severity.FATAL, Severity.NONFATAL}:
        raise InvalidHardwareError(f"severity is fatal or nonfatal, not {request.severity!r}")
    fatal = None if request.severity is None else request.severity == Severity.FATAL
    return DetectedError(
        uncorrectable_bits=uncorrectable, correctable_bits=correctable, header=request.header, fatal=fatal
    )


def _list_error_signs(target: SimulatedFunction | None) -> tuple[set[Address], int]:
    """Return the contained ports on a function's path, and how many uncorrectable errors have reached its root."""
    path = () if target is None else (*target.path_to_root(), *filter(None, [target.event_collector]))
    contained = {item.address for item in path if item.get_register(reg.DPC_STATUS) & reg.DpcStatus.TRIGGER}
    return contained, sum(item.uncorrectable_message_count for item in path)


def _leaves_fatal_status(request: Inject, target: SimulatedFunction | None) -> bool:
    """Return whether aer will find an injected error although its message was lost, as in a reset."""
    if request.what is not Injection.ERROR or target is None or not target.caps.aer:
        return False
    unmasked = _parse_error(request).uncorrectable_bits & ~target.get_register(reg.UNCORRECTABLE_MASK)
    return bool(unmasked & target.get_register(reg.UNCORRECTABLE_SEVERITY) & ~RESET_INDUCED_UNCORRECTABLE)


def _is_cut_off(function: SimulatedFunction) -> bool:
    """Return whether a link above a function is down for another reason than a reset or a containment."""
    ports = (item.port for item in function.path_to_root() if item is not function)
    return any(
        port.is_link_cut
        or port.function.get_register(reg.SLOT_CONTROL) & reg.SlotControl.POWER_OFF
        or port.function.get_register(reg.LINK_CONTROL) & reg.LinkControl.LINK_DISABLE
        for port in ports
        if isinstance(port, SimulatedPort)
    )


def _explain_lost_link(function: SimulatedFunction) -> str:
    """Return the note for an error of a function without a link; empty if it has one."""
    above = function.port_above()
    if above is None or above.link.state is LinkState.ACTIVE:
        return ""
    note = _NO_LINK_NOTE.format(function.address)
    return f"{note}; {_ERROR_FIRST_ADVICE}" if above.is_link_cut else note


def _choose_sender(port: SimulatedFunction, request: Inject) -> Address:
    """Return the function whose message has triggered DPC: the one that the request names, or the card's first."""
    assert port.spec.bus is not None
    is_port_named = request.target == port.address
    return port.address.with_requester_id(port.spec.bus[0] << 8) if is_port_named else request.target


def _is_contained(function: SimulatedFunction) -> bool:
    """Return whether DPC has triggered at the function or above it."""
    is_triggered = bool(function.get_register(reg.DPC_STATUS) & reg.DpcStatus.TRIGGER)
    return is_triggered or (function.parent is not None and _is_contained(function.parent))


def _get_port(target: SimulatedFunction) -> SimulatedPort:
    assert isinstance(target.port, SimulatedPort), "checked when it was planned"
    return target.port


def _get_slot(target: SimulatedFunction) -> SimulatedSlot:
    slot = _get_port(target).slot
    assert slot is not None
    return slot


def _make_link_unstable(target: SimulatedFunction, request: Inject) -> None:
    after_s = _DEFAULT_UNSTABLE_UPTIME_S if request.for_s is None else request.for_s
    _get_port(target).make_link_unstable(after_s, request.count or None)


# --- Building the next card from the previous one ---


def _build_next_card(port: SimulatedPort, changes: dict[str, dict[str, Any]]) -> CardFunctionSpecs:
    """Return the card for INSERT or SWAP.

    `changes` maps function numbers to changed fields. Raises InvalidHardwareError.

    A function that the previous card did not have must be described in full, except for its address and kind. With ARI,
    function numbers continue from 8, because they include the bits of the device number (§6.13).
    """
    spec = port.function.spec
    assert spec.bus is not None
    last_functions = {
        str(below.address.requester_id & 0xFF): below for below in port.card if below.parent == spec.address
    }
    if not last_functions and not changes:
        raise InvalidHardwareError(f"{spec.address} never had a card: describe one in `card`")
    card = []
    for number in sorted({*last_functions, *changes}):
        fields = changes.get(number, {})
        if number in last_functions:
            card.append(replace_spec_fields(last_functions[number], {**fields, "present": True}))
            continue
        if not number.isdecimal() or int(number) > _MAX_FUNCTION_NUMBER:
            raise InvalidHardwareError(f"{number!r} is not a function number; use 0 to {_MAX_FUNCTION_NUMBER}")
        address = spec.address.with_requester_id(spec.bus[0] << 8 | int(number))
        card.append(
            make_function_spec({"address": str(address), "under": str(spec.address), "kind": "endpoint", **fields})
        )
    return (*card, *(below for below in port.card if below.parent != spec.address))

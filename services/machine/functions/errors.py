"""Error handling (§6.2): a function logs an error and sends a message upstream, which the root port receives.

A port with DPC intercepts its own errors and the messages from below that trigger it, and does not forward them.
"""

from dataclasses import dataclass

from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.errors import Severity

from .containment import RpPioError, enter_containment, triggers_dpc
from .function import SimulatedFunction
from .link import LinkState

_DETECTED_BIT_BY_SEVERITY = {
    Severity.CORRECTABLE: reg.DeviceStatus.CORRECTABLE_DETECTED,
    Severity.NONFATAL: reg.DeviceStatus.NONFATAL_DETECTED,
    Severity.FATAL: reg.DeviceStatus.FATAL_DETECTED,
}
_REPORTING_ENABLE_BY_SEVERITY = {
    Severity.CORRECTABLE: reg.DeviceControl.CORRECTABLE_REPORTING,
    Severity.NONFATAL: reg.DeviceControl.NONFATAL_REPORTING,
    Severity.FATAL: reg.DeviceControl.FATAL_REPORTING,
}
_SOURCE_ID_MASK = 0xFFFF


@dataclass(frozen=True, slots=True)
class DetectedError:
    """The errors that a function detects at one instant: AER status bits, and the header of the offending TLP.

    `fatal` is written to the severity register. ADVISORY_NONFATAL among the correctable bits makes the non-fatal errors
    advisory: they are logged, and at most reported as correctable (§6.2.3.2.4).
    """

    uncorrectable_bits: int = 0
    correctable_bits: int = 0
    header: tuple[int, ...] = ()
    fatal: bool | None = None


def detect_and_report_error(function: SimulatedFunction, error: DetectedError) -> str:
    """Log the error and report it. Return why a part of it reaches neither DPC nor a receiver; empty if all do."""
    unmasked = latch_error_status(function, error)
    is_masked = error.uncorrectable_bits & function.get_register(reg.UNCORRECTABLE_MASK)
    is_masked |= error.correctable_bits & function.get_register(reg.CORRECTABLE_MASK)
    obstacle = f"{function.address} masks it" if is_masked else ""
    for severity, bits in unmasked.items():
        if triggers_dpc(function.get_register(reg.DPC_CONTROL), severity, received=False):
            trigger_dpc(function, reg.DpcReason.UNCORRECTABLE)
            if not _forwards_contained_errors(function):
                continue
        if _is_reporting_enabled(function, severity, bits):
            obstacle = _send_error_message(function, severity) or obstacle
        else:
            obstacle = f"{function.address} does not have the reporting of {severity} errors enabled"
    return obstacle


def trigger_dpc(
    function: SimulatedFunction, reason: reg.DpcReason, source: int = 0, rp_pio: RpPioError | None = None
) -> None:
    """Trigger the port's DPC, and send ERR_COR if DPC ERR_COR Enable is set (§6.2.11)."""
    if (
        enter_containment(function, reason, source, rp_pio)
        and function.get_register(reg.DPC_CONTROL) & reg.DpcControl.ERR_COR_ENABLE
    ):
        function.set_bits(reg.DEVICE_STATUS, reg.DeviceStatus.CORRECTABLE_DETECTED)
        _send_error_message(function, Severity.CORRECTABLE)


def latch_error_status(function: SimulatedFunction, error: DetectedError) -> dict[Severity, int]:
    """Latch the status without reporting. Return the unmasked bits by severity, most severe first."""
    _program_severity(function, error)
    severities = _split_by_severity(function, error)
    for severity, bits in severities.items():
        function.set_bits(reg.DEVICE_STATUS, _DETECTED_BIT_BY_SEVERITY[severity] if bits else 0)
    if error.uncorrectable_bits & reg.Uncorrectable.UNSUPPORTED_REQUEST:
        function.set_bits(reg.DEVICE_STATUS, reg.DeviceStatus.UNSUPPORTED_REQUEST_DETECTED)
    _latch_uncorrectable_status(function, error)
    function.set_bits(reg.CORRECTABLE_STATUS, error.correctable_bits)
    masks = {severity: function.get_register(reg.UNCORRECTABLE_MASK) for severity in severities}
    masks[Severity.CORRECTABLE] = function.get_register(reg.CORRECTABLE_MASK)
    return {severity: bits & ~masks[severity] for severity, bits in severities.items() if bits & ~masks[severity]}


def _program_severity(function: SimulatedFunction, error: DetectedError) -> None:
    """Make the register agree with a requested severity. The next such error without one undoes that."""
    current = function.get_register(reg.UNCORRECTABLE_SEVERITY)
    bits = int(error.uncorrectable_bits)
    if function.usual_severities is None:
        if error.fatal is None:
            return
        function.usual_severities = current
    if error.fatal is None:
        wanted = function.usual_severities
    elif error.fatal:
        wanted = bits
    else:
        wanted = 0
    function.set_register(reg.UNCORRECTABLE_SEVERITY, current & ~bits | wanted & bits)


def _split_by_severity(function: SimulatedFunction, error: DetectedError) -> dict[Severity, int]:
    fatal = function.get_register(reg.UNCORRECTABLE_SEVERITY) if function.caps.aer else reg.UNCORRECTABLE_FATAL_DEFAULT
    if error.fatal is not None:
        fatal = int(error.uncorrectable_bits) if error.fatal else 0
    advisory = bool(error.correctable_bits & reg.Correctable.ADVISORY_NONFATAL)
    return {
        Severity.FATAL: error.uncorrectable_bits & fatal,
        Severity.NONFATAL: 0 if advisory else error.uncorrectable_bits & ~fatal,
        Severity.CORRECTABLE: int(error.correctable_bits),
    }


def _latch_uncorrectable_status(function: SimulatedFunction, error: DetectedError) -> None:
    """Latch the status. The first unmasked error keeps the pointer and header log until it is cleared (§6.2.4.2)."""
    before = function.get_register(reg.UNCORRECTABLE_STATUS)
    control = function.get_register(reg.AER_CONTROL)
    unmasked = error.uncorrectable_bits & ~function.get_register(reg.UNCORRECTABLE_MASK)
    if unmasked and not before >> (control & reg.FIRST_ERROR_POINTER) & 1:
        first = (unmasked & -unmasked).bit_length() - 1
        function.set_register(reg.AER_CONTROL, (control & ~reg.FIRST_ERROR_POINTER) | first)
        for register, value in zip(reg.HEADER_LOG, (*error.header, 0, 0, 0, 0), strict=False):
            function.set_register(register, value)
    function.set_bits(reg.UNCORRECTABLE_STATUS, error.uncorrectable_bits)


def _is_reporting_enabled(function: SimulatedFunction, severity: Severity, bits: int) -> bool:
    """Return whether the function may send the error message (§6.2.6, figure 6-3)."""
    function = function.physical_function or function  # a virtual function has no enables of its own
    control = function.get_register(reg.DEVICE_CONTROL)
    if severity is Severity.CORRECTABLE:
        return bool(control & _REPORTING_ENABLE_BY_SEVERITY[severity])
    if function.get_register(reg.COMMAND) & reg.Command.SERR:
        return True
    if bits == reg.Uncorrectable.UNSUPPORTED_REQUEST and not control & reg.DeviceControl.UNSUPPORTED_REQUEST_REPORTING:
        return False
    return bool(control & _REPORTING_ENABLE_BY_SEVERITY[severity])


def _send_error_message(function: SimulatedFunction, severity: Severity) -> str:
    """Pass the message upstream, bridge by bridge, until DPC intercepts it or it is dropped or received.

    An integrated endpoint sends it to its event collector, if it has one (§6.2.4.1). Return why it was dropped.
    """
    source = function.requester_id
    current = function
    while current.parent is not None:
        above = current.parent
        if above.port is not None:
            if above.port.link.state is not LinkState.ACTIVE:
                return f"the link of {above.address} is down"
            if triggers_dpc(above.get_register(reg.DPC_CONTROL), severity, received=True):
                fatal = severity is Severity.FATAL
                trigger_dpc(above, reg.DpcReason.ERR_FATAL if fatal else reg.DpcReason.ERR_NONFATAL, source)
                if not _forwards_contained_errors(above):
                    return ""
        if severity is not Severity.CORRECTABLE and not _forward_uncorrectable(above):
            return f"{above.address} does not forward errors: SERR# is disabled"
        current = above
    receiver = current if current.spec.receives_errors else current.event_collector
    if receiver is None or not receiver.caps.aer:
        return f"no root port or event collector with AER receives the errors of {function.address}"
    _receive_error_message(receiver, severity, source)
    return ""


def _forwards_contained_errors(port: SimulatedFunction) -> bool:
    """Return whether the port also forwards an error that it contains, which §6.2.11 forbids."""
    return "reports_both" in port.spec.quirks


def _forward_uncorrectable(bridge: SimulatedFunction) -> bool:
    """Latch System Error in a bridge. Return whether both SERR# enables let it forward the message (§6.2.6)."""
    bridge.set_bits(reg.SECONDARY_STATUS, reg.Status.SYSTEM_ERROR)
    lower = bridge.get_register(reg.BRIDGE_CONTROL) & reg.BridgeControl.SERR
    upper = bridge.get_register(reg.COMMAND) & reg.Command.SERR
    if lower and upper:
        bridge.set_bits(reg.STATUS, reg.Status.SYSTEM_ERROR)
    return bool(lower and upper)


def _receive_error_message(root: SimulatedFunction, severity: Severity, source: int) -> None:
    """Record the message in Root Error Status and Error Source Identification (§7.8.4.10, §7.8.4.11)."""
    bits = reg.RootErrorStatus
    status = root.get_register(reg.ROOT_ERROR_STATUS)
    sources = root.get_register(reg.ERROR_SOURCE)
    if severity is Severity.CORRECTABLE:
        if status & bits.CORRECTABLE_RECEIVED:
            status |= bits.MULTIPLE_CORRECTABLE
        else:
            sources = (sources & ~_SOURCE_ID_MASK) | source
        status |= bits.CORRECTABLE_RECEIVED
    else:
        fatal = severity is Severity.FATAL
        root.uncorrectable_message_count += 1
        if status & bits.UNCORRECTABLE_RECEIVED:
            status |= bits.MULTIPLE_UNCORRECTABLE
        else:
            sources = (sources & _SOURCE_ID_MASK) | source << 16
            status |= bits.FIRST_FATAL if fatal else 0
        status |= bits.UNCORRECTABLE_RECEIVED | (bits.FATAL_RECEIVED if fatal else bits.NONFATAL_RECEIVED)
    root.set_register(reg.ROOT_ERROR_STATUS, status)
    root.set_register(reg.ERROR_SOURCE, sources)

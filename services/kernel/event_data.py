"""Build the data of Holdfast's events from those of the kernel. No I/O."""

from collections.abc import Mapping
from typing import Final

from holdfast.shared.pcie import error_wording
from holdfast.shared.pcie.errors import (
    ErrorReport,
    Severity,
    correctable_error_names,
    dpc_reason,
    uncorrectable_error_names,
)
from holdfast.shared.pcie.registers import SlotStatus
from holdfast.shared.protocol.events import (
    ContainmentEntered,
    ErrorCorrectable,
    ErrorData,
    ErrorFatal,
    ErrorNonfatal,
    EventData,
    IgnoreReason,
    SlotIgnored,
    SlotPowerFault,
)

from .events import KernelEvent, KernelEventType

_EVENT_CLASS_BY_SEVERITY: Final[Mapping[Severity, type[ErrorData]]] = {
    Severity.CORRECTABLE: ErrorCorrectable,
    Severity.NONFATAL: ErrorNonfatal,
    Severity.FATAL: ErrorFatal,
}


def make_error_event(event: KernelEvent) -> ErrorData:
    """Build the event for a traced error. The kernel reports neither the mask nor the first error pointer."""
    assert event.address is not None
    assert event.severity is not None
    decode = correctable_error_names if event.severity is Severity.CORRECTABLE else uncorrectable_error_names
    report = ErrorReport(
        severity=event.severity, status=event.status_register, mask=0, names=decode(event.status_register)
    )
    has_status = event.status_register != 0  # zero if the function did not respond to the kernel
    return _EVENT_CLASS_BY_SEVERITY[event.severity](
        function=event.address,
        text=(event.text,),
        status=event.status_register if has_status else None,
        names=report.names,
        layer=report.layer if has_status else None,
        agent=error_wording.error_agent_name(report) if has_status else None,
        header=event.tlp_header,
    )


def make_containment_event(event: KernelEvent) -> ContainmentEntered:
    """Build the event for a logged containment."""
    reason = dpc_reason(event.status_register)
    name = None if reason is None else reason.name.lower()
    return ContainmentEntered(
        text=(event.text,), status=event.status_register, reason=name, source=event.error_source, errors=()
    )


def make_slot_event(event: KernelEvent, slot: int) -> EventData:
    """Build the event for a logged power fault, or for a link change that pciehp has ignored."""
    if event.kind is KernelEventType.POWER_FAULT:
        return SlotPowerFault(slot=slot, persistent=False, why=event.text)
    latched = int(SlotStatus.LINK_STATE_CHANGED)
    return SlotIgnored(slot=slot, latched=latched, reason=IgnoreReason.SAME_DEVICE, why=event.text)

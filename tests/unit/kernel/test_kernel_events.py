"""Translating the kernel's uevents, log lines and tracepoints."""

import pytest

from holdfast.services.kernel.event_data import make_error_event, make_slot_event
from holdfast.services.kernel.events import (
    KernelEvent,
    KernelEventType,
    parse_kmsg_record,
    parse_log_line,
    parse_trace_line,
    parse_uevent,
)
from holdfast.shared.linux import Uevent
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import ErrorCorrectable, ErrorFatal, SlotIgnored

PORT, CARD = Address.parse("00:08.0"), Address.parse("01:00.0")
TRACE = "   irq/24-aerdrv-52      [000] .....    24.767161: aer_event: "


def make_uevent(action: str, function: Address = CARD, subsystem: str = "pci", **properties: str) -> KernelEvent | None:
    path = f"/devices/pci0000:00/{PORT}" + ("" if function == PORT else f"/{function}")
    return parse_uevent(Uevent(action, path, {"SUBSYSTEM": subsystem, **properties}))


def make_kmsg_event(text: str) -> KernelEvent | None:
    return parse_log_line(parse_kmsg_record(f"6,812,29483496,-;{text}").text)


def test_p10_error_is_reported_with_the_kernels_short_names() -> None:
    message = "PCIe Bus Error: severity=Corrected, Receiver Error|Bad TLP, TLP Header=Not available"
    event = make_error_event(parse_trace_line(f"{TRACE}{CARD} {message}"))
    assert isinstance(event, ErrorCorrectable)
    assert (event.status, event.names, event.layer, event.text) == (
        0x41,
        ("RxErr", "BadTLP"),
        "Physical Layer",
        (message,),
    )


def test_events_of_devices_behind_intel_vmd_are_parsed() -> None:
    message = "PCIe Bus Error: severity=Corrected, Receiver Error, TLP Header=Not available"
    assert str(parse_trace_line(f"{TRACE}10000:e1:00.0 {message}").address) == "10000:e1:00.0"
    event = make_kmsg_event("pcieport 10000:e0:06.0: DPC: containment event, status:0x1f01 source:0x0000")
    assert str(event.address) == "10000:e0:06.0"


def test_tlp_header_and_unnamed_error_bits_are_kept() -> None:
    text = "Unsupported Request Error|0x80000000, TLP Header={0x60008010,0x10000ff,0x1000,0x9c4c0000}"
    event = parse_trace_line(f"{TRACE}{CARD} CXL Bus Error: severity=Uncorrected, non-fatal, {text}")
    assert event is not None
    assert (event.status_register, event.tlp_header) == (0x8010_0000, (0x60008010, 0x010000FF, 0x1000, 0x9C4C0000))


def test_fatal_error_of_a_function_that_does_not_respond_has_no_status() -> None:
    event = make_error_event(
        parse_trace_line(f"{TRACE}{CARD} PCIe Bus Error: severity=Fatal, , TLP Header=Not available")
    )
    assert (type(event), event.status) == (ErrorFatal, None)


def test_link_change_ignored_by_pciehp_is_reported() -> None:
    event = make_slot_event(make_kmsg_event(f"pcieport {PORT}: pciehp: Slot(1): Link Down/Up ignored"), 1)
    assert isinstance(event, SlotIgnored)
    assert "ignored" in event.why


def test_unrelated_input_yields_no_event() -> None:
    assert make_uevent("add", subsystem="net") is None
    assert make_kmsg_event("e1000e 0000:01:00.0 eth0: Hardware Error") is None
    assert parse_kmsg_record(" SUBSYSTEM=pci") is None
    assert parse_trace_line("# tracer: nop") is None


def test_lost_uevents_pciehp_unbind_and_button_press_are_events() -> None:
    assert parse_uevent(Uevent("lost")) == KernelEvent(kind=KernelEventType.EVENTS_LOST)
    assert make_uevent("unbind", PORT, "pci_express") == KernelEvent(
        kind=KernelEventType.PORT_DRIVER_CHANGED, address=PORT
    )
    assert make_kmsg_event(f"pcieport {PORT}: pciehp: Slot(1): Button press: will power off in 5 sec") == KernelEvent(
        kind=KernelEventType.BUTTON_PRESSED, address=PORT, text="pciehp: Slot(1): Button press: will power off in 5 sec"
    )


@pytest.mark.parametrize(("message", "is_logged"), [("Link Down", True), ("Card not present", False)])
def test_slot_event_records_a_logged_link_down(message: str, is_logged: bool) -> None:
    assert make_kmsg_event(f"pcieport {PORT}: pciehp: Slot(1): {message}").link_down_logged is is_logged

"""Tracking recoveries from the output of a real kernel (Linux 6.1 in a guest, and the wording of 7.3)."""

from collections.abc import Iterable

import msgspec

from holdfast.services.kernel.events import (
    KernelEvent,
    KernelEventType,
    kmsg_record_text,
    parse_log_line,
    parse_trace_line,
    parse_uevent,
)
from holdfast.services.kernel.recovery_tracker import (
    KernelRecovery,
    TrackerState,
    TrackerUpdate,
    apply_kernel_event,
)
from holdfast.shared.linux import Uevent
from holdfast.shared.pcie import Address, Capabilities, Function, Identity, Topology
from holdfast.shared.pcie.registers import DeviceType
from holdfast.shared.protocol.events import (
    ContainmentEntered,
    ContainmentReleased,
    ErrorCorrectable,
    ErrorFatal,
    SlotIgnored,
)
from holdfast.shared.protocol.records import Verdict
from holdfast.shared.protocol.requests import Cause, ChannelState

PORT, CARD, SECOND = (Address.parse(text) for text in ("00:08.0", "01:00.0", "01:00.1"))
IDENTITY = Identity(vendor=0x8086, device=0x10D3, class_code=0x020000, revision=0, subsystem=0)
TOPOLOGY = Topology(
    (
        Function(
            PORT, DeviceType.ROOT_PORT, IDENTITY, Capabilities(), secondary_bus=1, subordinate_bus=1, slot_number=1
        ),
        *(Function(one, DeviceType.ENDPOINT, IDENTITY, Capabilities(), parent=PORT) for one in (CARD, SECOND)),
    )
)
KEPT = Verdict.KEPT
TRACE = "   irq/24-aerdrv-52      [000] .....    24.767161: aer_event: "


def make_uevent(action: str, function: Address = CARD, subsystem: str = "pci", **properties: str) -> KernelEvent | None:
    path = f"/devices/pci0000:00/{PORT}" + ("" if function == PORT else f"/{function}")
    return parse_uevent(Uevent(action, path, {"SUBSYSTEM": subsystem, **properties}))


def make_error_event(text: str, function: Address = CARD) -> KernelEvent | None:
    return make_uevent("change", function, ERROR_EVENT=text, DEVICE_ONLINE="0", DRIVER="e1000e")


def make_kmsg_event(text: str) -> KernelEvent | None:
    return parse_log_line(kmsg_record_text(f"6,812,29483496,-;{text}\n SUBSYSTEM=pci\n DEVICE=+pci:{PORT}\n"))


def track_events(events: Iterable[KernelEvent | None]) -> tuple[list[TrackerUpdate], TrackerState]:
    state, updates = TrackerState(), []
    for event in events:
        assert event is not None
        updates.append(apply_kernel_event(state, event, TOPOLOGY))
        state = updates[-1].state
    return updates, state


def test_p10_error_is_reported_with_the_kernels_short_names() -> None:
    message = "PCIe Bus Error: severity=Corrected, Receiver Error|Bad TLP, TLP Header=Not available"
    (update,), _ = track_events([parse_trace_line(f"{TRACE}{CARD} {message}")])
    ((address, event),) = update.events
    assert address == CARD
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


def test_kernel_recovery_spans_from_the_first_driver_to_the_last() -> None:
    """From native-6.1.log, "AER fatal": the function did not respond, so the kernel names no error."""
    (error, begun, ended, after), state = track_events(
        [
            parse_trace_line(f"{TRACE}{CARD} PCIe Bus Error: severity=Fatal, , TLP Header=Not available"),
            make_error_event("BEGIN_RECOVERY"),
            make_error_event("SUCCESSFUL_RECOVERY"),
            make_kmsg_event(f"pcieport {PORT}: AER: device recovery successful"),
        ]
    )
    assert isinstance(error.events[0][1], ErrorFatal)
    assert error.events[0][1].status is None
    assert begun.begun == KernelRecovery(PORT, Cause.AER_FATAL, (CARD,))
    assert begun.channels == {CARD: ChannelState.FROZEN}
    assert ended.ended == KernelRecovery(PORT, Cause.AER_FATAL, (), {CARD: KEPT}, KEPT)
    assert ended.channels == {CARD: ChannelState.NORMAL}
    assert after.ended is None
    assert state.recoveries == {}


HEADING = (
    f"e1000e {CARD}: AER: PCIe Bus Error: severity=Uncorrected (Fatal), type=Inaccessible, (Unregistered Agent ID)"
)


def make_recovering_event(heading: str = HEADING) -> KernelEvent:
    reported = make_kmsg_event(heading)
    assert reported is not None
    return msgspec.structs.replace(reported, kind=KernelEventType.RECOVERY_TIMER_EXPIRED)


def test_p6_recovery_that_needs_a_reset_starts_at_its_error() -> None:
    """Before Linux 6.18, no uevent reports such a recovery until it has ended."""
    updates, state = track_events(
        [
            make_kmsg_event(HEADING),
            make_recovering_event(),
            make_kmsg_event(f"pcieport {PORT}: AER: device recovery successful"),
            make_error_event("SUCCESSFUL_RECOVERY"),
        ]
    )
    assert [update.begun for update in updates] == [None, KernelRecovery(PORT, Cause.AER_FATAL, (CARD,)), None, None]
    assert [update.ended for update in updates] == [
        None,
        None,
        KernelRecovery(PORT, Cause.AER_FATAL, (), {CARD: KEPT}, KEPT),
        None,
    ]
    assert state.recoveries == {}


def test_recovery_without_a_reset_is_reported_once() -> None:
    updates, state = track_events(
        [
            make_kmsg_event(HEADING),
            make_kmsg_event(f"pcieport {PORT}: AER: device recovery successful"),
            make_error_event("BEGIN_RECOVERY"),
            make_error_event("SUCCESSFUL_RECOVERY"),
            make_recovering_event(),
        ]
    )
    assert [update.begun is not None for update in updates] == [False, False, True, False, False]
    assert state == TrackerState(last_cause_by_port={PORT: Cause.AER_FATAL})


def test_a_correctable_error_begins_no_recovery() -> None:
    assert (
        make_kmsg_event(f"e1000e {CARD}: PCIe Bus Error: severity=Correctable, type=Physical Layer, (Receiver ID)")
        is None
    )


def test_a_recovery_of_two_functions_ends_with_the_second() -> None:
    updates, state = track_events(
        make_error_event(action, update)
        for action in ("BEGIN_RECOVERY", "SUCCESSFUL_RECOVERY")
        for update in (CARD, SECOND)
    )
    assert [update.begun is not None for update in updates] == [True, False, False, False]
    assert [update.ended is not None for update in updates] == [False, False, False, True]
    assert state.recoveries == {}


def test_containment_that_loses_the_device_lasts_until_kernel_gives_up() -> None:
    """On kernels without EDR, pciehp removes the card, and the DPC driver waits for it for another minute."""
    updates, state = track_events(
        [
            make_kmsg_event(f"pcieport {PORT}: DPC: containment event, status:0x1f05 source:0x0100"),
            make_error_event("FAILED_RECOVERY"),
            make_uevent("remove"),
            make_kmsg_event(f"pcieport {PORT}: AER: device recovery failed"),
        ]
    )
    ((_, entered),) = updates[0].events
    assert isinstance(entered, ContainmentEntered)
    assert (entered.status, entered.reason, entered.source) == (0x1F05, "err_fatal", CARD)
    assert updates[0].begun == KernelRecovery(PORT, Cause.DPC)
    assert updates[1].begun is updates[2].ended is None
    assert updates[3].ended == KernelRecovery(PORT, Cause.DPC, (), {CARD: Verdict.REMOVED}, Verdict.FAILED)
    assert updates[3].events == ()
    assert state.recoveries == {}


def test_recovered_containment_is_reported_as_released() -> None:
    updates, _ = track_events(
        [
            make_kmsg_event(f"pcieport {PORT}: DPC: containment event, status:0x1f01 source:0x0000"),
            make_kmsg_event(f"pcieport {PORT}: AER: device recovery successful"),
        ]
    )
    assert updates[1].events == ((PORT, ContainmentReleased(released="dpc")),)


def test_containing_port_is_not_awaited_as_a_driver() -> None:
    heading = f"pcieport {PORT}: PCIe Bus Error: severity=Uncorrectable (Fatal), type=Transaction Layer, (Receiver ID)"
    contained = make_kmsg_event(f"pcieport {PORT}: DPC: containment event, status:0x1f01 source:0x0000")
    updates, state = track_events([contained, make_kmsg_event(heading), make_recovering_event(heading)])
    assert state.recoveries == {PORT: KernelRecovery(PORT, Cause.DPC)}
    assert updates[2].channels == {}


def test_link_change_ignored_by_pciehp_is_reported() -> None:
    (update,), _ = track_events([make_kmsg_event(f"pcieport {PORT}: pciehp: Slot(1): Link Down/Up ignored")])
    ((_, event),) = update.events
    assert isinstance(event, SlotIgnored)
    assert "ignored" in event.why


def test_unrelated_input_yields_no_event() -> None:
    assert make_uevent("add", subsystem="net") is None
    assert make_kmsg_event("e1000e 0000:01:00.0 eth0: Hardware Error") is None
    assert parse_trace_line("# tracer: nop") is None


def test_lost_uevents_pciehp_unbind_and_button_press_are_events() -> None:
    assert parse_uevent(Uevent("lost")) == KernelEvent(kind=KernelEventType.EVENTS_LOST)
    assert make_uevent("unbind", PORT, "pci_express") == KernelEvent(
        kind=KernelEventType.PORT_DRIVER_CHANGED, address=PORT
    )
    assert make_kmsg_event(f"pcieport {PORT}: pciehp: Slot(1): Button press: will power off in 5 sec") == KernelEvent(
        kind=KernelEventType.BUTTON_PRESSED, address=PORT, text="pciehp: Slot(1): Button press: will power off in 5 sec"
    )

"""The text of each event, for `logs` and for `watch`."""

from typing import Any

import msgspec
import pytest

from holdfast.shared.history.text import EVENT_FORMATS, format_event, get_event_reason, is_notable
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.protocol import events
from holdfast.shared.protocol.events import EVENT_DATA_CLASSES, Event, EventType, MaskedSlot, RegisterAccess
from holdfast.shared.protocol.fabric import Role, Verb, Verdict
from holdfast.shared.protocol.requests import ChannelState, SlotState, Vote
from tests.unit.console.event_factory import PORT, build_event

CARD = Address.parse("0000:01:00.0")


def test_p10_every_event_type_has_a_text() -> None:
    assert set(EVENT_FORMATS) == set(EVENT_DATA_CLASSES.values())


def test_p10_event_with_unexpected_data_still_has_a_text() -> None:
    """A service of another version may send more or fewer fields."""
    payloads: tuple[dict[str, Any], ...] = ({}, {"why": "because"}, {"waiting": 1, "operations": [1], "names": 3})
    for event_type in EventType:
        for data in payloads:
            event = msgspec.structs.replace(build_event(events.LinkUp), what=event_type, data=data)
            assert str(PORT) in format_event(event), event_type
            if "why" in data and event.read(EVENT_DATA_CLASSES[event_type]) is None:  # undecodable data is printed raw
                assert "because" in format_event(event), event_type


@pytest.mark.parametrize(
    ("told", "text"),
    [
        (build_event(events.LeaseExecuted, operations=(
            RegisterAccess(verb=Verb.WRITE, function=PORT, offset=0x158, width=2, value=9),
            RegisterAccess(verb=Verb.WRITE, function=CARD, offset=4, width=2, value=None),
            RegisterAccess(verb=Verb.ENUMERATE, function=PORT, value=2))),
         f"{PORT}: {PORT} 0x158 = 0x9, {CARD} 0x4 = no response, 2 functions found below {PORT}"),
        (build_event(events.LeaseAcknowledged, verb=Verb.WRITE, function=CARD, offset=16, width=4, value=1),
         f"{CARD}: error status 0x1 cleared at 0x10"),
        (build_event(events.LeaseRefused, command="open", role=Role.HOTPLUG, reason="held",
                     why="recovery r-1 comes first"),
         f"{PORT}: open request from hotplug refused: recovery r-1 comes first"),
        (build_event(events.LeaseRefused, command="clientbeat", role=Role.OPERATOR, why="the lease was preempted"),
         f"{PORT}: heartbeat from operator refused: the lease was preempted"),
        (build_event(events.LeasePreempted, lease="slot-1", successor="r-1"), f"{PORT}: lease slot-1 preempted by r-1"),
        (build_event(events.LeaseOpened, cause="aer_fatal"), f"{PORT}: lease granted for fatal AER recovery"),
        (build_event(events.DeviceChannel, function=CARD, before=ChannelState.NORMAL, to=ChannelState.FROZEN,
                     why="a lease covers it"),
         f"{CARD}: I/O channel normal → frozen: a lease covers it"),
        (build_event(events.RecoveryProgress, step="ready", waiting=(CARD,), waited_s=1.001),
         f"{PORT}: waiting for {CARD}, 1.0 s so far"),
        (build_event(events.RecoveryProgress, step="reset", skipped="containment was the reset"),
         f"{PORT}: reset step skipped: containment was the reset"),
        (build_event(events.SlotChanged, before=SlotState.ON, to=SlotState.POWER_OFF, why="the link is down"),
         f"{PORT}: slot state on → power off: the link is down"),
        (build_event(events.RecoveryEscalated, because="need_reset"),
            (f"{PORT}: escalated to a reset: a driver returned "
            "need_reset")),
        (build_event(events.RecoveryErrors, names=("SDES",)), f"{PORT}: AER status read after recovery (SDES)"),
        (build_event(events.LeaseFirmwareAnswered, status=0x80), f"{PORT}: reported success to the firmware (_OST)"),
        (build_event(events.LeaseFirmwareAnswered, status=0x81), f"{PORT}: reported failure to the firmware (_OST)"),
        (build_event(events.QuarantineEntered, why="unstable_link"), f"{PORT}: quarantined: unstable link"),
        (build_event(events.QuarantineReleased, by="operator"), f"{PORT}: released from quarantine by operator"),
        (build_event(events.RecoveryVote, function=CARD, driver="mlx5_core", step="error_detected",
                     vote=Vote.NEED_RESET,
              duration_s=2.381, answered=True), f"{CARD}: mlx5_core: error_detected returned need_reset after 2.38 s"),
        (build_event(events.LeaseMasked, slots=(MaskedSlot(port=CARD, saved_enables=8, surprise_down_was_masked=None,
              responded=True),)), f"{PORT}: hotplug interrupts masked on {CARD}"),
        (build_event(events.RecoveryClosed, verdicts={"0000:01:00.1": Verdict.KEPT, "0000:01:00.0": Verdict.KEPT}),
         f"{PORT}: recovery ended: 0000:01:00.0 kept, 0000:01:00.1 kept"),
        (build_event(events.RecoveryClosed, lease="r-1", preempted_by="r-2"),
         f"{PORT}: recovery of lease r-1 continues under lease r-2"),
        (build_event(events.RecoveryProgress, step="link", retrain=True), f"{PORT}: retraining the link"),
        (build_event(events.RecoveryProgress, step="link", state="no_link"), f"{PORT}: link did not come up"),
        (build_event(events.RecoveryVote, step="resume", duration_s=60.0),
            (f"{PORT}: driver: resume timed out after "
            "60.00 s")),
        (build_event(events.LeaseUnmasked, verdict="restore"),
            (f"{PORT}: hotplug interrupts unmasked; no events "
            "pending")),
        (build_event(events.LeaseUnmasked, verdict="leave", latched=8, because="x y"),
         f"{PORT}: hotplug interrupts unmasked; events pending: x y"),
        (build_event(events.LeaseUnmasked, verdict="drop", because="x y"),
         f"{PORT}: cannot unmask the port: x y"),
        (build_event(events.LeaseMasked, slots=(MaskedSlot(port=CARD, saved_enables=8, surprise_down_was_masked=None,
              responded=False),)), f"{PORT}: no response from {CARD}, to be restored with hotplug masked"),
    ],
)  # fmt: skip
def test_event_text_is_one_sentence_with_its_reason(told: Event, text: str) -> None:
    assert format_event(told) == text


def test_watch_omits_bookkeeping_and_functions_without_a_driver() -> None:
    assert not is_notable(build_event(events.LeaseExecuted))
    assert not is_notable(build_event(events.RecoveryVote, driver=None))
    assert is_notable(build_event(events.RecoveryVote, driver="nvme"))


def test_most_specific_reason_is_chosen() -> None:
    ignored = events.ErrorIgnored(
        reason=events.IgnoreReason.STALE, why="older than the service", severity=Severity.FATAL, functions=()
    )
    assert get_event_reason(ignored) == "older than the service"
    assert get_event_reason(build_event(events.LeaseOpened).read(events.LeaseOpened)) is None


@pytest.mark.parametrize("kind", EVENT_FORMATS, ids=lambda kind: kind.event_type)
def test_every_format_uses_only_fields_of_its_event(kind: type[events.EventData]) -> None:
    """Templates and lambdas name fields where the type checker cannot see them."""
    assert format_event(build_event(kind)).startswith(f"{PORT}: ")

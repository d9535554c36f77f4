"""Which earlier faults belong to a recovery."""

from datetime import timedelta

import msgspec
import pytest

from holdfast.shared.history.chronology import order_events
from holdfast.shared.history.lease_summaries import RecentActivity
from holdfast.shared.history.outage import find_outage_start
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.protocol import events
from holdfast.shared.protocol.events import Event, IgnoreReason
from tests.unit.console.event_factory import START_TIME, build_event

ERROR = build_event(events.ErrorNonfatal, 10.0, lease=None)


@pytest.mark.parametrize(
    ("earlier", "start_s"),
    [
        ([ERROR], 10.0),
        ([ERROR, build_event(events.ErrorFatal, 50.0, lease=None)], 10.0),
        ([ERROR, build_event(events.RecoveryClosed, 20.0, lease="r-0")], 500.0),
        ([ERROR, build_event(events.RecoveryClosed, 20.0, lease="r-0", preempted_by="r-1")], 10.0),
        ([ERROR, build_event(events.DeviceRemoved, 20.0, lease="slot-1")], 500.0),
        ([ERROR, build_event(events.ErrorIgnored, 20.0, lease=None, reason=IgnoreReason.STALE)], 500.0),
        ([msgspec.structs.replace(ERROR, service="kernel")], 500.0),
        ([build_event(events.ErrorCorrectable, 10.0, lease=None)], 500.0),
    ],
)
def test_outage_begins_with_the_first_open_fault(earlier: list[Event], start_s: float) -> None:
    opening = build_event(events.LeaseOpened, 500.0, lease="r-1")
    assert find_outage_start(earlier, opening) == START_TIME + timedelta(seconds=start_s)


def test_surprise_down_follows_the_link_down() -> None:
    error = events.ContainedPortError(severity=Severity.FATAL, status=0x20, names=("SDES",))
    happened = [build_event(events.LinkDown, 0.0), build_event(events.ContainmentEntered, 0.01, errors=(error,))]
    assert order_events(happened) == happened


def test_card_keeps_its_fault_and_length_after_later_events() -> None:
    activity = RecentActivity()
    for event in (
        ERROR,
        *(build_event(events.ErrorCorrectable, 11.0 + number, lease=None) for number in range(45)),
        build_event(events.LeaseOpened, 100.0, cause="aer_nonfatal"),
        build_event(events.LeaseClosed, 101.0),
        build_event(events.DeviceKept, 400.0),  # hotplug was down
        *(build_event(events.LinkDown, 500.0 + number, lease=None) for number in range(45)),
    ):
        activity.add_event(event)
    assert activity.summarize()["r-1"].duration_s == 91.0

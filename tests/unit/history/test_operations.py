"""The rows of `holdfast history`."""

import msgspec
import pytest

from holdfast.shared.history.failures import is_failure
from holdfast.shared.history.operations import RowBuilder
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import events
from holdfast.shared.protocol.requests import Cause, SlotState
from tests.unit.console.event_factory import build_event
from tests.unit.history.lease_events import CARD, END_EVENTS, START_EVENTS


def build_rows(*stored):
    builder = RowBuilder()
    return [*(row for event in stored for row in builder.add_event(event)), *builder.finish()]


def test_late_comparison_of_a_device_is_no_operation():
    kept = build_event(events.DeviceKept, 40.0)
    assert len(build_rows(*START_EVENTS, *END_EVENTS, kept)) == 1
    assert build_rows(kept) == []


@pytest.mark.parametrize(
    ("verdict", "removed_at", "has_own_rows"),
    [
        ("failed", 2.5, True),  # the kernel has given up before the pulled card had left
        ("failed", 1.9, True),  # two services date these events
        ("kept", 2.5, True),
        ("removed", 2.5, False),
        ("replaced", 1.0, False),
    ],
)
def test_a_removal_is_shown_once_even_if_the_verdict_came_first(verdict, removed_at, has_own_rows):
    card = Address.parse(CARD)
    stored = (
        *START_EVENTS,
        build_event(events.RecoveryStarted, 0.3, cause="dpc", functions=(card,)),
        build_event(events.RecoveryClosed, 2.0, cause="dpc", verdicts={CARD: verdict}),
        build_event(events.DeviceRemoved, removed_at, lease=None, function=card),
        build_event(events.DeviceAdded, 2.8, lease=None, function=card),
        build_event(events.LeaseClosed, 3.0),
    )
    _, *others = build_rows(*sorted(stored, key=lambda event: event.at))
    expected = [("removed", True), ("added", False)] if has_own_rows else []
    assert [(row.what.split()[1].rstrip(":,"), row.has_failed) for row in others] == expected


@pytest.mark.parametrize(
    ("codes", "outcome"),
    [
        ((0,), "device kept after 2.0 s; exit code 0"),
        ((3,), "command failed with exit code 3; device kept after 2.0 s"),
        ((), "device kept after 2.0 s; exit code unknown"),
    ],
)
def test_hold_shows_its_command_and_how_that_ended(codes, outcome):
    (row,) = build_rows(
        build_event(events.RecoveryStarted, 0.0, cause="hold", command="flash fw.bin"),
        *(build_event(events.RecoveryProgress, 1.0, cause="hold", exit_code=code) for code in codes),
        build_event(events.RecoveryClosed, 2.0, cause="hold", verdicts={CARD: "kept"}),
    )
    assert (row.what, row.outcome) == ("hold for flash fw.bin", outcome)


@pytest.mark.parametrize(
    ("before", "to", "outcome"),
    [
        (SlotState.ON, SlotState.BLINKING_OFF, "power-off requested"),
        (SlotState.BLINKING_OFF, SlotState.ON, "power-off cancelled"),
        (SlotState.OFF, SlotState.BLINKING_ON, "power-on requested"),
        (SlotState.BLINKING_ON, SlotState.OFF, "power-on cancelled"),
    ],
)
def test_a_press_of_the_button_shows_its_effect(before, to, outcome):
    (row,) = build_rows(
        build_event(events.LeaseOpened, 0.0, cause=Cause.SLOT_OPERATION),
        build_event(events.SlotChanged, 0.1, before=before, to=to, why="attention button"),
        build_event(events.SlotButton, 0.1, state=to),
        build_event(events.LeaseClosed, 0.2, cause=Cause.SLOT_OPERATION),
    )
    assert (row.what, row.outcome, row.has_failed) == ("attention button", outcome, False)


@pytest.mark.parametrize(
    ("changes", "has_failed"),
    [
        ([("power_off", False)], True),
        ([("power_off", True), ("power_off", False)], False),  # mode protect: hotplug, and then pciehp
        ([("blinking_off", False), ("power_off", False)], False),
        ([("blinking_off", False), ("on", False), ("power_off", False)], True),
        ([("power_off", True), ("power_on", True), ("power_off", False)], True),
    ],
)
def test_a_removal_is_a_failure_unless_it_was_requested(changes, has_failed):
    earlier = [
        build_event(events.SlotChanged, at, before=SlotState.ON, to=SlotState(to), on_request=on_request)
        for at, (to, on_request) in enumerate(changes)
    ]
    removal = build_event(events.DeviceRemoved, 5)
    assert is_failure(removal, [build_event(events.LinkDown, 4), *earlier]) is has_failed
    assert not is_failure(removal, earlier), "with its link up, it was removed through sysfs, as a virtual function is"


@pytest.mark.parametrize("link_down_logged", [True, False])
def test_the_kernel_services_link_down_is_a_failure_only_if_pciehp_has_logged_it(link_down_logged):
    """It also publishes `link.down` after a power-off through sysfs."""
    link_down = msgspec.structs.replace(build_event(events.LinkDown, 4), service="kernel")
    change = build_event(
        events.SlotChanged,
        4,
        before=SlotState.ON,
        to=SlotState.POWER_OFF,
        on_request=False,
        link_down_logged=link_down_logged,
    )
    assert is_failure(build_event(events.DeviceRemoved, 5), [link_down, change]) is link_down_logged

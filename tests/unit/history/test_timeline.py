"""The timeline of a recovery: drawn to scale within the terminal width, and exported as a Chrome trace."""

from functools import partial

import pytest

from holdfast.shared.history.lease_log import find_last_recovery
from holdfast.shared.history.timeline import Timeline, add_marker_lanes, build_timeline, draw_timeline, to_chrome_trace
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import events
from holdfast.shared.protocol.events import Event, MaskedSlot
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.requests import Vote
from tests.unit.console import event_factory
from tests.unit.console.event_factory import START_TIME

PORT = Address.parse("0004:00:00.0")
FIRST = Address.parse("0004:01:00.0")
SECOND = Address.parse("0004:01:00.1")
OTHER_PORT = Address.parse("0000:7f:00.0")
MASKED_SLOT = MaskedSlot(port=PORT, saved_enables=0, surprise_down_was_masked=None, responded=True)


lease_event = partial(event_factory.build_event, port=PORT, lease="L1")
vote = partial(
    lease_event, events.RecoveryVote, step="error_detected", driver="mlx5_core", vote=Vote.NEED_RESET, duration_s=2.4
)


def recovery() -> list[Event]:
    return [
        lease_event(events.ContainmentEntered, 0.0, lease=None, reason="uncorrectable"),
        lease_event(events.LeaseOpened, 0.1),
        lease_event(events.LeaseMasked, 0.1, slots=(MASKED_SLOT,)),
        lease_event(events.RecoveryStarted, 0.1, functions=(PORT,)),
        lease_event(events.RecoveryStep, 0.1, step="error_detected"),
        vote(2.5, function=FIRST),
        vote(4.9, function=SECOND),
        lease_event(events.RecoveryStep, 4.9, step="forward"),
        lease_event(events.ContainmentReleased, 5.0),
        lease_event(events.RecoveryStep, 5.4, step="close"),
        lease_event(events.LeaseUnmasked, 5.5),
        lease_event(events.LeaseClosed, 5.5),
        lease_event(events.RecoveryClosed, 5.5, verdicts={str(FIRST): Verdict.KEPT}),
        lease_event(events.DeviceKept, 5.6, lease=None),
        lease_event(events.LinkDown, 0.2, port=OTHER_PORT, lease=None),
        lease_event(events.RecoveryStarted, 900.0, lease="L2"),
    ]


def timeline() -> Timeline:
    return build_timeline(recovery(), "L1")


def lane(name: str) -> list[tuple[float, float, str]]:
    (match,) = [lane for lane in timeline().lanes if lane.name == name]
    return [(round(bar.start, 3), round(bar.end, 3), bar.text) for bar in match.bars]


def test_the_last_recovery_is_the_one_that_started_last() -> None:
    assert find_last_recovery(recovery()) == "L2"
    assert find_last_recovery([]) is None


def test_time_starts_with_the_containment_before_the_lease() -> None:
    assert timeline().started == START_TIME
    assert timeline().length_s == pytest.approx(5.6)


def test_events_of_other_ports_and_times_are_left_out() -> None:
    assert not [lane for lane in timeline().lanes if str(OTHER_PORT) in lane.name]


def test_mask_containment_and_lease_are_bars_from_start_to_end() -> None:
    assert lane(f"mask {PORT}") == [(0.1, 5.5, "")]
    assert lane(f"lease {PORT}") == [(0.1, 5.5, "")]
    assert lane(f"containment {PORT}") == [(0.0, 5.0, "uncorrectable")]


def test_a_callback_is_a_bar_that_ends_with_its_vote() -> None:
    assert lane(f"{FIRST} error_detected") == [(0.1, 2.5, "need_reset")]
    assert lane(f"{SECOND} error_detected") == [(2.5, 4.9, "need_reset")]


def test_a_step_lasts_until_the_next_one() -> None:
    assert lane("step error_detected") == [(0.1, 4.9, "")]
    assert lane("step forward") == [(4.9, 5.4, "")]
    assert lane("step close") == [(5.4, 5.5, "")]


def test_unfinished_bar_is_drawn_to_the_end_and_labelled() -> None:
    """P10: a mask that was never removed must be visible."""
    built = build_timeline(
        [
            lease_event(events.LeaseMasked, 0.0, slots=(MASKED_SLOT,)),
            lease_event(events.RecoveryStep, 2.0, step="forward"),
        ],
        "L1",
    )

    lines = draw_timeline(built, 80)

    assert next(line for line in lines if line.startswith(f"mask {PORT}")).endswith("2.00 s, not ended")


@pytest.mark.parametrize("width", [60, 80, 120, 200])
def test_no_line_is_wider_than_the_terminal(width: int) -> None:
    assert max(len(line) for line in draw_timeline(timeline(), width)) <= width


def test_bars_are_to_scale() -> None:
    lines = draw_timeline(timeline(), 160)
    length = {line.split("  ")[0].strip(): line.count("━") for line in lines[1:]}

    mask, first = length[f"mask {PORT}"], length[f"{FIRST} error_detected"]
    assert first / mask == pytest.approx(2.4 / 5.4, abs=0.03)


def test_sequential_callbacks_are_drawn_adjacent() -> None:
    lines = draw_timeline(timeline(), 160)
    first, second = (next(line for line in lines if line.startswith(f"{f} error")) for f in (FIRST, SECOND))

    assert abs(second.index("━") - first.rindex("━")) <= 1


def test_the_axis_counts_seconds() -> None:
    assert "0 s" in draw_timeline(timeline(), 120)[0]
    assert "5 s" in draw_timeline(timeline(), 120)[0]


def test_a_terminal_without_line_characters_gets_ascii() -> None:
    assert all(line.isascii() for line in draw_timeline(timeline(), 120, ascii_only=True))


def test_chrome_trace_has_every_bar_in_microseconds_on_a_named_row() -> None:
    trace = to_chrome_trace(timeline())
    trace_events = trace["traceEvents"]

    rows = {event["tid"]: event["args"]["name"] for event in trace_events if event["name"] == "thread_name"}
    (mask,) = [event for event in trace_events if event["ph"] == "X" and event["name"] == f"mask {PORT}"]
    assert (mask["ts"], mask["dur"]) == (100_000, 5_400_000)
    assert rows[mask["tid"]] == f"mask {PORT}"
    (kept,) = [event for event in trace_events if event["ph"] == "i"]
    assert kept["ts"] == 5_600_000


def test_one_mask_of_many_slots_ends_slot_by_slot() -> None:
    slots = tuple(
        MaskedSlot(port=port, saved_enables=8, surprise_down_was_masked=None, responded=True)
        for port in (PORT, OTHER_PORT)
    )
    built = build_timeline(
        [
            lease_event(events.LeaseMasked, 0.0, slots=slots),
            lease_event(events.LeaseUnmasked, 1.0, port=OTHER_PORT),
            lease_event(events.LeaseUnmasked, 2.0),
        ],
        "L1",
    )

    assert {lane.name: lane.bars[0].end for lane in built.lanes} == {f"mask {PORT}": 2.0, f"mask {OTHER_PORT}": 1.0}


def test_a_function_without_a_driver_has_no_row() -> None:
    built = build_timeline([vote(function=FIRST, driver=None)], "L1")

    assert built.lanes == ()


def test_events_of_another_kernel_are_drawn_at_the_same_scale() -> None:
    drawn = add_marker_lanes(timeline(), "that kernel", ((4.2, "Link Down"), (9.0, "recovery failed")))

    assert drawn.length_s == 9.0
    assert [lane.name for lane in drawn.lanes[-2:]] == ["that kernel: Link Down", "that kernel: recovery failed"]
    assert draw_timeline(drawn, 100)[-1].endswith("at 9.00 s")


@pytest.mark.parametrize(("steps", "end"), [(("link", "ready"), 0.5), (("link",), 3.0)])
def test_link_down_bar_ends_when_the_recovery_finds_the_link_up(steps: tuple[str, ...], end: float) -> None:
    history = [
        lease_event(events.LinkDown, 0.0, lease=None),
        lease_event(events.LeaseOpened, 0.1),
        *(lease_event(events.RecoveryStep, at, step=step) for at, step in zip((0.2, 0.5), steps, strict=False)),
        lease_event(events.LeaseClosed, 2.9),
        lease_event(events.LinkUp, 3.0),
    ]
    (down,) = [lane for lane in build_timeline(history, "L1").lanes if lane.name == f"link down {PORT}"]
    assert [(bar.start, bar.end, bar.is_open) for bar in down.bars] == [(0.0, end, False)]

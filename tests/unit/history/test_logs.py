"""The lines of `holdfast logs`: source, time since the start, recovery step and reason."""

from holdfast.shared.history.lease_log import LeaseLogBuilder, LeaseLogLine
from holdfast.shared.protocol import events
from tests.unit.console.event_factory import PORT, build_event

FIRST_EVENTS = (
    build_event(events.ContainmentEntered, 0.0, lease=None, reason="err_fatal"),
    build_event(events.LeaseOpened, 0.5),
    build_event(events.RecoveryStarted, 0.6),
    build_event(events.RecoveryStep, 0.7, step="reset"),
    build_event(events.RecoveryProgress, 0.8, step="reset", skipped="containment was the reset"),
)


def make_log() -> tuple[LeaseLogBuilder, list[LeaseLogLine]]:
    log = LeaseLogBuilder("r-1", FIRST_EVENTS)
    return log, list(log.stored_lines())


def test_time_is_counted_from_the_trigger() -> None:
    assert [line.elapsed_s for line in make_log()[1]] == [0.0, 0.5, 0.6, 0.7, 0.8]


def test_every_line_names_the_current_step() -> None:
    assert [line.step for line in make_log()[1]] == [None, None, None, "reset", "reset"]


def test_line_has_a_reason_if_its_event_has_one() -> None:
    assert [line.reason for line in make_log()[1]] == ["err_fatal", None, None, None, "containment was the reset"]


def test_json_line_is_the_event_plus_time_step_and_reason() -> None:
    last = make_log()[1][-1].as_json()
    assert last["what"] == "recovery.progress"
    assert last["data"] == {"step": "reset", "skipped": "containment was the reset"}
    assert (last["since_s"], last["step"], last["why"]) == (0.8, "reset", "containment was the reset")
    assert last["text"] == "0000:00:01.0: reset step skipped: containment was the reset"


def test_live_events_continue_the_recorded_ones() -> None:
    log, _ = make_log()
    later = log.add_event(build_event(events.LeaseExecuted, 0.9, sequence=1, operations=()))
    assert later is not None
    assert (later.elapsed_s, later.step) == (0.9, "reset")


def test_live_events_of_other_leases_are_skipped() -> None:
    log, _ = make_log()
    assert log.add_event(build_event(events.LeaseOpened, 0.9, lease="r-2")) is None
    assert log.add_event(build_event(events.DeviceKept, 0.9, lease="r-2", function=PORT)) is None


def test_event_without_lease_is_shown_until_shortly_after_the_close() -> None:
    log, _ = make_log()
    assert log.add_event(build_event(events.SlotDeferred, 30.0, lease=None)) is not None
    log.add_event(build_event(events.LeaseClosed, 31.0))
    log.add_event(build_event(events.RecoveryClosed, 31.1))
    assert log.add_event(build_event(events.DeviceChannel, 31.2, lease=None)) is not None
    assert log.add_event(build_event(events.DeviceChannel, 33.0, lease=None)) is None
    assert log.add_event(build_event(events.ContainmentEntered, 31.3, lease=None)) is None


def test_preemption_appears_in_the_logs_of_both_leases() -> None:
    preempted = build_event(events.LeasePreempted, 0.5, lease="slot-1", successor="r-1")
    assert [line.event for line in LeaseLogBuilder("r-1", [*FIRST_EVENTS, preempted]).stored_lines()].count(
        preempted
    ) == 1
    assert LeaseLogBuilder("slot-1", [preempted]).is_finished


def test_log_is_over_with_the_lease_and_has_no_step_after_it() -> None:
    log, _ = make_log()
    ends = (
        build_event(events.LeaseClosed, 1.0),
        build_event(events.RecoveryClosed, 1.1, verdicts={}),
        build_event(events.DeviceKept, 1.2),
    )
    results = [(log.add_event(event), log.is_finished) for event in ends]
    assert [(line.step if line else "not told", over) for line, over in results] == [
        ("reset", False), ("reset", True), (None, True),
    ]  # fmt: skip

"""The result for a device under Holdfast, from the registry before and after and from the recoveries' verdicts."""

import pytest

from holdfast.services.laboratory.stack.device_results import (
    DeviceResult,
    classify_holdfast_result,
)
from holdfast.shared.pcie import Address, Identity
from holdfast.shared.protocol import events
from holdfast.shared.protocol.events import Event
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.records import Device
from holdfast.shared.protocol.requests import Vote
from tests.unit.console.event_factory import PORT, build_event

FUNCTION = Address.parse("0000:01:00.0")
CARD = Identity(vendor=0x144D, device=0xA824, class_code=0x010802, revision=0, subsystem=0, serial=1)
OTHER = Identity(vendor=0x144D, device=0xA824, class_code=0x010802, revision=0, subsystem=0, serial=2)


def device(
    generation: int = 1, *, present: bool = True, identity: Identity = CARD, rebound: tuple[str, ...] = ()
) -> Device:
    return Device(
        function=FUNCTION, port=PORT, identity=identity, generation=generation, present=present, rebound=rebound
    )


def closed_with(verdict: Verdict | None) -> tuple[Event, ...]:
    return () if verdict is None else (build_event(events.RecoveryClosed, verdicts={str(FUNCTION): verdict}),)


@pytest.mark.parametrize(
    ("before", "after", "verdict", "result"),
    [
        (None, device(), None, DeviceResult.ADDED),
        (device(present=False), device(2), None, DeviceResult.ADDED),
        (device(), None, Verdict.KEPT, DeviceResult.LOST),
        (device(), device(present=False), Verdict.KEPT, DeviceResult.LOST),
        (device(), device(present=False), Verdict.REBOUND, DeviceResult.LOST),
        (device(), device(present=False), Verdict.FAILED, DeviceResult.FAILED),
        (device(), device(present=False), Verdict.REMOVED, DeviceResult.REMOVED),
        (device(), device(present=False), None, DeviceResult.REMOVED),
        (device(), device(2, identity=OTHER), Verdict.REPLACED, DeviceResult.REPLACED),
        (device(), device(2), Verdict.KEPT, DeviceResult.LOST),
        (device(), device(2, rebound=("L",)), Verdict.REBOUND, DeviceResult.REBOUND),
        (device(2, rebound=("L",)), device(4, rebound=("L", "M", "N")), Verdict.REBOUND, DeviceResult.REBOUND),
        (device(), device(3, rebound=("L",)), Verdict.REBOUND, DeviceResult.LOST),
        (device(2, rebound=("L",)), device(3, rebound=("L",)), Verdict.REBOUND, DeviceResult.LOST),
        (device(), device(), Verdict.QUARANTINED, DeviceResult.QUARANTINED),
        (None, None, Verdict.QUARANTINED, DeviceResult.QUARANTINED),
        (device(), device(), Verdict.KEPT, DeviceResult.KEPT),
        (device(), device(), Verdict.REBOUND, DeviceResult.REBOUND),
        (device(), device(), Verdict.FAILED, DeviceResult.FAILED),
        (device(), device(), None, DeviceResult.KEPT),
        (None, None, Verdict.KEPT, DeviceResult.KEPT),
        (None, None, None, DeviceResult.UNKNOWN),
    ],
)
def test_p3_result_follows_from_the_registry_and_the_verdict(
    before: Device | None, after: Device | None, verdict: Verdict | None, result: DeviceResult
) -> None:
    new_rebinds = set(after.rebound if after else ()) - set(before.rebound if before else ())
    rebinds = (build_event(events.DeviceRebound, function=FUNCTION, lease=lease) for lease in sorted(new_rebinds))
    assert classify_holdfast_result(FUNCTION, before, after, (*rebinds, *closed_with(verdict)))[0] is result


def test_p3_device_removed_in_between_is_lost_not_rebound() -> None:
    history = (
        build_event(events.DeviceRemoved, function=FUNCTION, why="the link is down"),
        *closed_with(Verdict.REBOUND),
    )
    assert classify_holdfast_result(FUNCTION, device(), device(2, rebound=("L",)), history)[0] is DeviceResult.LOST


def vote(at_s: float, step: str, answer: Vote, *, driver: str | None = "nvme", duration_s: float = 0.0) -> Event:
    return build_event(
        events.RecoveryVote, at_s, function=FUNCTION, step=step, vote=answer, driver=driver, duration_s=duration_s
    )


def test_reason_names_generation_votes_and_mask_duration() -> None:
    history = (
        build_event(events.LeaseMasked, 0.1),
        vote(2.5, "error_detected", Vote.NEED_RESET, duration_s=2.361),
        vote(4.9, "slot_reset", Vote.RECOVERED),
        vote(5.0, "resume", Vote.NONE),
        build_event(events.LeaseUnmasked, 5.1),
        *closed_with(Verdict.KEPT),
    )

    _, why = classify_holdfast_result(FUNCTION, device(), device(), history)

    assert why == (
        "same device, never re-enumerated; "
        "driver callbacks: error_detected need_reset after 2.36 s, slot_reset recovered; hotplug was masked for 5.0 s"
    )


def test_device_removed_after_a_failed_recovery_is_failed() -> None:
    history = (
        *closed_with(Verdict.FAILED),
        build_event(events.DeviceRemoved, 4.0, function=FUNCTION, why="the link is down"),
    )

    result, why = classify_holdfast_result(FUNCTION, device(), device(present=False), history)

    assert (result, why) == (DeviceResult.FAILED, "no longer registered; removed by hotplug: the link is down")


def test_quarantine_reason_names_the_port_and_omits_driverless_votes() -> None:
    history = (
        vote(1.0, "error_detected", Vote.NONE, driver=None),
        build_event(events.QuarantineEntered, why="its link does not stay up: 3 times"),
        *closed_with(Verdict.QUARANTINED),
    )

    result, why = classify_holdfast_result(FUNCTION, device(), device(), history)

    quarantined = f"{PORT} is quarantined: its link does not stay up: 3 times"
    assert (result, why) == (DeviceResult.QUARANTINED, f"still registered; {quarantined}")

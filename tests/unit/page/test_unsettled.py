"""Test for which ports the web UI withholds the verdict of a reading."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from holdfast.services.page.unsettled import PortChanges, withhold_unsettled
from holdfast.shared.health import Assessment, Health
from holdfast.shared.health_rules.leases import evaluate_leases
from holdfast.shared.health_rules.observation import LeaseWindow
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import events
from holdfast.shared.protocol.fabric import LeaseList, Quarantine
from holdfast.shared.protocol.requests import CLAIM_TTL_S, Conclusion
from tests.unit.console.event_factory import PORT, build_event
from tests.unit.evaluator.one_port import HOLD

BAY, OTHER = Address.parse("02:00.0"), Address.parse("00:02.0")


def make_reading(before=(), leases=(), quarantines=()):
    window = LeaseWindow(LeaseList(leases=before), LeaseList(leases=leases, quarantines=quarantines))
    functions = {PORT: SimpleNamespace(routes_to=lambda address: address == BAY)}
    return SimpleNamespace(
        leases=window.after,
        observation=SimpleNamespace(leases=window, functions=functions),
        evaluation=SimpleNamespace(findings=tuple(evaluate_leases(window))),
    )


@pytest.mark.parametrize(
    ("state", "shown"),
    [
        ({}, [PORT, BAY, OTHER]),
        ({"leases": (replace(HOLD, port=PORT),)}, [OTHER]),
        ({"leases": (replace(HOLD, port=BAY),)}, [PORT, OTHER]),
        ({"leases": (replace(HOLD, port=PORT, heartbeat_age_s=999.0),)}, [PORT, BAY, OTHER]),
        (
            {"leases": (replace(HOLD, port=PORT),), "quarantines": (Quarantine(port=BAY, lease="r-1", why="a storm"),)},
            [BAY, OTHER],
        ),
    ],
    ids=["idle", "above", "below", "expired", "quarantine-below"],
)
def test_an_operation_hides_only_the_problems_that_it_can_change(state, shown):
    problems = [Assessment(str(port), Health.FAILED, "failed") for port in (PORT, BAY, OTHER)]
    settled = withhold_unsettled(make_reading(**state), {}, problems, {})
    assert [problem.component for problem in settled.problems] == [str(port) for port in shown]
    assert [operation.health for operation in settled.operations] == [Health.DEGRADED] * (len(shown) < len(problems))


def test_a_change_outdates_only_the_readings_that_began_before_it():
    changes = PortChanges()
    assert not changes.add_event(build_event(events.ErrorNonfatal, port=OTHER), now=5)
    assert changes.add_event(build_event(events.LeaseClosed), now=5)
    assert (list(changes.list_since(4)), list(changes.list_since(6))) == ([PORT], [])


def test_a_lease_that_ends_during_a_reading_outdates_it_before_its_event_arrives():
    changes = PortChanges()
    changes.add_reading(make_reading(before=(replace(HOLD, port=PORT),)), begun_at=1, now=2)
    assert list(changes.list_since(1)) == [PORT]


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_an_escalation_lasts_through_the_gaps_between_its_steps(is_interrupted):
    changes = PortChanges()
    changes.add_event(build_event(events.RecoveryStarted, escalation="e"), now=0)
    changes.add_reading(make_reading(), begun_at=1, now=2)
    assert list(changes.list_since(1)) == [PORT]
    if is_interrupted:
        changes.add_reading(make_reading(), begun_at=CLAIM_TTL_S, now=CLAIM_TTL_S + 1)
    else:
        changes.add_event(
            build_event(events.RecoveryProgress, conclusion=Conclusion(has_succeeded=True, why="")), now=3
        )
    assert not changes.list_since(CLAIM_TTL_S)

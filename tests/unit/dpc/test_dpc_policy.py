"""Every input of the DPC decision table, and a containment episode from detection to its end."""

import msgspec
import pytest

from holdfast.services.dpc.containment import ContainmentRegisters
from holdfast.services.dpc.policy import (
    CONTAINMENT_TABLE,
    ContainmentAction,
    ContainmentDecision,
    ContainmentHandlingState,
    RecoveryStage,
    decide_containment,
    handle_recovery_reply,
    recovery_stage,
)
from holdfast.shared.pcie import Address, PortView
from holdfast.shared.pcie.registers import DPC_STATUS, DpcStatus
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.events import ContainmentIgnored, IgnoreReason
from holdfast.shared.protocol.fabric import LeaseList, Quarantine, RetiredLease
from holdfast.shared.protocol.requests import Accepted, Cause
from tests.port_bench import DOWN_0, DOWN_1, ROOT, SWITCH_ROOT, TOPOLOGY, make_lease

NO_LEASES = LeaseList(leases=())
TRIGGERED = int(DpcStatus.TRIGGER)


def decide_for_status(
    episode: ContainmentHandlingState, status: int, lease_list: LeaseList = NO_LEASES, *, interrupt_only: bool = False
) -> ContainmentDecision:
    return decide_containment(episode, make_view(status), lease_list, TOPOLOGY, interrupt_only=interrupt_only)


def make_view(status: int) -> ContainmentRegisters:
    return ContainmentRegisters(PortView(TOPOLOGY.get(DOWN_0), {DPC_STATUS: status}))


def test_containment_is_left_alone_only_for_the_stated_reason() -> None:
    for view in CONTAINMENT_TABLE.all_inputs():
        result = CONTAINMENT_TABLE.evaluate(view).result
        assert (result in {ContainmentAction.NOTHING, IgnoreReason.SPURIOUS}) == (not view.needs_recovery)
        if view.upstream_contained and view.needs_recovery:
            assert result is ContainmentAction.WAIT, "P6: the recovery above releases every trigger below it"
        elif view.needs_recovery:
            assert (result is IgnoreReason.QUARANTINED) == view.quarantined


def test_episode_is_published_once_however_often_recovery_is_requested() -> None:
    first = decide_for_status(ContainmentHandlingState(), TRIGGERED)
    assert (len(first.events), first.request is not None) == (1, True)
    again = decide_for_status(first.episode, TRIGGERED)
    assert (again.events, again.request) == ((), first.request)
    accepted = handle_recovery_reply(again.episode, make_view(TRIGGERED), Accepted(lease="a"))
    assert decide_for_status(accepted.episode, TRIGGERED, make_lease_list("a")) == ContainmentDecision(
        accepted.episode
    ), "P6: its recovery is under way"
    failed = decide_for_status(accepted.episode, TRIGGERED, make_lease_list(a=None))
    assert (len(failed.events), failed.request) == (1, first.request), "a new episode"
    assert decide_for_status(failed.episode, 0) == ContainmentDecision(ContainmentHandlingState())


def test_spurious_interrupt_is_published_once_and_ends_the_episode() -> None:
    entered = decide_for_status(ContainmentHandlingState(), TRIGGERED)
    spurious = decide_for_status(entered.episode, int(DpcStatus.INTERRUPT))
    assert [type(event) for event in spurious.events] == [ContainmentIgnored]
    assert decide_for_status(spurious.episode, int(DpcStatus.INTERRUPT)) == ContainmentDecision(spurious.episode)
    assert decide_for_status(spurious.episode, TRIGGERED).events == entered.events


@pytest.mark.parametrize(
    ("reason", "recorded"), [(Reason.QUARANTINED, IgnoreReason.QUARANTINED), (Reason.UNSUPPORTED, IgnoreReason.REFUSED)]
)
def test_final_refusal_is_published_once_with_the_coordinators_message(reason: Reason, recorded: IgnoreReason) -> None:
    refused = Refused(reason=reason, message="why")
    first = handle_recovery_reply(ContainmentHandlingState(), make_view(TRIGGERED), refused)
    (event,) = first.events
    assert msgspec.to_builtins(event, enc_hook=str) == {"reason": recorded, "why": "why", "status": TRIGGERED}
    assert handle_recovery_reply(first.episode, make_view(TRIGGERED), refused) == ContainmentDecision(first.episode)


def test_port_with_edr_event_is_recovered_even_if_not_contained() -> None:
    firmware = msgspec.structs.replace(TOPOLOGY, firmware_first=True)
    handed_over = LeaseList(leases=(), open_edr_ports=(DOWN_0,))
    decision = decide_containment(ContainmentHandlingState(), make_view(0), handed_over, firmware, interrupt_only=True)
    assert decision.request is not None
    assert decision.request.cause is Cause.EDR
    assert not decision.events, "nothing was contained"


def make_lease_list(*open_ids: str, **preempted_by: str | None) -> LeaseList:
    return LeaseList(
        leases=tuple(make_lease(DOWN_0, lease_id) for lease_id in open_ids),
        retired=tuple(
            RetiredLease(lease=make_lease(DOWN_0, name).ref, preempted_by=successor)
            for name, successor in preempted_by.items()
        ),
    )


@pytest.mark.parametrize(
    ("lease_id", "leases", "expected"),
    [
        (None, make_lease_list("a"), RecoveryStage.NOT_REQUESTED),
        ("a", make_lease_list("a"), RecoveryStage.IN_PROGRESS),
        ("a", make_lease_list("b"), RecoveryStage.UNKNOWN),
        ("a", make_lease_list(a=None), RecoveryStage.ENDED),
        ("a", make_lease_list("b", a="b"), RecoveryStage.IN_PROGRESS),
        ("a", make_lease_list(a="b", b=None), RecoveryStage.ENDED),
        ("a", make_lease_list(a="b"), RecoveryStage.UNKNOWN),
        ("a", make_lease_list(a="b", b="a"), RecoveryStage.UNKNOWN),
    ],
)
def test_recovery_is_followed_through_the_leases_that_preempted_it(
    lease_id: str | None, leases: LeaseList, expected: RecoveryStage
) -> None:
    assert recovery_stage(lease_id, leases) is expected


@pytest.mark.parametrize(
    ("held", "expected"), [((), False), ((DOWN_0,), True), ((SWITCH_ROOT,), True), ((DOWN_1, ROOT), False)]
)
def test_quarantine_of_an_upstream_port_applies_too(held: tuple[Address, ...], *, expected: bool) -> None:
    quarantines = tuple(Quarantine(port=port, lease="q", why="") for port in held)
    decision = decide_for_status(ContainmentHandlingState(), TRIGGERED, LeaseList(leases=(), quarantines=quarantines))
    assert (decision.request is None) is expected

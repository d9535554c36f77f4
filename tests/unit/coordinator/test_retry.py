"""Which ports are reset again under the same lease, after what delay, and how often (docs/design/leases.md#storms)."""

from itertools import product

import msgspec
import pytest

from holdfast.services.coordinator.decisions.storms import (
    MAX_CONSECUTIVE_FAILURES,
    ChildFunctionsOutcome,
    decide_retry,
    ports_to_retry,
    retry_delay_s,
)
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import FunctionOutcome, FunctionResult, Scope
from holdfast.shared.protocol.procedures import PortOutcome, PortResult, RollForwardResult
from holdfast.shared.recovery import LinkAndReadyTimeouts
from tests.unit.fabric.fake_hardware import CARD, DOWN, DPC_STATUS, NESTED, ROOT, UP
from tests.unit.recovery.scripted_hardware import BUSY, TRIGGER, ScriptedHardware

RESULTS = {
    ChildFunctionsOutcome.SOME_RECOVERED: (FunctionResult.RECOVERED, FunctionResult.FAILED),
    ChildFunctionsOutcome.REPLACED_OR_EMPTY: (FunctionResult.REPLACED, FunctionResult.FAILED),
    ChildFunctionsOutcome.ALL_FAILED: (FunctionResult.FAILED, FunctionResult.FAILED),
}
ALWAYS_RETRIED = {PortResult.UNSTABLE, PortResult.LINK_LOST, PortResult.RP_BUSY}


def _reference_should_retry(state: PortResult, outcome: ChildFunctionsOutcome) -> bool:
    """A naive implementation of the documented rule, to compare with the table."""
    if outcome in {ChildFunctionsOutcome.SOME_RECOVERED, ChildFunctionsOutcome.REPLACED_OR_EMPTY}:
        return False
    if state in ALWAYS_RETRIED:
        return True
    return state is PortResult.UP and outcome is ChildFunctionsOutcome.ALL_FAILED


def test_port_is_retried_only_if_that_may_help() -> None:
    bench, children = ScriptedHardware(), (CARD, NESTED)
    wrong = []
    for state, outcome in product(PortResult, ChildFunctionsOutcome):
        lease = bench.lease()
        if outcome is ChildFunctionsOutcome.NO_FUNCTIONS:
            known = tuple(item for item in lease.functions if item.address not in children)
            lease = msgspec.structs.replace(lease, functions=known)
        results = zip(children, RESULTS.get(outcome, ()), strict=False)
        outcomes = tuple(FunctionOutcome(function=item, result=result) for item, result in results)
        verified = RollForwardResult(outcomes=outcomes, ports=(PortOutcome(DOWN, state),))
        if (ports_to_retry(verified, lease, bench.topology) == (DOWN,)) is not _reference_should_retry(state, outcome):
            wrong.append((state, outcome))
    assert not wrong


def test_only_the_upper_of_two_nested_ports_is_retried() -> None:
    bench = ScriptedHardware()
    outcomes = tuple(FunctionOutcome(function=item, result=FunctionResult.FAILED) for item in (UP, DOWN, CARD, NESTED))
    ports = (PortOutcome(ROOT, PortResult.UP), PortOutcome(DOWN, PortResult.UNSTABLE))
    assert ports_to_retry(RollForwardResult(outcomes, ports), bench.lease(), bench.topology) == (ROOT,)


def test_lease_without_reset_scope_retries_nothing() -> None:
    bench = ScriptedHardware()
    verified = RollForwardResult((), (PortOutcome(DOWN, PortResult.UNSTABLE),))
    assert ports_to_retry(verified, bench.lease(scope=Scope.DRIVER_CALLBACKS), bench.topology) == ()


def _roll_and_select(bench: ScriptedHardware) -> tuple[dict[Address, PortResult], tuple[Address, ...]]:
    verified = bench.run_roll_forward(bounds=LinkAndReadyTimeouts(ready_timeout_s=2.0))
    return {item.port: item.state for item in verified.ports}, ports_to_retry(verified, bench.lease(), bench.topology)


@pytest.mark.parametrize("link_s", [0.03, 0.3], ids=["", "and is not seen: looks are rare by then"])
def test_link_that_drops_6_ms_after_every_training_is_unstable(link_s: float) -> None:
    """As in a recorded kernel log: from the second reset on, the link keeps coming up and dropping."""
    bench = ScriptedHardware()
    bench.link_up_s = link_s
    bench.link_drop_after_s[DOWN] = 0.006
    bench.trigger_dpc(ROOT)
    states, to_retry = _roll_and_select(bench)
    assert states == {ROOT: PortResult.UP, DOWN: PortResult.UNSTABLE}
    assert to_retry == (DOWN,)


def test_link_that_was_up_only_once_is_unstable() -> None:
    bench = ScriptedHardware()
    bench.ready_s[CARD] = bench.ready_s[NESTED] = 0.5
    bench.trigger_dpc(DOWN)
    bench.scheduled.append((0.3, lambda: bench.break_link(DOWN)))
    states, to_retry = _roll_and_select(bench)
    assert states[DOWN] is PortResult.UNSTABLE
    assert to_retry == (DOWN,)


def test_link_that_never_trains_is_not_retried() -> None:
    bench = ScriptedHardware()
    bench.stuck.add(DOWN)
    bench.trigger_dpc(DOWN)
    states, to_retry = _roll_and_select(bench)
    assert states[DOWN] is PortResult.NO_LINK
    assert to_retry == ()


def test_port_is_retried_only_if_no_function_becomes_ready() -> None:
    bench = ScriptedHardware()
    bench.ready_s[CARD] = bench.ready_s[NESTED] = 1e9
    bench.trigger_dpc(DOWN)
    assert _roll_and_select(bench)[1] == (DOWN,)
    bench.ready_s[NESTED] = 0.0
    bench.trigger_dpc(DOWN)
    assert _roll_and_select(bench)[1] == ()


def test_root_port_that_stays_busy_is_retried() -> None:
    bench = ScriptedHardware()
    bench.trigger_dpc(ROOT)
    bench.set(ROOT, DPC_STATUS, TRIGGER | BUSY)
    assert _roll_and_select(bench) == ({ROOT: PortResult.RP_BUSY}, (ROOT,))


def test_p8_removed_and_swapped_cards_are_left_to_hotplug() -> None:
    bench = ScriptedHardware()
    bench.trigger_dpc(DOWN)
    bench.pull_card(DOWN)
    assert _roll_and_select(bench)[1] == ()
    bench = ScriptedHardware()
    for card in (CARD, NESTED):
        bench.swap_card(card, serial=0x99)
    bench.trigger_dpc(DOWN)
    assert _roll_and_select(bench)[1] == ()


def test_nested_port_state_from_an_earlier_pass_is_discarded() -> None:
    """Only the last pass over the subtree determines a nested port's state."""
    bench = ScriptedHardware()
    bench.stuck.add(DOWN)
    bench.link_drop_after_s[ROOT] = 1.0
    bench.trigger_dpc(ROOT)
    states, _ = _roll_and_select(bench)
    assert states == {ROOT: PortResult.UNSTABLE}


def test_p8_card_pulled_during_link_retry_is_not_retried() -> None:
    bench = ScriptedHardware()
    bench.link_drop_after_s[DOWN] = 0.006
    bench.trigger_dpc(DOWN)
    bench.scheduled.append((0.3, lambda: bench.pull_card(DOWN)))
    states, to_retry = _roll_and_select(bench)
    assert states[DOWN] is PortResult.CARD_GONE
    assert to_retry == ()


# --- Counting ---


def test_port_is_retried_after_1_and_2_s_then_quarantined() -> None:
    failures: dict[Address, int] = {}
    waited = []
    for _ in range(MAX_CONSECUTIVE_FAILURES - 1):
        decision = decide_retry(failures, (ROOT,))
        failures = decision.failure_counts
        assert (decision.retry_ports, decision.quarantine_ports) == ((ROOT,), ())
        waited.append(retry_delay_s(failures[ROOT]))
    assert waited == [1.0, 2.0]
    last = decide_retry(failures, (ROOT,))
    assert (last.retry_ports, last.quarantine_ports) == ((), (ROOT,))


def test_retries_precede_quarantine_and_terminate() -> None:
    failures = {ROOT: MAX_CONSECUTIVE_FAILURES - 1}
    rounds = []
    for _ in range(MAX_CONSECUTIVE_FAILURES):
        decision = decide_retry(failures, (ROOT, DOWN))
        failures = decision.failure_counts
        rounds.append((decision.retry_ports, decision.quarantine_ports))
    assert rounds == [((DOWN,), ()), ((DOWN,), ()), ((), (ROOT, DOWN))]


def test_nothing_is_retried_without_a_failure() -> None:
    decision = decide_retry({ROOT: 2}, ())
    assert (decision.retry_ports, decision.quarantine_ports) == ((), ())

"""The registry of mutants. Each sabotages the protocol, and must violate an invariant in some simulation run.

The guards of `tests.chaos.guards` are included. None of this is in the product: a sabotage replaces functions in the
process that runs the simulation (`tests.simulation.hunt`). It removes a safeguard, and must not crash.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from holdfast.shared.protocol.fabric import Mode
from tests.chaos.guards import GUARDS
from tests.patching import patch

Sabotage = Callable[[], None]


class Mutant(msgspec.Struct, frozen=True):
    """A sabotage, whether it shows only if faults are injected as well, and the mode in which it is sought."""

    sabotage: Sabotage
    faults: bool
    mode: Mode = Mode.OWN
    is_healthy: bool = False  # it is sought in the lives of healthy hosts

    @property
    def description(self) -> str:
        """The sabotaged safeguard, in one sentence."""
        return (self.sabotage.__doc__ or "").partition("\n")[0]


_WITHOUT_FAULTS: Final = frozenset({"mask_before_reset", "admission", "restore", "grace_period"})
_NOT_SIMULATED: Final = frozenset({"liveness_socket"})  # needs a real process
MUTANTS: Final[dict[str, Mutant]] = {
    f"no_{name}": Mutant(guard.remove, name not in _WITHOUT_FAULTS)
    for name, guard in GUARDS.items()
    if name not in _NOT_SIMULATED
}

_IN_THE_LEDGER: Final = (
    "covered: pending callbacks are in the ledger; only the plan and the step of a recovery are lost"
)
# The mutants that survive, and why, judging by the code: another guard covers them, or a checker or a plan is missing.
SURVIVORS: Final[dict[str, str]] = {
    "reset_card_is_kept": (
        "no plan: a generated link drop starts a recovery, or its card is removed while the link is down"
    ),
    "health_ignores_drivers": "covered: the device is still reported as failed, by the finding `still_failed`",
    "reset_trusts_pins_that_never_show_the_card": "no plan: these seeds miss it, but `test_ports.py` kills it",
    "removes_without_an_event": "no plan: these seeds miss it, but `test_verdict.py` kills it",
    "equals_preempt_each_other": "covered: the coordinator queues a second recovery, or joins it to the first",
    "orphans_are_not_taken_over": "covered: the lease expires, and the coordinator resumes under a new one",
    "no_atomic_event_append": "no plan: the fabric must die between two ledger lines that are written together",
    "no_indicator_cleanup": "no plan: hotplug must die while an indicator blinks, and not evaluate the slot again",
    "deposed_holder_continues": "covered: a session that loses its lease stops by itself, and journal writes are "
    "fenced",
    "cleanup_not_inherited": "covered: the registers show resets and containment; only a disabled link is inherited",
    "callbacks_preempt_those_below": "covered: the successor finds the pending cleanup below it in the registers",
    "needless_recoveries": "covered: dpc and aer read again before they send a request; only a late one would show it",
    "clears_every_error": "covered: the root port's error status stays latched, and triggers a recovery",
    "enables_everything": "no plan: hotplug enables both change interrupts on every slot, so all saved enables are "
    "equal",
    "interrupted_close_not_resumed": "covered: the holder, or lease expiry, requests the close again",
    "frozen_time_counts": "no checker: none knows that the holder of an expired lease was alive",
    "expiry_does_not_roll_forward": "covered: close is refused during a reset, and a new coordinator rolls forward",
    "timeout_is_failure": "covered: the coordinator takes over a lease without a session, and the reporters retry",
    "journal_after_act": _IN_THE_LEDGER,
    "no_journal": _IN_THE_LEDGER,
    "sessions_start_concurrently": "covered: a callback is recorded before it is made, which fails under a lost lease",
    "joins_after_verification": "covered: a port that is still contained or in error is reported again after the lease",
    "second_cause_does_not_escalate": "covered: an error that the first recovery leaves behind is reported again",
}


def mutant(*, faults: bool = False, mode: Mode = Mode.OWN, is_healthy: bool = False) -> Callable[[Sabotage], Sabotage]:
    """Register a sabotage under the name of its function, whose docstring describes the correct behaviour."""

    def register(sabotage: Sabotage) -> Sabotage:
        MUTANTS[sabotage.__name__] = Mutant(sabotage, faults, mode, is_healthy)
        return sabotage

    return register


def override_row(table: Any, name: str, result: Any) -> None:
    """Change the result of one row of a decision table."""
    evaluate = table.evaluate

    def evaluate_wrongly(inputs: Any) -> Any:
        row = evaluate(inputs)
        return row._replace(result=result) if row.name == name else row

    patch(table, "evaluate", evaluate_wrongly)

"""Decide the result of an operation from what was reset, which drivers were told, and what responds (P13). No I/O."""

from collections.abc import Collection, Sequence
from typing import Final

from holdfast.shared.health.device_state import describe_failures, describe_unknown_state
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import (
    DriverVerdict,
    FunctionOutcome,
    FunctionResult,
    HolderReport,
    LeaseResult,
    Verdict,
)

_KEPT: Final = DriverVerdict(Verdict.KEPT)
_SURVIVING_VERDICTS: Final = frozenset({Verdict.KEPT, Verdict.REBOUND})


def decide_result(
    outcomes: Sequence[FunctionOutcome],
    report: HolderReport,
    reset_targets: Collection[Address],
    duration_s: float | None,
) -> LeaseResult:
    """Return the result. The hardware counts first, then the driver, and then whether a requested reset was made."""
    decided = {outcome.function: _decide_verdict(outcome, report) for outcome in outcomes}
    for target in reset_targets:
        verdict = decided.setdefault(target, DriverVerdict(Verdict.FAILED))  # it was not even verified
        if not report.was_reset and verdict.verdict in {*_SURVIVING_VERDICTS, Verdict.FAILED}:
            why = f"repeat the reset of {target}: {report.why_not_reset or 'it was interrupted'}"
            decided[target] = DriverVerdict(Verdict.FAILED, "; ".join(filter(None, (verdict.why, why))))
    slower = (outcome.function for outcome in outcomes if outcome.degraded)
    return LeaseResult(
        verdicts={str(function): item.verdict for function, item in decided.items()},
        degraded=tuple(str(function) for function in slower if decided[function].verdict in _SURVIVING_VERDICTS),
        duration_s=None if duration_s is None else round(duration_s, 3),
        why="; ".join(dict.fromkeys(item.why for item in decided.values() if item.why)) or None,
    )


def _decide_verdict(outcome: FunctionOutcome, report: HolderReport) -> DriverVerdict:
    of_driver = report.drivers.get(outcome.function, _KEPT)
    if outcome.result is not FunctionResult.RECOVERED:
        has_failed = outcome.result is FunctionResult.FAILED
        return DriverVerdict(Verdict(outcome.result), describe_misfit(outcome) or (of_driver.why if has_failed else ""))
    if outcome.function in report.unchecked and of_driver.verdict in _SURVIVING_VERDICTS:  # no success without evidence
        return DriverVerdict(Verdict.FAILED, describe_unknown_state(outcome.function, "its state could not be read"))
    return DriverVerdict(Verdict.REBOUND) if of_driver == _KEPT and outcome.was_added_again else of_driver


def describe_misfit(outcome: FunctionOutcome) -> str:
    """Explain the failure of a function for whose BARs an enumeration has found no room; empty for any other."""
    change = outcome.layout_change
    if outcome.result is not FunctionResult.FAILED or not change or not change.unassigned:
        return ""
    why = (
        f"its port has no address space for {', '.join(change.unassigned)}. Load an image with smaller BARs, "
        "or reboot with the new image in place, so that the firmware reserves the space"
    )
    return describe_failures({outcome.function: why})

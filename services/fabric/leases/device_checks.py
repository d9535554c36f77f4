"""Read whether the functions of a closing lease work, if its holder could not learn that (P10).

Without this, a hold would report a dead drive as kept while the kernel service or the coordinator is down. Test:
test_absent_services.py.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from holdfast.services.fabric.ledger.effects import QueryDeviceFacts
from holdfast.shared.health.device_state import (
    Condition,
    describe_failures,
    describe_unknown_state,
    explain_failure,
    judge_device,
)
from holdfast.shared.protocol.fabric import DriverVerdict, FunctionOutcome, FunctionResult, HolderReport, Verdict


async def check_unchecked_devices(report: HolderReport, outcomes: Iterable[FunctionOutcome]) -> HolderReport:
    """Return the report with the state of its unchecked functions. One that cannot be read stays unchecked."""
    recovered = {outcome.function for outcome in outcomes if outcome.result is FunctionResult.RECOVERED}
    failed = {function for function, driver in report.drivers.items() if driver.verdict is Verdict.FAILED}
    drivers = dict(report.drivers)
    unchecked = dict(report.unchecked)
    for function in sorted(recovered.intersection(unchecked) - failed):
        if (facts := await QueryDeviceFacts(function)) is None:
            continue
        had_driver = unchecked.pop(function)
        state = judge_device(facts)
        if state.condition in {Condition.UNKNOWN, Condition.STARTING}:  # the subtree's lock forbids a wait
            drivers[function] = DriverVerdict(Verdict.FAILED, describe_unknown_state(function, state.why))
        elif why := explain_failure(state, had_driver=had_driver):
            drivers[function] = DriverVerdict(Verdict.FAILED, describe_failures({function: why}))
    return replace(report, drivers=drivers, unchecked=unchecked)

"""Decide whether a device that responds after a lease may be reported as kept."""

from collections.abc import Mapping

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import FunctionResult, RetiredLease, Verdict


def was_kept(function: Address, retired: RetiredLease, verdicts: Mapping[str, Verdict]) -> bool:
    """Return whether a function has come through a lease, according to the fabric and to the holder's `verdicts`.

    Only the holder knows whether a driver has given up. The fabric has no outcomes for a recovery by the kernel.
    """
    if verdicts.get(str(function), Verdict.KEPT) not in {Verdict.KEPT, Verdict.REBOUND}:
        return False
    if not retired.outcomes:
        return True
    outcome = next((outcome for outcome in retired.outcomes if outcome.function == function), None)
    if outcome is None or outcome.result is not FunctionResult.RECOVERED:
        return False
    return not (outcome.layout_change and outcome.layout_change.is_enumerated)

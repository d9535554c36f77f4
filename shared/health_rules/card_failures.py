"""Remember the failures of a card in this boot. No I/O.

Most signs of a failure vanish while the card is still broken: when a lease covers it, its driver is
unbound, or it is removed. The list therefore records each card that a reporter has called failed, until
`failures` says that this is over.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from holdfast.shared.health import Health
from holdfast.shared.health.device_state import is_passthrough_driver, starts_on_open
from holdfast.shared.pcie import Address

from .cards import KERNEL_REPORTER, Card, Evidence
from .device_states import FunctionReading
from .devices import DRIVER_FAILED_CHECK, make_still_failed
from .failures import Proof, Sign, is_over
from .findings import AuditFinding, make_finding

NOT_STARTED_CHECK: Final = "not_started"
ACCEPT_COMMAND: Final = "holdfast check --acknowledge {}"
ACCEPT_ADVICE: Final = f"if it is not needed: {ACCEPT_COMMAND}"
_MAX_DETACHED_S: Final = 120.0  # mlx5 waits a minute for its firmware


def update_failure(card: Card, earlier: Card, functions: Sequence[FunctionReading], evidence: Evidence) -> Card:
    """Return a present card with its failures that are not over. `earlier` is its record of this boot."""
    failed = {*evidence.failed, *(function.address for function in _list_given_up(card, functions, evidence))}
    addresses = {function.address for function in functions}
    signs = {} if is_acknowledged(earlier, addresses, evidence) else list_open_signs(earlier, functions)
    signs |= {
        item.address.function: _choose_sign(item, earlier, evidence) for item in functions if item.address in failed
    }
    outlasts = earlier.outlasts_acknowledgement or not (addresses & failed).isdisjoint(evidence.acknowledged)
    if not failed.isdisjoint((*card.path, *addresses)):
        failed_by = KERNEL_REPORTER if evidence.reporter == KERNEL_REPORTER else earlier.failed_by or evidence.reporter
    elif evidence.overrules or earlier.failed_by in {evidence.reporter, KERNEL_REPORTER}:
        failed_by = earlier.failed_by if signs else ""
    else:  # the other reporter may have evidence that this one lacks
        failed_by = earlier.failed_by
        signs = dict(earlier.signs)
    return msgspec.structs.replace(
        card, failed_by=failed_by, signs=tuple(sorted(signs.items())), outlasts_acknowledgement=outlasts and bool(signs)
    )


def _list_given_up(card: Card, functions: Iterable[FunctionReading], evidence: Evidence) -> list[FunctionReading]:
    """Return the functions whose interface has been detached for longer than a reset takes."""
    if card.detached_at is None or (evidence.uptime_s or 0.0) - card.detached_at < _MAX_DETACHED_S:
        return []
    return [function for function in functions if function.facts.detached_interface]


def list_open_signs(card: Card, functions: Iterable[FunctionReading]) -> dict[int, Sign]:
    """Return the failures of a present card that its state does not end.

    That of a port above has no sign of its own.
    """
    proofs = {item.address.function: item.proofs for item in functions}
    signs = dict(card.signs) or dict.fromkeys(proofs if card.failed_by else (), Sign.SILENT)
    return {number: sign for number, sign in signs.items() if not is_over(sign, proofs.get(number, Proof.NONE))}


def is_acknowledged(card: Card, addresses: Iterable[Address], evidence: Evidence) -> bool:
    """Return whether its failure is the one that was acknowledged while the list could not be written."""
    is_other = card.outlasts_acknowledgement or card.failed_by == KERNEL_REPORTER
    return not is_other and any(address in evidence.acknowledged for address in addresses)


def _choose_sign(function: FunctionReading, earlier: Card, evidence: Evidence) -> Sign:
    """Return the strictest sign of a function that is failed now.

    A rescan does not refute what an idle GPU has logged.
    """
    if starts_on_open(function.facts.driver) and function.address in evidence.failed_probes:
        return Sign.OUT_OF_SERVICE
    least = Sign.STOPPED if function.address in evidence.unbound else Sign.SILENT
    return max(dict(earlier.signs).get(function.address.function, least), least, function.sign, key=tuple(Sign).index)


def evaluate_failures(card: Card, functions: Sequence[FunctionReading], evidence: Evidence) -> Iterator[AuditFinding]:
    """Yield the failures of a card of this boot. It has no `functions` if it is absent."""
    if not functions:
        if card.failed_by or card.unstarted:
            yield make_still_failed(card.address, _describe_unproven(None))
        return
    for number in (*card.unstarted, *card.accepted):
        why = f"the driver of this {card.description} has failed, and none has started it since"
        health = Health.FAILED if number in card.unstarted else Health.HEALTHY
        yield make_finding(card.function_address(number), NOT_STARTED_CHECK, health, why)
    for item in _list_given_up(card, functions, evidence):
        why = (
            f"its driver has given up ({item.facts.detached_interface} is detached, "
            f"as at each reading for over {_MAX_DETACHED_S:g} s)"
        )
        yield make_finding(item.address, DRIVER_FAILED_CHECK, Health.FAILED, why)
    # The service cannot see the end of a failure that only `check` has seen, and `check` may not run again.
    if evidence.reporter != KERNEL_REPORTER or card.failed_by == KERNEL_REPORTER:
        by_number = {item.address.function: item for item in functions}
        for number in sorted(list_open_signs(card, functions).keys() - {*card.accepted}):
            yield make_still_failed(card.function_address(number), _describe_unproven(by_number.get(number)))


def _describe_unproven(function: FunctionReading | None) -> str:
    if function is None:
        return "it has disappeared from the kernel"
    if function.state is None:
        return "a reset, hold or recovery is running"
    if function.state.works and starts_on_open(function.facts.driver):
        return "its driver starts it only when a program opens it, as `nvidia-smi -pm 1` does"
    if function.state.works and is_passthrough_driver(function.facts.driver):
        return f"{function.facts.driver} has claimed it, but no VM or program has started it"
    return function.state.why or "its driver has registered no device"

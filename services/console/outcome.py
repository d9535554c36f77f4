"""Run a recovery for a command, and print its steps and the verdict for each device."""

from typing import Final

from holdfast.shared.client import Outcome, RecoveryEventBuffer, Session, run_recovery_request
from holdfast.shared.failures import ExitCode
from holdfast.shared.history.text import format_event, is_verbose_only
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.registers import SlotStatus
from holdfast.shared.protocol import Message
from holdfast.shared.protocol.events import Event, EventType, LeaseUnmasked
from holdfast.shared.protocol.records import Verdict
from holdfast.shared.terminal.output import print_json, print_status

_PROGRESS_EVENT_TYPES: Final = frozenset(
    {
        EventType.RECOVERY_WAITING,
        EventType.RECOVERY_ESCALATED,
        EventType.RECOVERY_STEP,
        EventType.RECOVERY_VOTE,
        EventType.RECOVERY_PROGRESS,
    }
)


async def request_and_print_recovery(
    session: Session, name: str, request: Message, port: Address, *, what: str, as_json: bool
) -> ExitCode:
    """Request a recovery of `port` from the coordinator, wait until it finishes, and print the outcome."""
    steps = make_step_printer(session, quiet=as_json)
    outcome = await run_recovery_request(session, name, request, port, steps, what=what)
    print_outcome(outcome, as_json=as_json)
    return outcome.exit_code


def make_step_printer(session: Session, *, quiet: bool) -> RecoveryEventBuffer:
    """Return a watcher that prints the steps of recoveries to stderr, unless `quiet`."""
    return RecoveryEventBuffer(session) if quiet else RecoveryEventBuffer(session, _print_step)


def _print_step(event: Event) -> None:
    unmasked = event.read(LeaseUnmasked)
    if unmasked is not None and unmasked.latched & SlotStatus.ATTENTION_BUTTON_PRESSED:
        print_status(unmasked.because)
    elif unmasked is not None or (event.what in _PROGRESS_EVENT_TYPES and not is_verbose_only(event)):
        print_status(format_event(event))


def print_outcome(outcome: Outcome, *, as_json: bool) -> None:
    """Print the verdict for each device."""
    if as_json:
        print_json(outcome)
        return
    for function, verdict in sorted(outcome.verdicts.items()):
        degraded_note = ", but its link is degraded; see `holdfast status`" if function in outcome.degraded else ""
        fields = outcome.differs.get(function, ()) if verdict is Verdict.REPLACED else ()
        identity_note = (
            f": {', '.join(fields)} changed; `hold --accept {','.join(fields)}` would keep it" if fields else ""
        )
        print_status(f"{function} {verdict}{degraded_note}{identity_note}")
    if outcome.unmasked:
        print_status(f"not masked: {', '.join(reaction.name for reaction in outcome.unmasked)}")
    if Verdict.FAILED in outcome.verdicts.values():
        print_status(f"for the cause, run `holdfast logs {outcome.lease}`")

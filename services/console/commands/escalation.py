"""`holdfast reset --escalate`: print the state of the card, each step, and the result."""

import asyncio
import re
from collections.abc import Sequence
from typing import Final

from holdfast.services.console.outcome import make_step_printer
from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import (
    CardState,
    Escalation,
    Escalator,
    HostClient,
    StepReport,
    StepResult,
    find_card,
)
from holdfast.shared.health.remedies import current_remedy_target
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.requests import ResetStep
from holdfast.shared.terminal.output import print_json, print_line, print_status

_HIDDEN_DISK_REGEX: Final = re.compile(r"nvme\d+c\d+n\d+")  # one path of a multipath namespace, which has no node


async def ask_about_escalation(session: HostClient, device: str, *, wait_s: float) -> str:
    """Return the question of the confirmation prompt."""
    card = await find_card(session, device, wait_s=wait_s)
    kind = "" if card.identity is None else f" ({card.identity})"
    below = " with all devices below it" if card.is_switch else ""
    return (
        f"Reset {card}{kind}{below}{session.remedy_target.on_host}, "
        "and cut the power of its slot if nothing milder helps?"
    )


async def make_escalator(
    session: HostClient, device: str, overrides: Sequence[str], wait_s: float, *, subtree: bool, verbose: bool
) -> Escalator:
    """Find the card. With `verbose`, the events of each step will be printed."""
    card = await find_card(session, device, wait_s=wait_s)
    events = make_step_printer(session, quiet=not verbose, verbose=verbose)
    return Escalator(session, card, subtree=subtree, overrides=overrides, wait_s=wait_s, events=events)


async def run_escalation(session: HostClient, escalator: Escalator, *, dry_run: bool, as_json: bool) -> ExitCode:
    """Run an escalation, or print its plan."""
    card = escalator.card
    first = await escalator.read_first_state()
    print_step = (lambda _: None) if as_json else _print_step
    if not as_json:
        _print_report(f"{card}{session.remedy_target.on_host}: {first.why}{' (dry run)' if dry_run else ''}")
    try:
        result = await (escalator.plan(first) if dry_run else escalator.run(first, print_step))
    except asyncio.CancelledError:
        print_status(f"interrupted: no further step will run; `holdfast doctor` shows the state of {card}")
        raise
    if as_json:
        print_json(result)
    if dry_run:
        for report in result.steps:
            print_step(report)
        if result.refused is not None:
            raise Failure(result.exit_code, f"reset {card}: {result.refused}; nothing was changed")
        if first.state is CardState.PULLED:
            raise Failure(ExitCode.ABSENT, f"reset {card}: {first.why}; nothing was changed")
    elif not as_json:
        await print_escalation(session, result)
    return result.exit_code


def _print_report(line: str) -> None:
    print_line(current_remedy_target.get().qualify(line))


def _print_step(report: StepReport) -> None:
    width = max(len(step.label) for step in ResetStep)
    prefix = "" if report.result is StepResult.CURED else f"{report.result}: "
    duration = "" if report.duration_s is None else f" ({report.duration_s:.1f} s)"
    _print_report(f"  {report.step.label:{width}}  {prefix}{report.why}{duration}")


async def print_escalation(session: HostClient, result: Escalation) -> None:
    """Print the verdict of each function, what has not been restored, and what to do next."""
    # A name can change only with the driver. The query calls into GPU drivers, so it is not made for a failed card.
    has_new_names = result.exit_code is ExitCode.OK and Verdict.REBOUND in result.verdicts.values()
    names = (
        {str(function): found for function, found in (await session.device_names()).items()} if has_new_names else {}
    )
    for function, verdict in sorted(result.verdicts.items()):
        shown = [name for name in names.get(function, ()) if not _HIDDEN_DISK_REGEX.fullmatch(name)]
        name = f"; it is {', '.join(shown)}" if shown else ""
        degraded = ", but its link is degraded; see `holdfast status`" if function in result.degraded else ""
        _print_report(f"{function} {verdict}{session.remedy_target.on_host}{name}{degraded}")
    for item in result.not_restored:
        _print_report(f"not restored: {item}")
    remaining = "restore that yourself; the device works" if result.not_restored else "nothing else needs to be done"
    remaining = "run `holdfast doctor`" if result.exit_code else remaining
    _print_report(f"next: {result.advice or remaining}")

"""`replay` and `demo`: a failure of the past run again, drawn, and judged beside what that kernel made of it."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer
from rich.text import Text

from services.console.forensics.explain import show_diagnosis
from services.console.processes import run_to_the_end
from services.console.readings import DATA
from services.console.story import FactPrinter, beside, build, last_recovery, show_timeline, write_trace
from services.console.terminal import (
    ExitCode,
    Failure,
    Json,
    Simulate,
    Timeout,
    UsageError,
    print_json,
    print_line,
    print_table,
    read_file,
)
from services.laboratory.fleet import Fate, in_simulation
from shared.diagnosis import diagnose, vocabulary
from shared.kernel_log import EXPECTED, KernelLog, LogError, read_logs

from ._kernel_fate import kernel_marks
from ._plan import ReplayPlan, plans
from ._premises import Basis
from ._run import Replayed, as_document, run_replay
from ._steps import Ending

_TIMEOUT_S: Final = 180.0
_DEMO: Final = "03.txt"
_NOTHING: Final = "no line tells what hardware did: neither an error that was not corrected, nor a change of a slot"
_GOOD: Final = frozenset({Fate.KEPT, Fate.ADDED, Fate.REBOUND})
_BASIS_TITLES: Final = {Basis.LOG: "in the log", Basis.INFERRED: "inferred from it", Basis.ASSUMED: "assumed"}
_VARIANTS: Final = {Ending.RETURNS: "returns", Ending.GONE: "stays down"}

Trace = Annotated[Path | None, typer.Option(help="Write the recovery as a Chrome trace.")]


class _Wanted(msgspec.Struct, frozen=True):
    """What was asked for. `brief`: what happened and what became of the devices, without the drawing and the premises."""

    as_json: bool
    timeout_s: float
    trace: Path | None
    simulate: bool
    brief: bool = False


def replay(
    log: Annotated[Path, typer.Argument(help="A kernel log: the output of dmesg or journalctl -k; - for stdin.")],
    as_json: Json = False,
    timeout: Timeout = _TIMEOUT_S,
    trace: Trace = None,
    simulate: Simulate = False,
) -> None:
    """Run the failure of a kernel log again, with Holdfast. What that kernel did is shown beside it."""
    _replay(*read_file(log), _Wanted(as_json, timeout, trace, simulate))


def demo(as_json: Json = False, timeout: Timeout = _TIMEOUT_S, trace: Trace = None, simulate: Simulate = False) -> None:
    """Replay a real failure, and compare with what the kernel did.

    It gave up on a card after 4 s, while its driver was still at work.
    """
    _replay(_DEMO, (DATA / _DEMO).read_bytes(), _Wanted(as_json, timeout, trace, simulate, brief=True))


def _replay(name: str, content: bytes, wanted: _Wanted) -> None:
    log, planned = _planned(name, content)
    for broken in log.broken:  # said to programs, too: on stderr then
        print_line((f"{log.name}: line {broken.line} is skipped: {broken.why}", "dim"), stderr=wanted.as_json)
    if not planned:
        _tell(log, as_json=wanted.as_json)
        return
    results = tuple(_run_one(plan, wanted) for plan in planned)
    if wanted.as_json:
        print_json(as_document(results))


def _planned(name: str, content: bytes) -> tuple[KernelLog, tuple[ReplayPlan, ...]]:
    """Return the first log of a file of which something can be run again, with its plans; else the first one."""
    try:
        logs = tuple(read_logs(BytesIO(content), name, vocabulary))
    except LogError as error:
        raise UsageError(str(error)) from error
    if not any(log.names_pcie for log in logs):
        raise UsageError(f"{logs[0].name}: no PCIe line found; {EXPECTED}")
    return next(((log, planned) for log in logs if (planned := plans(log))), (logs[0], ()))


def _tell(log: KernelLog, *, as_json: bool) -> None:
    """Tell the story of a log of which nothing can be run again."""
    found = diagnose(log)
    if as_json:
        nothing: dict[str, list[object]] = {"devices": [], "real_host": [], "facts": [], "leases": []}
        print_json({"log": log.name, **nothing, "why": _NOTHING, "diagnosis": found})
        return
    print_line((f"{log.name} is told, not run again: {_NOTHING}", "bold"))
    print_line()
    show_diagnosis(found)


def _run_one(plan: ReplayPlan, wanted: _Wanted) -> Replayed:
    show, log = FactPrinter(quiet=wanted.as_json), plan.log
    if plan.variant is not None:
        open_ended = f"{log.name} does not tell whether the link returned, so each possibility is run by itself"
        show.say(f"{open_ended}; now: it {_VARIANTS[plan.variant]}")
    run = partial(run_replay, plan, timeout_s=wanted.timeout_s, tell=show.say, on_fact=show.fact)
    with _at_most(wanted.timeout_s):
        result = in_simulation(lambda lab: run(on=lab)) if wanted.simulate else run_to_the_end(run())
    lease = last_recovery(result.facts)
    if lease is not None:
        # What that kernel did at the same time is drawn, too.
        drawn = beside(build(result.facts, lease), "that kernel", tuple(kernel_marks(plan)))
        if wanted.trace is not None:
            variant = "" if plan.variant is None else f"-{plan.variant}"
            write_trace(drawn, wanted.trace.with_stem(f"{wanted.trace.stem}{variant}"))
        if not wanted.as_json and not wanted.brief:
            print_line()
            show_timeline(drawn)
    if not wanted.as_json:
        if not wanted.brief:
            _show_premises(result)
        _show_devices(result)
        _show_real_host(result)
    return result


class _TimeIsUpError(KeyboardInterrupt):
    """Ends a replay as Ctrl-C does. No service of a simulation takes it for a crash of its own."""


@contextmanager
def _at_most(seconds: float) -> Iterator[None]:
    """Raise Failure when so much time has passed, be it virtual in there or not."""

    def end(*_: object) -> None:
        raise _TimeIsUpError

    before = signal.signal(signal.SIGALRM, end)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    except _TimeIsUpError:
        raise Failure(
            ExitCode.UNREACHABLE, f"the replay was not over within {seconds:g} s; --timeout gives it more"
        ) from None
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def _show_devices(result: Replayed) -> None:
    condition = "" if result.variant is None else f", if the link {_VARIANTS[result.variant]}"
    rows = [
        (fate.function, _fate(fate.kernel), _fate(fate.holdfast), f"{fate.why}\nthat kernel: {fate.kernel_why}")
        for fate in result.devices
    ]
    print_line()
    print_table(("DEVICE", "THAT KERNEL", "HOLDFAST", "WHY"), rows, title=f"What became of the devices{condition}")


def _show_real_host(result: Replayed) -> None:
    functions_by_why: dict[str, list[str]] = {}
    for device in result.real_host:
        functions_by_why.setdefault(device.why, []).append(str(device.function))
    print_line()
    print_line(("This was a simulation. On a real host:", "bold"))
    for why, functions in functions_by_why.items():
        print_line(f"  {', '.join(functions)}: {why}")


def _fate(fate: Fate) -> Text:
    return Text(fate, style="dim" if fate is Fate.UNKNOWN else "bold green" if fate in _GOOD else "bold red")


def _show_premises(result: Replayed) -> None:
    rows, last = [], None
    for premise in result.premises:
        title = _BASIS_TITLES[premise.basis] if premise.basis is not last else ""
        rows.append((title, premise.line or "", premise.what))
        last = premise.basis
    print_line()
    print_table(("KNOWN", "LINE", "WHAT"), rows, title="What was injected, and how it is known", numbers="LINE")

"""`holdfast replay` and `holdfast demo`: replay a logged failure, and compare the result with that kernel's."""

import shutil
import signal
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from io import BytesIO
from pathlib import Path
from shlex import quote
from typing import IO, Annotated, Final

import msgspec

from holdfast.services.laboratory.stack.progress import ExperimentProgressPrinter
from holdfast.services.laboratory.stack.simulated_stack import run_simulated
from holdfast.shared.base.errors import ExitCode, Failure, UsageError
from holdfast.shared.command.signals import run_interruptible
from holdfast.shared.diagnosis import classify_line, diagnose
from holdfast.shared.diagnosis_report.text_report import print_diagnosis
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.history.lease_log import find_last_recovery
from holdfast.shared.history.printing import print_timeline, write_chrome_trace
from holdfast.shared.history.timeline import add_marker_lanes, build_timeline
from holdfast.shared.kernel_log import EXPECTED_INPUT_HINT, KernelLog, LogError, read_logs
from holdfast.shared.terminal.options import JsonOption, SimulateOption, TimeoutOption
from holdfast.shared.terminal.output import open_input_file, print_json, print_line
from holdfast.shared.terminal.parameters import Argument, Option

from .kernel_results import kernel_timeline_markers
from .plan import ReplayPlan, make_replay_plans
from .report import (
    REPORT_WIDTH,
    VARIANT_DESCRIPTIONS,
    print_device_results,
    print_paragraph,
    print_premises,
    print_real_host_modes,
)
from .run import ReplayResult, merge_as_json, run_replay
from .topology import TopologyConflictError

_DEFAULT_TIMEOUT_S: Final = 180.0
_DEMO_LOG_FILE_NAME: Final = "03.txt"
_NOT_REPLAYABLE_REASON: Final = "it contains no uncorrectable error and no hotplug event except on request"
_DEMO_INTRODUCTION: Final = (
    "This demo replays a real kernel log (03.txt, posted to a Linux kernel mailing list in 2025). "
    "An error triggered DPC "
    "on the port above an mlx5 network card. The driver needed almost 5 s to handle it, but pciehp waits only 4 s, so "
    "Linux removed the card. Below, Holdfast handles the same error on simulated hardware, with the same driver delays."
)

TraceOption = Annotated[Path | None, Option(help="Write the recovery to this file in Chrome trace format.")]


class _ReplayOptions(msgspec.Struct, frozen=True):
    """The options of a replay. `brief` omits the timeline and the table of premises."""

    as_json: bool
    timeout_s: float
    trace: Path | None
    simulate: bool
    brief: bool = False


def replay(
    log: Annotated[Path, Argument(help="Kernel log file (output of dmesg or journalctl -k), or - for stdin.")],
    as_json: JsonOption = False,
    timeout: TimeoutOption = _DEFAULT_TIMEOUT_S,
    trace: TraceOption = None,
    simulate: SimulateOption = False,
) -> None:
    """Replay the failure in a kernel log on the simulator.

    Builds a simulated machine from the devices in the log, injects the logged errors and hotplug events, and compares
    Holdfast's result with the outcome in the log. No real hardware is accessed.
    """
    with open_input_file(log) as (name, stream):
        selected = _select_log_and_plans(name, stream)
    _replay_log(*selected, _ReplayOptions(as_json, timeout, trace, simulate))


def demo(
    as_json: JsonOption = False,
    timeout: TimeoutOption = _DEFAULT_TIMEOUT_S,
    trace: TraceOption = None,
    simulate: SimulateOption = False,
) -> None:
    """Replay a recorded Linux failure with Holdfast.

    In the bundled kernel log, pciehp removes a network card 4 s into a DPC recovery, while its driver is still handling
    the error. The demo injects the same error into the simulator. No real hardware is accessed.
    """
    if not as_json:
        print_paragraph(_DEMO_INTRODUCTION)
        print_line()
    _replay_log(
        *_select_log_and_plans(_DEMO_LOG_FILE_NAME, BytesIO((DATA_DIRECTORY / _DEMO_LOG_FILE_NAME).read_bytes())),
        _ReplayOptions(as_json, timeout, trace, simulate, brief=True),
    )
    if not as_json:
        _print_next_steps()


def _print_next_steps() -> None:
    # After `make run` the command is in the checkout's virtual environment, which is not on PATH.
    installed = Path(sysconfig.get_path("scripts")) / "holdfast"
    in_checkout = installed.is_relative_to(Path.cwd()) and not shutil.which("holdfast")
    command = quote(str(installed.relative_to(Path.cwd()))) if in_checkout else "holdfast"
    print_line()
    print_line(("Next: start the services, then inject an error from a second terminal.", "bold"))
    print_line(f"  {command} up")
    print_line(f"  {command} inject dpc slot:41")


def _replay_log(log: KernelLog, planned: tuple[ReplayPlan, ...] | str, options: _ReplayOptions) -> None:
    for bad_line in log.broken_lines:  # with --json, on stderr
        print_line((f"{log.name}: skipped line {bad_line.line}: {bad_line.why}", "dim"), stderr=options.as_json)
    if isinstance(planned, str):
        _print_diagnosis_only(log, planned, as_json=options.as_json)
        return
    results = tuple(_run_and_report(plan, options) for plan in planned)
    if options.as_json:
        print_json(merge_as_json(results))


def _select_log_and_plans(name: str, stream: IO[bytes]) -> tuple[KernelLog, tuple[ReplayPlan, ...] | str]:
    """Return the first replayable log in a file with its plans; otherwise a log, and why it has none."""
    try:
        logs = tuple(read_logs(stream, name, classify_line))
    except LogError as error:
        raise UsageError(str(error)) from error
    if not any(log.mentions_pcie for log in logs):
        raise UsageError(f"{logs[0].name}: no PCIe line found; {EXPECTED_INPUT_HINT}")
    conflicts = []
    for log in logs:
        try:
            if planned := make_replay_plans(log):
                return log, planned
        except TopologyConflictError as error:
            conflicts.append((log, f"it does not show how its devices are connected ({error})"))
    return conflicts[0] if conflicts else (logs[0], _NOT_REPLAYABLE_REASON)


def _print_diagnosis_only(log: KernelLog, reason: str, *, as_json: bool) -> None:
    """Print the diagnosis of a log that cannot be replayed."""
    diagnosis = diagnose(log)
    if as_json:
        nothing: dict[str, list[object]] = {"devices": [], "real_host": [], "facts": [], "leases": []}
        print_json({"log": log.name, **nothing, "why": reason, "diagnosis": diagnosis})
        return
    print_line((f"{log.name} cannot be replayed: {reason}. Diagnosis:", "bold"))
    print_line()
    print_diagnosis(diagnosis)


def _run_and_report(plan: ReplayPlan, options: _ReplayOptions) -> ReplayResult:
    printer = ExperimentProgressPrinter(quiet=options.as_json, width=REPORT_WIDTH)
    log = plan.log
    if plan.variant is not None:
        open_ended = f"{log.name} does not show whether the link came back, so both cases are replayed"
        printer.print_action(f"{open_ended}; in this run it {VARIANT_DESCRIPTIONS[plan.variant]}")
    run = partial(
        run_replay, plan, timeout_s=options.timeout_s, report=printer.print_action, on_event=printer.print_event
    )
    with _wall_clock_limit(options.timeout_s):
        result = run_simulated(lambda factory: run(start=factory)) if options.simulate else run_interruptible(run())
    printer.flush()
    lease = find_last_recovery(result.events)
    if lease is not None:
        # The timeline also shows the logged kernel's actions.
        timeline = add_marker_lanes(
            build_timeline(result.events, lease), "Linux (log)", tuple(kernel_timeline_markers(plan))
        )
        if options.trace is not None:
            variant = "" if plan.variant is None else f"-{plan.variant}"
            write_chrome_trace(timeline, options.trace.with_stem(f"{options.trace.stem}{variant}"))
        if not options.as_json and not options.brief:
            print_line()
            print_timeline(timeline)
    if not options.as_json:
        if not options.brief:
            print_premises(result)
        print_device_results(result)
        print_real_host_modes(result)
    return result


class _WallClockTimeoutError(KeyboardInterrupt):
    """Aborts a replay as Ctrl-C does, so that no simulated service handles it as its own crash."""


@contextmanager
def _wall_clock_limit(seconds: float) -> Iterator[None]:
    """Raise Failure after this many real seconds, even if the body runs in virtual time."""

    def on_alarm(*_: object) -> None:
        raise _WallClockTimeoutError

    previous_handler = signal.signal(signal.SIGALRM, on_alarm)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    except _WallClockTimeoutError:
        raise Failure(
            ExitCode.UNREACHABLE, f"the replay did not finish within {seconds:g} s; increase --timeout"
        ) from None
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous_handler)

"""The command: find the host, state the plan, ask, run the steps, and write the report."""

import contextlib
import os
import socket
import sys
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Annotated, Final, Literal
from urllib.parse import urlsplit

import msgspec
from click.exceptions import Exit

from holdfast.shared import client
from holdfast.shared.base.errors import ExitCode, Failure, UsageError
from holdfast.shared.client import HostClient
from holdfast.shared.command.connection import add_connection_options, open_session, run_coroutine
from holdfast.shared.linux import read_text
from holdfast.shared.pcie import Function
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.runtime import wall_clock
from holdfast.shared.settings.target import DEFAULT_HOST, DEFAULT_NATS_URL, BusTarget
from holdfast.shared.terminal.options import JsonOption
from holdfast.shared.terminal.output import (
    confirm,
    print_error,
    print_json,
    print_line,
    print_status,
    write_output_file,
)
from holdfast.shared.terminal.parameters import Argument, Option

from . import machine, report
from .advice import Recommendation, recommend
from .error_path import find_error_path
from .host import TestedHost
from .linux import LinuxHost
from .listing import SIMULATOR_NOTICE, list_ports
from .plan import STEP_DESCRIPTIONS, Conditions, Step, find_refusal, plan_steps
from .progress import read_boot_id
from .report import Machine, Report, StepResult
from .simulator import SimulatorHost
from .state import HostState
from .steps import StepRunner

_LOOPBACK_NAMES: Final = frozenset({"127.0.0.1", "localhost", "::1"})
_PINNED_NAME_FILE: Final = Path("/run/holdfast-host/environment")  # the name that deploy/deb/holdfast passes
_STEP_COLUMNS: Final = max(map(len, Step))


class TestOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of a test of one device."""

    optional_steps: frozenset[Step]
    despite_firmware: bool
    report_file: Path | None
    yes: bool
    as_json: bool
    timeout_s: float


@add_connection_options
def selftest(
    target: BusTarget,
    device: Annotated[
        str | None, Argument(metavar="DEVICE", help="The device or its port: 3b:00.0, slot:4, eth2 or nvme3n1.")
    ] = None,
    linux_alone: Annotated[
        bool,
        Option("--linux-alone", help="Also trigger the containment without protection, which may remove the device."),
    ] = False,
    pull: Annotated[bool, Option("--pull", help="Also ask for the card to be pulled and reseated.")] = False,
    override: Annotated[
        Literal["firmware-first"] | None,
        Option(metavar="WHAT", help="Cause errors although the firmware handles them, and may restart the host."),
    ] = None,
    report_file: Annotated[
        Path | None, Option("--report", metavar="FILE", help="Report file. Default: a new file in this directory.")
    ] = None,
    yes: Annotated[bool, Option("--yes", "-y", help="Do not ask. Required if stdin is not a terminal.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Test Holdfast on a device of this server.

    Without DEVICE it changes nothing: it lists how each port's errors reach the kernel, what mode protect would add,
    and which devices can be tested.

    With DEVICE it protects the slot, resets the device and takes its link down, compares the device with its state
    before each step, and says whether to turn mode protect on. It also causes real errors, except on a firmware-first
    server. It refuses a device that is in use. It needs root, and starts its own services unless Holdfast is running.
    If the simulator is running, it tests that instead.
    """
    steps = frozenset(step for step, wanted in ((Step.PULL, pull), (Step.LINUX_ALONE, linux_alone)) if wanted)
    if device is None and (steps or override or report_file):
        raise UsageError("these options need a DEVICE; `holdfast selftest` lists the devices")
    if device is not None:
        client.parse_literal_address(device)
    options = TestOptions(
        optional_steps=steps,
        despite_firmware=override is not None,
        report_file=report_file,
        yes=yes,
        as_json=as_json,
        timeout_s=target.timeout_s,
    )

    async def run() -> int:
        async with _open_host(target, tests_device=device is not None) as host:
            if isinstance(host, LinuxHost) and (earlier := host.interrupted) is not None:
                how = "the host went down" if earlier.has_host_restarted else "it was interrupted"
                print_error(f"the last test of {earlier.port} did not finish: {how} during step {earlier.step}")
            if device is not None:
                return await _test_device(host, device, options)
            await list_ports(host, as_json=as_json)
            return ExitCode.OK

    raise Exit(run_coroutine(run()))


def is_default_target(target: BusTarget) -> bool:
    """Return whether the target is where this machine's services would run. Any other may be a stopped simulator."""
    url = urlsplit(target.url)
    pinned = (read_text(_PINNED_NAME_FILE) or "").partition("=")[2]
    is_local = url.hostname in _LOOPBACK_NAMES and url.port in {None, urlsplit(DEFAULT_NATS_URL).port}
    return is_local and target.host in {DEFAULT_HOST, socket.gethostname().partition(".")[0], pinned}


@contextlib.asynccontextmanager
async def _open_host(target: BusTarget, *, tests_device: bool) -> AsyncIterator[TestedHost]:
    """Yield the simulator if that is what runs at the target, and otherwise this machine. Never another machine."""
    async with contextlib.AsyncExitStack() as stack:
        session: HostClient | None = None
        try:
            session = await stack.enter_async_context(open_session(target))
        except Failure as failure:
            if failure.code is not ExitCode.UNREACHABLE or not is_default_target(target):
                raise
        # A NATS server whose fabric does not respond is an error: it may belong to a simulator that is starting.
        if session is None:
            yield LinuxHost(None, target.timeout_s, protects_drives=tests_device)
        elif (topology := await session.topology()).has_kernel:
            if topology.boot_id != read_boot_id():
                raise Failure(
                    ExitCode.POLICY, f"{target.host} is another machine; run `holdfast selftest` there, as root"
                )
            yield LinuxHost(session, target.timeout_s)
        else:
            simulator = SimulatorHost(session)
            for kind in ("error.>", "device.>"):
                watch = await session.bus.watch_events(subjects.event(session.host, "*", kind), simulator.on_event)
                stack.push_async_callback(watch.close)
            yield simulator


async def _test_device(host: TestedHost, device: str, options: TestOptions) -> int:
    state = await host.read_state()
    names = {name: state.find_named(name) for names in state.names.values() for name in names}
    port = client.require_lease_port(client.resolve_device(device, state.topology, (), names), state.topology)
    conditions = msgspec.structs.replace(
        await host.read_conditions(state),
        despite_firmware=options.despite_firmware,
        optional_steps=options.optional_steps,
    )
    await _check_testable(host, state, port, conditions)
    plan = plan_steps(state, port, conditions)
    _print_plan(state, port, plan, conditions)
    report_file = _choose_report_file(options.report_file, port, is_real=state.topology.has_kernel)
    if not options.yes and not (sys.stdin and sys.stdin.isatty()):
        raise UsageError("stdin is not a terminal, so add --yes to run these steps; nothing was changed")
    confirm("Run these steps?", yes=options.yes)
    runner = StepRunner(
        host, port, conditions, options.timeout_s, lambda result: None if options.as_json else _print_result(result)
    )
    if isinstance(host, LinuxHost):
        result = await _run_on_linux(host, runner, plan, state, port, conditions)
    else:
        await runner.run(plan)
        result = _make_report(runner.results, state, port, conditions, Machine(), ())
    _publish_report(result, report_file, as_json=options.as_json)
    return report.select_exit_code(result.steps)


async def _check_testable(host: TestedHost, state: HostState, port: Function, conditions: Conditions) -> None:
    if not port.is_port:
        raise Failure(
            ExitCode.POLICY, f"cannot test {port.address}: it is a bridge to conventional PCI, without a link"
        )
    uses = await host.find_uses(tuple(function.address for function in state.topology.descendants(port.address)))
    if why := find_refusal(state, port, uses):
        raise Failure(ExitCode.POLICY, f"cannot test {port.address}: {why}. Nothing was changed")
    if conditions.running_mode is Mode.OBSERVE:
        advice = "stop it (`systemctl stop holdfast.target`), and selftest starts its own services"
        raise Failure(ExitCode.POLICY, f"Holdfast is running in mode observe, which is read-only; {advice}")


def _print_plan(state: HostState, port: Function, plan: Mapping[Step, str], conditions: Conditions) -> None:
    if not state.topology.has_kernel:
        where = "on the simulator"
    else:
        services = "its own services" if conditions.running_mode is None else "the running services"
        where = f"on this server, with {services}"
    print_line(f"Test of {state.describe_card(port.address)} below {port.address}, {where}:", stderr=True)
    for step, why in plan.items():
        print_line(f"  {step:<{_STEP_COLUMNS}}  {f'skipped: {why}' if why else STEP_DESCRIPTIONS[step]}", stderr=True)
    if state.topology.has_kernel:
        print_line(
            "A faulty driver or firmware can hang or restart the host. Do not run this in production.", stderr=True
        )


def _print_result(result: StepResult) -> None:
    word = result.result.upper() if result.result is report.Result.FAIL else result.result
    head = f"{word:<{len(report.Result.SKIPPED)}}  {result.step:<{_STEP_COLUMNS}}  "
    for number, text in enumerate(result.details):
        print_line(f"{' ' * len(head) if number else head}{text}")


def _choose_report_file(given: Path | None, port: Function, *, is_real: bool) -> Path | None:
    """Return the file for the report; the simulator has none by default. Raises UsageError if it cannot be written."""
    if given is None and not is_real:
        return None
    file = given or Path(f"holdfast-selftest-{port.address.token}-{wall_clock():%Y%m%d-%H%M%S}.json")
    if file.is_dir() or not os.access(file if file.exists() else file.parent, os.W_OK):
        raise UsageError(f"the report cannot be written to {file}; choose another file with --report")
    return file


async def _run_on_linux(
    host: LinuxHost,
    runner: StepRunner,
    plan: Mapping[Step, str],
    state: HostState,
    port: Function,
    conditions: Conditions,
) -> Report:
    earlier = host.interrupted
    boot_messages = machine.read_kernel_messages()
    has_crashed = earlier is not None and earlier.has_host_restarted and earlier.port == str(port.address)
    secrets = tuple(machine.find_identifiers(state.topology.subtree(port.address)))
    async with host.exclusive_test():
        await runner.run(plan, earlier.step if earlier and has_crashed else None)
    messages = machine.read_kernel_messages(after=max(boot_messages, default=-1)).values()
    selected = report.select_messages(messages, state, port.address)
    described = machine.describe_machine(boot_messages.values())
    return report.redact_report(_make_report(runner.results, state, port, conditions, described, selected), secrets)


def _make_report(
    steps: list[StepResult],
    state: HostState,
    port: Function,
    conditions: Conditions,
    described: Machine,
    messages: tuple[str, ...],
) -> Report:
    waits = None if conditions.support is None else conditions.support.pciehp_waits_for_dpc
    has_slots = bool(state.topology.hotplug_slots(port.address))
    is_real = state.topology.has_kernel
    stays_protected = conditions.running_mode is Mode.PROTECT
    answer = report.answer(
        port, steps, waits, has_slots_below=has_slots, has_kernel=is_real, stays_protected=stays_protected
    )
    recommendation = recommend(state, port, conditions, steps) if is_real else Recommendation(False, "")
    return Report(
        simulator=not state.topology.has_kernel,
        port=port.address,
        answer=answer if state.topology.has_kernel else f"{answer} {SIMULATOR_NOTICE}",
        turn_on_protect=recommendation.turn_on,
        recommendation=recommendation.text,
        error_path=find_error_path(state, port, conditions),
        steps=tuple(steps),
        machine=described,
        firmware_first=state.topology.firmware_first,
        locked_down=state.topology.locked_down,
        pciehp_waits_for_dpc=waits,
        functions=report.describe_functions(state, port.address),
        kernel_messages=messages,
    )


def _publish_report(result: Report, file: Path | None, *, as_json: bool) -> None:
    if file is not None:
        try:
            write_output_file(file, msgspec.json.format(msgspec.json.encode(result, enc_hook=str)).decode() + "\n")
            print_status(f"Report: {file}")
        except UsageError as error:  # the answer matters more
            print_error(str(error))
    if as_json:
        print_json(result)
    else:
        print_line(result.answer)
        if result.recommendation:
            print_line(f"Recommendation: {result.recommendation}")

"""Run a replay plan: start a stack on the inferred topology, inject at the logged pace, and classify the results."""

import asyncio
from collections.abc import Callable
from typing import Any, Final

import msgspec

from holdfast.services.laboratory.stack.device_results import DeviceResult, classify_holdfast_result
from holdfast.services.laboratory.stack.experiment import (
    ExperimentConfig,
    ExperimentFactory,
    ObservedStack,
    start_experiment,
)
from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import RecoveryEventBuffer, run_recovery_request
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import to_builtins
from holdfast.shared.protocol.events import Event
from holdfast.shared.protocol.fabric import RetiredLease, Verdict
from holdfast.shared.protocol.requests import Reset, ResetMethod

from .hardware_events import LinkReset
from .kernel_results import (
    classify_kernel_result,
    find_failure_after_insertion,
    find_lasting_failure,
    read_logged_outcome,
)
from .plan import ReplayPlan
from .premises import ReplayPremise
from .real_host import RealHostResult, predict_real_host_results
from .steps import LinkOutcome

_POLL_INTERVAL_S: Final = 0.1
_IDLE_BEFORE_END_S: Final = 1.5  # without events or open leases
_IDLE_AFTER_FAILURE_S: Final = 6.0  # exceeds the longest pause before a retry (4 s)
_SURVIVED: Final = frozenset({DeviceResult.KEPT, DeviceResult.REBOUND})
_ADDED: Final = frozenset({DeviceResult.ADDED, DeviceResult.LOST})  # for the first time, or again

ProgressReporter = Callable[[str], None]


class DeviceResultComparison(msgspec.Struct, frozen=True):
    """The result for one device under the logged kernel and under Holdfast, each with its reason.

    If the log does not name the device, `function` is the bridge above it.
    """

    function: Address
    kernel_result: DeviceResult
    kernel_reason: str
    holdfast_result: DeviceResult
    holdfast_reason: str
    is_unnamed: bool = False


class ReplayResult(msgspec.Struct, frozen=True):
    """The result of one replay."""

    log: str
    devices: tuple[DeviceResultComparison, ...]
    premises: tuple[ReplayPremise, ...]
    leases: tuple[RetiredLease, ...]  # in the order in which they closed
    events: tuple[Event, ...]  # from the first injection on
    variant: LinkOutcome | None = None
    real_host_results: tuple[RealHostResult, ...] = ()

    def as_json(self) -> dict[str, Any]:
        """Return the JSON form that docs/reference/diagnosis.md describes."""
        return {
            "log": self.log,
            "devices": [
                {
                    "function": str(device.function),
                    "kernel": device.kernel_result,
                    "holdfast": device.holdfast_result,
                    "why": device.holdfast_reason,
                }
                for device in self.devices
            ],
            "real_host": to_builtins(self.real_host_results),
            "facts": to_builtins(self.premises),
            "leases": [
                {
                    **to_builtins(retired.lease),
                    "outcomes": {str(outcome.function): outcome.result for outcome in retired.outcomes},
                    "absorbed_by": retired.preempted_by,
                }
                for retired in self.leases
            ],
        }


def merge_as_json(replays: tuple[ReplayResult, ...]) -> dict[str, Any]:
    """Merge the variants of a replay into one document. A row that is specific to one names it in `variant`."""
    documents = [replay.as_json() for replay in replays]
    if len(documents) == 1:
        return documents[0]
    merged: dict[str, Any] = {"log": replays[0].log, "variants": [replay.variant for replay in replays]}
    for part in ("devices", "real_host", "facts", "leases"):
        merged[part] = []
        for replay, document in zip(replays, documents, strict=True):
            for row in document[part]:
                in_all = part not in {"devices", "real_host"} and all(row in other[part] for other in documents)
                merged_row = row if in_all else {**row, "variant": replay.variant}
                if merged_row not in merged[part]:
                    merged[part].append(merged_row)
    return merged


async def run_replay(
    plan: ReplayPlan,
    *,
    start: ExperimentFactory = start_experiment,
    timeout_s: float,
    report: ProgressReporter,
    on_event: Callable[[Event], None],
) -> ReplayResult:
    """Replay `plan`, and stop everything afterwards, however it ends. Raises Failure.

    `start` starts the stack; by default as real processes.
    """
    report(f"starting the services on a simulator with the devices in {plan.log.name}")
    async with start(ExperimentConfig(plan.topology, timeout_s, on_event)) as (experiment, _):
        return await execute_plan(experiment, plan, report)


async def execute_plan(experiment: ObservedStack, plan: ReplayPlan, report: ProgressReporter) -> ReplayResult:
    """Perform the plan's injections on a running stack, and classify the result for each device."""
    session = experiment.session
    await experiment.begin_when_idle()
    before = await session.devices()
    for step in plan.steps:
        await asyncio.sleep(step.after_s)
        if step.wait_until_idle:
            await _wait_until_idle(experiment, report)
        report(f"injecting (log line {step.line}): {step.description}")
        if isinstance(step.inject, LinkReset):
            await _reset_link(experiment, plan, step.inject.function)
        else:
            await experiment.inject(step.inject)
    await _wait_until_idle(experiment, report)
    after = await session.devices()
    leases = await session.leases()
    events = experiment.events
    devices = []
    results = {}
    logged = {}
    for function in plan.ports_by_endpoint:
        kernel, kernel_why = classify_kernel_result(plan, function)
        holdfast, why = classify_holdfast_result(function, before.get(function), after.get(function), events)
        if holdfast in _SURVIVED and (failure := find_lasting_failure(plan, function)):
            why = f"the simulated device was {holdfast}, but no line shows that the real one worked after {failure}"
            holdfast = DeviceResult.UNKNOWN
        elif holdfast in _ADDED and (failure := find_failure_after_insertion(plan, function)):
            holdfast = DeviceResult.UNKNOWN
            why = f"the simulated device was added, but the real one failed: {failure}"
        results[function] = holdfast
        logged[function] = read_logged_outcome(plan, function, kernel)
        if (bridge := plan.bridge_by_placeholder.get(function)) is not None:
            why = f"the log does not name the card below this port, so a generic one was simulated: {why}"
        devices.append(
            DeviceResultComparison(bridge or function, kernel, kernel_why, holdfast, why, bridge is not None)
        )
    lease_ids = {event.lease for event in events}
    return ReplayResult(
        log=plan.log.name,
        devices=tuple(devices),
        premises=plan.premises,
        leases=tuple(retired for retired in reversed(leases.retired) if retired.lease.id in lease_ids),
        events=events,
        variant=plan.variant,
        real_host_results=tuple(
            msgspec.structs.replace(row, function=plan.bridge_by_placeholder.get(row.function, row.function))
            for row in predict_real_host_results(results, events, logged)
        ),
    )


async def _reset_link(experiment: ObservedStack, plan: ReplayPlan, port: Address) -> None:
    """Reset the bus of a card below a port under a lease, unless an earlier step has removed it. Raises Failure."""
    session = experiment.session
    devices = await experiment.session.devices()
    cards = (card for card, ports in plan.ports_by_endpoint.items() if port in ports)
    if (card := next((card for card in cards if card in devices and devices[card].present), None)) is None:
        return
    request = Reset(function=card, method=ResetMethod.BUS, whole_subtree=True)
    nearest = plan.ports_by_endpoint[card][0]
    await run_recovery_request(session, "reset", request, nearest, RecoveryEventBuffer(session), what=f"reset {card}")
    experiment.reset_idle_timer()


async def _wait_until_idle(experiment: ObservedStack, report: ProgressReporter) -> None:
    """Wait until no lease or recovery is open and events have stopped. Raises Failure if a service exits."""
    timeout_s = experiment.session.timeout_s
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                if experiment.unexpected_exits:
                    raise Failure(ExitCode.INTERNAL, f"during the replay, {experiment.unexpected_exits[0]}")
                verdicts = await experiment.final_verdicts()
                pause = _IDLE_AFTER_FAILURE_S if verdicts and Verdict.FAILED in verdicts else _IDLE_BEFORE_END_S
                if verdicts is not None and experiment.idle_s >= pause:
                    return
                await asyncio.sleep(_POLL_INTERVAL_S)
    except TimeoutError:
        # A recovery that never ends is also a result: the devices are classified in their current state.
        report(f"a recovery was still running after {timeout_s:g} s")

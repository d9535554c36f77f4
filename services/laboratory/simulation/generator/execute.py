"""Run one plan in the mode that it names."""

from holdfast.services.laboratory.simulation.loop import SimulatedLoop, SimulationStuckError
from holdfast.services.laboratory.simulation.simulate import SimulationCrashError, run_in_virtual_time
from holdfast.services.laboratory.simulation.violation import Harm, Violation, describe_crash, sort_harm_first
from holdfast.shared.protocol.fabric import Mode

from .kernel_run import KernelModeRun
from .plan import SimulationPlan
from .simulation_run import RunOutcome, SimulationRun


def run_plan(plan: SimulationPlan) -> RunOutcome:
    """Run one plan to completion, and check every invariant."""
    violations: list[Violation] = []
    runs: list[SimulationRun] = []

    async def run(loop: SimulatedLoop) -> None:
        run_class = SimulationRun if plan.mode is Mode.OWN else KernelModeRun
        simulation_run = run_class(loop, plan)
        runs.append(simulation_run)
        violations.extend(await simulation_run.run())

    try:
        run_in_virtual_time(run, seed=plan.seed)
    except SimulationCrashError as error:
        violations[:0] = error.violations
    except SimulationStuckError as error:
        violations.append(Violation(Harm.UNKNOWN, str(error)))
    except Exception as error:
        if not runs:
            raise  # the plan does not describe a machine
        violations.append(Violation(Harm.UNKNOWN, describe_crash(error)))
    (simulation_run,) = runs
    return RunOutcome(
        plan=plan,
        violations=sort_harm_first(violations),
        events=tuple(simulation_run.iter_events()),
        injections_with_times=tuple(simulation_run.injected),
        functions=simulation_run.functions,
        state_before=simulation_run.before,
        state_after=simulation_run.after,
        reset_count=simulation_run.reset_count,
        steps=tuple(simulation_run.steps),
        callback_count=simulation_run.loop.callback_count,
        simulated_s=simulation_run.loop.now,
        digest=simulation_run.loop.digest,
    )

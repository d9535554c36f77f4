"""Run one plan in the mode that it names."""

from holdfast.services.laboratory.simulation.loop import SimulatedLoop, SimulationStuckError
from holdfast.services.laboratory.simulation.simulate import fails_run, run_in_virtual_time
from holdfast.shared.protocol.fabric import Mode

from .kernel_run import KernelModeRun
from .plan import SimulationPlan
from .simulation_run import RunOutcome, SimulationRun
from .workers import describe_crash


def run_plan(plan: SimulationPlan) -> RunOutcome:
    """Run one plan to completion, and check every invariant."""
    crashes: list[str] = []
    runs: list[SimulationRun] = []

    async def run(loop: SimulatedLoop) -> list[str]:
        run_class = SimulationRun if plan.mode is Mode.OWN else KernelModeRun
        simulation_run = run_class(loop, plan)
        runs.append(simulation_run)
        return await simulation_run.run()

    try:
        violations = run_in_virtual_time(
            run, seed=plan.seed, on_line=lambda name, line: crashes.append(f"{name}: {line}")
        )
    except SimulationStuckError as error:
        violations = [str(error)]
    except Exception as error:
        if not runs:
            raise  # the plan does not describe a machine
        violations = [describe_crash(error)]
    (simulation_run,) = runs
    return RunOutcome(
        plan=plan,
        violations=(*violations, *(line for line in crashes if fails_run(line))),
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

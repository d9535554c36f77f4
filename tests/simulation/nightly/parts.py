"""Run one seed of one part of the campaign."""

from holdfast.services.laboratory.simulation.generator.campaign import generate_full_plan, minimize_failure
from holdfast.services.laboratory.simulation.generator.execute import run_plan
from holdfast.services.laboratory.simulation.generator.plan import encode_plan
from holdfast.shared.protocol.fabric import Mode
from tests.simulation.healthy.life import generate_life_on_any_host
from tests.simulation.healthy.run import live
from tests.simulation.sweep.cases import list_all_cases, run_case

from .journal import Result

PARTS = ("sweep", "healthy", "protect", "guard", "own")


def list_seeds(part, wanted):
    """The seeds of the sweep are the numbers of its cases, which all run."""
    return range(len(list_all_cases())) if part == "sweep" else wanted


def run_seed(part, seed):
    if part == "healthy":
        violations = live(generate_life_on_any_host(seed))
        return Result(part, seed, *violations[:1])
    if part == "sweep":
        return Result(part, seed, *run_case(list_all_cases()[seed])[:1])
    outcome = run_plan(generate_full_plan(seed, mode=Mode(part)))
    if not outcome.violations:
        return Result(part, seed)
    return Result(part, seed, outcome.violations[0], encode_plan(minimize_failure(outcome).plan))

"""Run one plan in the mode that it names."""

from services.laboratory.simulation import SimulatedLoop, Stuck, simulate

from ._plan import ProtectPlan, WorldPlan
from ._protect import ProtectWorld
from ._world import World, WorldOutcome


def explore(plan: WorldPlan) -> WorldOutcome:
    """Run one world to its end, and check every promise."""
    crashes: list[str] = []
    worlds: list[World] = []

    async def run(loop: SimulatedLoop) -> list[str]:
        worlds.append(world := (ProtectWorld if isinstance(plan.protect, ProtectPlan) else World)(loop, plan))
        return await world.run()

    try:
        broken = simulate(run, seed=plan.seed, on_line=lambda name, line: crashes.append(f"{name}: {line}"))
    except Stuck as stuck:
        broken = [str(stuck)]
    (world,) = worlds
    return WorldOutcome(
        plan=plan,
        broken=(*broken, *(line for line in crashes if "crashed" in line)),
        facts=tuple(world.facts()),
        injected=tuple(world.injected),
        functions=world.functions,
        before=world.before,
        after=world.after,
        resets=world.resets,
        steps=world.loop.steps,
        seconds=world.loop.now,
        digest=world.loop.digest,
    )

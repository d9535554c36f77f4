"""Worlds drawn from seeds: a machine, a workload and faults; every promise is checked over each of them.

It decides nothing that the services decide. Begin with `_plan` (what a world is), then `_world` (how it is run, and what it
must come to); `_campaign` runs many.
"""

from . import _plan as happens
from ._campaign import explore_seeds, in_parallel, shrink
from ._plan import PlanError, WorldPlan, draw_plan, draw_protect_plan, read_plan, write_plan
from ._run import explore
from ._world import WorldOutcome

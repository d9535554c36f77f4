"""Run a part of the sweep, and print the failures grouped by their violations. `make nightly` runs all of it."""

import argparse
import os
import random
import re
import sys
from collections import defaultdict
from pathlib import Path

from holdfast.services.laboratory.simulation.generator.campaign import generalize_violation
from holdfast.services.laboratory.simulation.generator.plan import encode_plan
from holdfast.services.laboratory.simulation.generator.workers import map_seeds_in_workers

from .cases import list_all_cases, run_case


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.sweep", description=__doc__)
    parser.add_argument("pattern", nargs="?", default="", help="a regular expression, such as 'guard bus, moved'")
    parser.add_argument("--sample", type=int, help="run only this many of the cases")
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    parser.add_argument("--keep", type=Path, default=Path("failed-runs/sweep"), help="for the failing runs")
    options = parser.parse_args()
    cases = [case for case in list_all_cases() if re.search(options.pattern, str(case))]
    if options.sample:
        cases = random.sample(cases, min(options.sample, len(cases)))
    groups = defaultdict(list)
    results = map_seeds_in_workers(run_case, cases, jobs=options.jobs, on_abort=lambda run: (run.violation,))
    for case, violations in zip(cases, results, strict=True):
        for kind in set(map(generalize_violation, violations)):
            groups[kind].append(case)
    for kind, failed in sorted(groups.items()):
        print(f"{len(failed)} x {kind}")  # noqa: T201
        for case in failed:
            path = options.keep / f"{case.mode}-{case.operation}-{case.disturbance.replace(' ', '-')}-{case.step}.json"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(encode_plan(case.make_plan()))
            print(f"    {case}: holdfast explore {path}")  # noqa: T201
    print(f"{len(cases)} runs, {len({case for failed in groups.values() for case in failed})} with a violation")  # noqa: T201
    return 1 if groups else 0


if __name__ == "__main__":
    sys.exit(main())

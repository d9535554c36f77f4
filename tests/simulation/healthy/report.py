"""Describe the life of a seed if it has a violation."""

from holdfast.shared.history.printing import format_event_verbose

from .life import generate_life_on_any_host
from .run import live, shrink


def describe_failure(seed, *, in_full=False):
    """Return the violations, and the fewest actions that cause one; an empty string if there is none."""
    if not live(life := generate_life_on_any_host(seed)):
        return ""
    life, runs = shrink(life), []
    lines = [f"seed {seed}: {'; '.join(map(str, live(life, runs.append)))}", *map(repr, life.plan.actions)]
    if in_full:
        lines += (
            f"{life.plan.protect}, {life.has_kprobes=}, {life.completion_timeout_s=}",
            *map(str, life.plan.topology),
        )
        lines += (f"played at {at:.3f} s: {action}" for at, action in runs[0].played)
        events = sorted(runs[0].iter_events(), key=lambda event: event.at)
        lines += (format_event_verbose(event).plain for event in events)
    return "\n  ".join(lines)


def describe_in_full(seed):
    return describe_failure(seed, in_full=True)


def describe_abort(run):
    return f"seed {run.seed}: {run.violation}"

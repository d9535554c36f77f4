"""Group the failures of a campaign by their first violation."""

from collections import defaultdict

from holdfast.services.laboratory.simulation.generator.campaign import generalize_violation


def format_groups(failures, format_command):
    """Return the lines of a report, with harm first, and otherwise the largest group."""
    groups = defaultdict(list)
    for failure in failures:
        groups[generalize_violation(failure.violation)].append(failure)
    lines = []
    for kind, members in sorted(groups.items(), key=lambda group: (not group[1][0].violation.is_harm, -len(group[1]))):
        lines.append(f"{len(members)} x {kind}")
        lines += (f"    {format_command(member)}" for member in members)
    return lines

"""The `matches` key of `explain --json`, which scripts written for the first release read."""

from collections.abc import Iterable

from ._answer import Damage, LogFinding, Match
from ._failures import Fit
from .kinds import KINDS


def matches_of(findings: Iterable[LogFinding]) -> tuple[Match, ...]:
    """Return one match for each kind of failure: kernel faults first, then by certainty. Harmless findings are omitted."""
    by_kind: dict[str, list[LogFinding]] = {}
    for finding in sorted(findings, key=lambda finding: list(Fit).index(finding.certainty)):
        if KINDS[finding.kind].outcome is not Damage.NOTHING:
            by_kind.setdefault(finding.kind, []).append(finding)
    # The first release knew one hardware failure and listed it last; scripts may read only `matches[0]`.
    return tuple(sorted(map(_match, by_kind.values()), key=lambda match: match.kind == "hardware"))


def _match(findings: list[LogFinding]) -> Match:
    first, kind = findings[0], KINDS[findings[0].kind]
    quotes = {quote for finding in findings for quote in finding.evidence}
    return Match(
        kind="scenario" if kind.scenario or kind.fixed else "open" if kind.unsolved else "hardware",
        scenario=kind.scenario,
        title=first.title,
        fit=first.certainty,
        wrong=first.cause,
        fixed=kind.fixed,
        fixed_checked=kind.fixed_checked,
        commit=kind.commit,
        evidence=tuple(sorted(quotes, key=lambda quote: quote.line)),
        advice=" ".join(first.advice),
        holdfast=first.holdfast,
    )

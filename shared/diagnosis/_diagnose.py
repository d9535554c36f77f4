"""From a log to an answer: its incidents, which kinds each of them shows, and what is missing."""

import re
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

import msgspec

from shared.kernel_log import Decision, KernelLog, LogEvent, select
from shared.pcie import Address

from ._answer import Damage, Diagnosis, Incident, LogDevice, LogFinding, Quote
from ._episodes import episodes
from ._failures import Evidence, Fit, LogView, releases, version
from ._matches import matches_of
from ._story import devices
from ._tree import LoggedTree
from .kinds import KINDS, Kind, Word, denied, shown, shown_by

_RESET: Final = re.compile(r"\b(?:reset|rescan|unbind)\b")
_FITS: Final = tuple(Fit)
_OUTCOMES: Final = tuple(Damage)
_MISSING_MAX: Final = 6
_CLOCK: Final = re.compile(r"(?:\d{4}-\d\d-\d\d[T ]|[A-Z][a-z]{2} [ \d]\d )?(?<![\d:.])\d\d:\d\d:\d\d(?![\d:])")
_SINCE_THE_LAST: Final = re.compile(r"\[ *\+\d")  # `dmesg --reltime`: how long after the line before


def diagnose(log: KernelLog) -> Diagnosis:
    """Judge a log that was read with `vocabulary`."""
    tree, known = LoggedTree(log), tuple(releases(log))
    views = (LogView(part, tree, _release_at(part.events[0], known)) for part in episodes(log, tree))
    incidents = sorted(
        _folded(filter(None, map(_incident, views))), key=lambda incident: _OUTCOMES.index(incident.outcome)
    )
    findings = tuple(finding for incident in incidents for finding in incident.findings)
    told = devices(LogView(log, tree))
    matches = matches_of(findings)
    return Diagnosis(
        log=log.name,
        lines=log.count,
        summary=_summary(log, incidents, told),
        incidents=tuple(incidents),
        devices=told,
        findings=findings,
        missing=tuple(_missing(log, incidents, told))[:_MISSING_MAX],
        skipped=log.broken,
        known=bool(matches),
        matches=matches,
    )


def _release_at(event: LogEvent, known: tuple[tuple[int, tuple[int, int]], ...]) -> tuple[int, int] | None:
    """Return the kernel's release when something happened: a log may have several boots."""
    before = [release for line, release in known if line <= event.line]
    return before[-1] if before else known[0][1] if known else None


# --- One incident ---


def _incident(view: LogView) -> Incident | None:
    """Judge what belongs together; None where it is no trouble."""
    found = {
        name: seen for name in KINDS if not _has_fix(KINDS[name], view) and (seen := shown(name, view)) is not None
    }
    said = frozenset((*shown_by(view.events), *(word for name in found for word in KINDS[name].words)))
    found = {name: seen for name, seen in found.items() if not denied(KINDS[name].claims, said)}
    weaker = [name for name in found if not found.keys().isdisjoint(KINDS[name].unless)]
    findings = [
        _finding(name, (seen, *(found[other] for other in weaker if name in KINDS[other].unless)), view, said)
        for name, seen in found.items()
        if name not in weaker
    ]
    if not findings:
        return None
    findings.sort(key=lambda finding: (_OUTCOMES.index(KINDS[finding.kind].outcome), _FITS.index(finding.certainty)))
    began = _clock(view, view.events[0])
    commands = (_Texts(view, (found[finding.kind],)).possible(KINDS[finding.kind].settle) for finding in findings)
    return Incident(
        says=_sentence(findings, began, view),
        outcome=KINDS[findings[0].kind].outcome,
        began=began,
        devices=tuple(dict.fromkeys(device for finding in findings for device in finding.devices)),
        findings=tuple(findings),
        missing=tuple(dict.fromkeys(chain.from_iterable(commands))),
    )


def _sentence(findings: list[LogFinding], began: str | None, view: LogView) -> str:
    """Say when it began, of which device, what became of it, and what came before that."""
    worst = findings[0]
    places = dict.fromkeys(place for event in view.events if str(place := view.tree.place_of(event)) in worst.devices)
    named = next((place for place in places if place not in view.tree.ports), next(iter(places), None))
    slots = {decision.function: decision.slot for decision in select(view.events, Decision, slot=bool)}
    above = view.tree.line_up(named) if isinstance(named, Address) else ()
    slot = next((slots[at] for at in above if at in slots), None)
    where = "" if named is None else f"{named} (slot {slot})" if slot else str(named)
    errors = (finding for finding in findings if KINDS[finding.kind].outcome is Damage.FAILED)
    before = next((error.title for error in errors if error.evidence[0].line < worst.evidence[0].line), None)
    what = f"{worst.title}, after: {before}" if before else worst.title
    return ": ".join(filter(None, (", ".join(filter(None, (began, where))), what)))


def _clock(view: LogView, event: LogEvent) -> str | None:
    """Return when a line was said, in its own words."""
    line = view.log.quote(event.line)
    if clock := _CLOCK.search(line):
        return clock[0].replace("T", " ")
    return None if event.at is None or _SINCE_THE_LAST.search(line) else f"{event.at:.1f} s"


def _finding(name: str, seen: tuple[Evidence, ...], view: LogView, said: frozenset[Word]) -> LogFinding:
    """Tell a kind by its evidence, and that of its consequences, which yielded to it: their devices are concerned, too."""
    kind, evidence, text = KINDS[name], seen[0], _Texts(view, seen)
    places = (view.tree.place_of(event) for each in seen for event in each.events)

    def helps(advice: str) -> bool:
        return Word.NEEDS_REBOOT not in said or not _RESET.search(advice)

    return LogFinding(
        kind=name,
        title=kind.title,
        certainty=evidence.fit,
        devices=tuple(dict.fromkeys(str(place) for place in places if place is not None)),
        details=tuple(dict.fromkeys(detail for each in seen for detail in each.details)),
        cause=text.filled(kind.cause),
        advice=tuple(filter(helps, text.possible(kind.advice))),
        solved=_solved(kind, view),
        scenario=kind.scenario,
        holdfast=text.filled(kind.holdfast) if helps(kind.holdfast) else "",
        evidence=tuple(Quote(view.log.place(line), view.log.quote(line).strip()) for line in evidence.lines),
    )


class _Texts:
    """Puts the names of an incident into the texts of a kind."""

    def __init__(self, view: LogView, evidence: Iterable[Evidence]) -> None:
        ports, tree = view.tree.ports, view.tree
        places = [tree.place_of(event) for each in evidence for event in each.events]
        if not any(isinstance(place, str) for place in places):  # else it is a device whose function nobody knows
            places += (place for event in view.events if (place := tree.place_of(event)) not in ports)
        functions = [place for place in places if isinstance(place, Address)]
        device = next(iter(functions), None)
        port = None if device is None else device if device in ports else tree.port_above(device) or device
        card = next((function for function in functions if function not in ports), None)
        self._names = {"{device}": device, "{card}": card, "{port}": port}

    def filled(self, text: str) -> str:
        """Return a sentence; who has no name is the device."""
        for name, place in self._names.items():
            text = text.replace(name, "the device" if place is None else str(place))
        return text

    def possible(self, items: Iterable[str]) -> Iterator[str]:
        """Yield what can be done: a command for a function that nobody knows is left out."""
        for item in items:
            if all(place is not None or name not in item for name, place in self._names.items()):
                yield self.filled(item)


# --- Releases of Linux ---


def _has_fix(kind: Kind, view: LogView) -> bool:
    """Tell whether the log is of a kernel in which this fault is mended, so that it must be something else."""
    return kind.fixed is not None and view.release is not None and view.release >= version(kind.fixed)


def _solved(kind: Kind, view: LogView) -> str | None:
    if kind.fixed is None:
        return "in no release so far" if kind.unsolved else None
    notes = (kind.commit, None if kind.fixed_checked else "from memory, not checked")
    said = "; ".join(note for note in notes if note)
    solved = f"in {kind.fixed}" + (f" ({said})" if said else "")
    if view.release is None:
        return solved
    return (
        f"{solved}; the log is of {view.release[0]}.{view.release[1]}, which is older, unless your distribution has it"
    )


# --- The whole log ---


def _folded(incidents: Iterable[Incident]) -> Iterator[Incident]:
    """Tell what happened to the same devices again and again once, with all its lines."""
    alike: dict[tuple[object, ...], list[Incident]] = {}
    for incident in incidents:
        alike.setdefault((incident.devices, *(finding.kind for finding in incident.findings)), []).append(incident)
    for first, *others in alike.values():
        if not others:
            yield first
            continue
        findings = tuple(
            msgspec.structs.replace(told[0], evidence=tuple(quote for each in told for quote in each.evidence))
            for told in zip(*(same.findings for same in (first, *others)), strict=True)
        )
        says = f"{first.says} ({len(others) + 1} times, the last one {others[-1].began or 'later'})"
        yield msgspec.structs.replace(first, says=says, findings=findings)


def _missing(log: KernelLog, incidents: list[Incident], told: tuple[LogDevice, ...]) -> Iterator[str]:
    """Yield the commands that would tell more, each once."""
    yield from dict.fromkeys(command for incident in incidents for command in incident.missing)
    if not incidents:
        functions = {str(function) for function, _ in log.mentions}
        yield from (f"lspci -vvv -s {device.name}" for device in told if device.name in functions)
        yield "journalctl -k -b"


def _summary(log: KernelLog, incidents: list[Incident], told: tuple[LogDevice, ...]) -> str:
    size = _counted(log.count, "line")
    if incidents:
        more = f"; and {_counted(len(incidents) - 1, 'other incident')}" if len(incidents) > 1 else ""
        return f"{size}: {incidents[0].says}{more}"
    if told:
        return f"{size}: no known trouble, but something was said of {', '.join(device.name for device in told)}"
    if log.mentions:
        functions = len({function for function, _ in log.mentions})
        return f"{size}: nothing but ordinary messages of {_counted(functions, 'PCI function')}"
    return f"{size}: nothing said of PCIe"


def _counted(count: int, what: str) -> str:
    return f"{count} {what}{'' if count == 1 else 's'}"

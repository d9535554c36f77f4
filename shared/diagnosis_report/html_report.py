"""Render diagnoses as a self-contained HTML page: the findings, and the device tree with a timeline."""

import html
import re
from collections.abc import Iterable, Iterator
from importlib.resources import files
from string import Template
from typing import Final

from holdfast.shared.diagnosis import Diagnosis, LogDevice, LogFinding, MessageBurst
from holdfast.shared.text.printable import escape_unprintable

from .text_report import (
    describe_skipped_lines,
    format_burst_extent,
    iter_with_depth,
    list_other_messages,
    relation_label,
)

_QUOTED_REGEX: Final = re.compile(r"`([^`]+)`")
_HTML_PAGE_TEMPLATE: Final = Template(
    (files("holdfast.shared.diagnosis_report") / "template.html").read_text(encoding="utf-8")
)


def render_html(diagnoses: Iterable[Diagnosis]) -> str:
    """Return the HTML page for these diagnoses."""
    all_diagnoses = tuple(diagnoses)
    body = "\n".join(part for diagnosis in all_diagnoses for part in _render_diagnosis(diagnosis))
    return _HTML_PAGE_TEMPLATE.substitute(
        title=_escape_for_html(", ".join(diagnosis.log for diagnosis in all_diagnoses)), body=body
    )


def _escape_for_html(text: str) -> str:
    """Escape markup, and show control and bidirectional characters as escape sequences."""
    return html.escape(escape_unprintable(text))


def _render_prose(text: str) -> str:
    """Escape text, and show its commands as code. They are quoted with backticks."""
    return _QUOTED_REGEX.sub(r"<code>\1</code>", _escape_for_html(text))


def _render_diagnosis(diagnosis: Diagnosis) -> Iterator[str]:
    yield f"<h1>{_escape_for_html(diagnosis.log)}</h1>\n<p>{_render_prose(diagnosis.summary)}</p>"
    yield from (f"<p>{_render_prose(sentence)}</p>" for sentence in describe_skipped_lines(diagnosis))
    problems = [incident for incident in diagnosis.incidents if incident.is_problem]
    for incident in problems:
        yield f"<h2>{_render_prose(incident.summary)}</h2>"
        yield from (_render_finding(finding, relation_label(finding, incident)) for finding in incident.findings)
    if notes := list_other_messages(diagnosis):
        items = "".join(f"<li>{_render_prose(note)}</li>" for note in notes)
        yield f"<section><h2>Other messages</h2><ul>{items}</ul></section>"
    if problems and diagnosis.devices:
        yield "<section><h2>Messages by device</h2>"
        scale = _TimelineScale(diagnosis.devices)
        yield from (_render_device(device, depth, scale) for device, depth in iter_with_depth(diagnosis.devices))
        yield "</section>"
    if diagnosis.suggested_commands:
        yield (
            "<section><h2>Commands for more data</h2>"
            f"<pre>{_escape_for_html(chr(10).join(diagnosis.suggested_commands))}</pre></section>"
        )


class _TimelineScale:
    """Positions bursts on the timeline: by timestamp, or by line number if the log has no timestamps."""

    def __init__(self, devices: Iterable[LogDevice]) -> None:
        bursts = [burst for device in devices for burst in device.bursts]
        self._has_timestamps = all(burst.at is not None for burst in bursts)
        spans = [self._get_burst_span(burst) for burst in bursts]
        self._start = min(start for start, _ in spans)
        self._length = (max(end for _, end in spans) - self._start) or 1.0

    def render_bar(self, burst: MessageBurst) -> str:
        """Return the HTML of a burst's bar."""
        start, end = self._get_burst_span(burst)
        left = (start - self._start) / self._length
        width = (end - start) / self._length
        return f'<i style="left:{min(left, 0.99):.1%};width:{width:.1%}"></i>'

    def _get_burst_span(self, burst: MessageBurst) -> tuple[float, float]:
        if not self._has_timestamps:
            return burst.first_line, burst.last_line
        start = burst.at or 0.0
        return start, start + (burst.duration_s or 0.0)


def _render_device(device: LogDevice, depth: int, scale: _TimelineScale) -> str:
    rows = "".join(
        f"<div><span>{_escape_for_html(burst.message)} "
        f"<small>{', '.join(filter(None, format_burst_extent(burst)))}</small></span><span "
        f'class="when">{scale.render_bar(burst)}</span></div>'
        for burst in device.bursts
    )
    name = f"<b>{_escape_for_html(device.name)}</b> <small>{_escape_for_html(device.driver)}</small>"
    return f'<div class="device" style="--depth:{depth}">{name}{rows}</div>'


def _render_finding(finding: LogFinding, relation: str) -> str:
    advice = "".join(f"<li>{_render_prose(item)}</li>" for item in finding.advice)
    details = "".join(f"<p><small>{_render_prose(detail)}</small></p>" for detail in finding.details)
    notes = "".join(
        f'<p class="soft">{label}: {_render_prose(text)}</p>'
        for label, text in (("Fixed", finding.fixed_in), ("Holdfast", finding.holdfast_behaviour))
        if text
    )
    lines = "\n".join(f"<b>{quote.line:6d}</b> {_escape_for_html(quote.text)}" for quote in finding.evidence)
    return (
        f'<section class="finding"><div><h3>{relation}{": " if relation else ""}{_render_prose(finding.title)} '
        f"<small>{finding.certainty}</small></h3>"
        f"<p>{_escape_for_html(', '.join(finding.devices))}</p>{details}"
        f"<p>{_render_prose(finding.cause)}</p><ul>{advice}</ul>{notes}</div>"
        f"<pre>{lines}</pre></section>"
    )

"""Terminal output: tables drop columns before they truncate text, and control codes are escaped."""

import contextlib
import os
import sys
from io import StringIO

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console
from rich.text import Text

from holdfast.shared.terminal.output import print_line
from holdfast.shared.terminal.rich_output import (
    _EscapingConsole,
    _make_wrapping_table,
    get_console,
    print_styled,
    print_table,
    select_fitting_columns,
)

CELLS = {
    "PORT": [Text("0000:00:02.0")],
    "SERIAL": [Text("98-03-9b-03-00-1f-2c-3a")],
    "LEASE": [Text("-")],
    "WHY": [Text("the link is down, and nobody knows for how long")],
}


@pytest.mark.parametrize(
    ("width", "shown"),
    [
        (200, ("PORT", "SERIAL", "LEASE", "WHY")),
        (74, ("PORT", "SERIAL", "LEASE", "WHY")),  # a sentence may be wrapped
        (73, ("PORT", "SERIAL", "WHY")),  # an empty column is dropped first
        (60, ("PORT", "WHY")),
        (10, ("PORT", "WHY")),  # required columns stay
    ],
)
def test_narrow_terminal_drops_the_least_important_columns(width: int, shown: tuple[str, ...]) -> None:
    assert select_fitting_columns(CELLS, ("SERIAL", "LEASE"), width) == shown


HOSTILE = "card\x1b]52;c;cm0gLXJm\x07\x1b[2J\x9b2J\u202egnp.exe"


def test_control_codes_in_untrusted_text_are_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    print_line(HOSTILE, stderr=True)
    print_table((HOSTILE,), ((HOSTILE,),), title=HOSTILE)
    out, err = capsys.readouterr()
    screen = StringIO()
    _EscapingConsole(file=screen, force_terminal=True, width=200).print(Text(HOSTILE, style="bold"))
    for output in (out, err, screen.getvalue().removeprefix("\x1b[1m").replace("\x1b[0m", "")):
        assert "\\x1b[2J" in output
        assert not {"\x1b", "\x07", "\x9b", "\u202e"} & {*output}


class Terminal(StringIO):
    def isatty(self):
        return True


@pytest.mark.parametrize("stream", [StringIO, Terminal])
@pytest.mark.parametrize("environment", [{"TERM": "xterm"}, {"TERM": "dumb"}, {"TERM": "xterm", "NO_COLOR": "1"}])
def test_line_printed_without_rich_equals_what_rich_prints(monkeypatch, stream, environment):
    monkeypatch.setattr(os, "environ", environment)
    outputs = []
    for printer in (print_line, print_styled):
        monkeypatch.setattr(sys, "stdout", stream())
        monkeypatch.setattr(Console, "_environ", environment)
        printer(("holdfast: ", "bold red"), HOSTILE, (" done", "dim"))
        outputs.append(sys.stdout.getvalue())
    assert outputs[0] == outputs[1]


CELL_TEXTS = st.text("ab 漢\n", max_size=12).map(
    lambda text: "\n".join(map(str.strip, text.split("\n"))).strip() or "-"
)


@given(st.lists(st.tuples(CELL_TEXTS, CELL_TEXTS, CELL_TEXTS), min_size=1, max_size=4), st.sampled_from("ABC"))
def test_a_table_that_fits_looks_as_if_rich_had_laid_it_out(rows, right_aligned):
    with contextlib.redirect_stdout(StringIO()) as ours:
        print_table("ABC", rows, right_aligned=right_aligned)
    cells = {name: list(map(Text, column)) for name, column in zip("ABC", zip(*rows, strict=True), strict=True)}
    with contextlib.redirect_stdout(StringIO()) as theirs:
        get_console().print(_make_wrapping_table(cells, right_aligned))
    assert ours.getvalue() == theirs.getvalue()

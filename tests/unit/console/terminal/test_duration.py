"""Durations on the command line."""

from typing import Annotated

import pytest
import typer
from typer.testing import CliRunner

from services.console.terminal import duration_option, parse_duration


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("90", 90), ("0.5", 0.5), ("1e2", 100), ("0", 0), ("500ms", 0.5), ("30s", 30), ("30 s", 30), ("5m", 300),
     ("5min", 300), ("1.5h", 5400), ("1h30m", 5400), ("2d", 172800)],
)  # fmt: skip
def test_duration_is_parsed_to_seconds(text, seconds):
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "s", "soon", "-1", "-1s", "nan", "inf", "5x", "1h30", "9" * 400 + "s"])
def test_malformed_duration_is_rejected(text):
    with pytest.raises(ValueError, match="is not a duration"):
        parse_duration(text)


@pytest.mark.parametrize(
    ("arguments", "code", "output"),
    [
        ((), 0, "2.0 None"),
        (("--wait", "1m", "--max", "30s"), 0, "60.0 30.0"),
        (("--wait", "soon"), 2, "'soon' is not a duration"),
        (("--wait", "10ms"), 2, "the minimum is 0.1s"),
    ],
)
def test_duration_option(arguments, code, output):
    app = typer.Typer(rich_markup_mode=None)

    @app.command()
    def command(
        wait: Annotated[float, duration_option("--wait", minimum_s=0.1, help="")] = 2.0,
        max_s: Annotated[float | None, duration_option("--max", help="")] = None,
    ):
        typer.echo(f"{wait} {max_s}")

    result = CliRunner().invoke(app, arguments)
    assert result.exit_code == code
    assert output in result.output

"""Click parameters that are derived from a function's signature."""

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import click
import pytest
from click.testing import CliRunner

from holdfast.services.console.app import RootCommand
from holdfast.shared.terminal.parameters import Argument, Option, build_click_callback, build_click_parameters


class Method(StrEnum):
    SECONDARY_BUS = "bus"
    FUNCTION_LEVEL = "flr"


def invoke(*words, **environment):
    received = {}

    def function(
        files: Annotated[list[Path] | None, Argument(help="")] = None,
        method: Annotated[Method, Option(case_sensitive=False, envvar="METHOD", help="")] = Method.SECONDARY_BUS,
        names: Annotated[list[str] | None, Option("--name", "--alias", help="")] = None,
        run_count: Annotated[int, Option(min=1, help="")] = 1,
        latch: Annotated[bool | None, Option("--open/--closed", help="")] = None,
        yes: Annotated[bool, Option("--yes", help="")] = False,
    ):
        received.update(files=files, method=method, names=names, run_count=run_count, latch=latch, yes=yes)

    command = click.Command("test", callback=build_click_callback(function), params=build_click_parameters(function))
    return CliRunner().invoke(command, words, env=environment, catch_exceptions=False).exit_code, received


def test_omitted_parameters_get_their_defaults():
    _, values = invoke()
    assert values == {"files": None, "method": "bus", "names": None, "run_count": 1, "latch": None, "yes": False}
    assert values["method"] is Method.SECONDARY_BUS


def test_values_get_their_declared_types():
    _, values = invoke("a", "--name", "x", "--alias", "y", "--run-count", "3", "--closed", "--yes", METHOD="FLR")
    assert values.pop("method") is Method.FUNCTION_LEVEL
    assert values == {"files": [Path("a")], "names": ["x", "y"], "run_count": 3, "latch": False, "yes": True}


@pytest.mark.parametrize("words", [("--run-count", "0"), ("--run-count", "x"), ("--method", "secondary_bus")])
def test_invalid_value_is_a_usage_error(words):
    assert invoke(*words) == (2, {})


def test_ctrl_c_in_a_command_exits_with_130():
    def interrupted():
        raise KeyboardInterrupt

    root = RootCommand(name="holdfast")
    root.add_command(click.Command("interrupted", callback=interrupted))
    assert CliRunner().invoke(root, ["interrupted"]).exit_code == 130

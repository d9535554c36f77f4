"""Stacks in which some services are of another release, each running in that release's environment."""

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from holdfast.services.laboratory.stack.subprocess_stack import SIMULATOR_SERVICES, SubprocessStack
from tests.integration.bench import Bench

_NO_STORM_LIMIT: Final = {"HOLDFAST_STORM_RECOVERIES": "1000"}


class MixedStack(SubprocessStack):
    """A stack whose services in `old` run on another Python. `old` is consulted each time a service is started."""

    def __init__(self, topology: Path, python: Path, old: Iterable[str], **options: Any) -> None:
        super().__init__(topology, **options)
        self.old = set(old)
        self._python = python

    def python_executable(self, name: str) -> str:
        """Return the interpreter for a service."""
        return str(self._python) if name in self.old else sys.executable


def start_mixed_stack(
    topology: str, directory: Path, python: Path, old: Iterable[str] = SIMULATOR_SERVICES, **options: Any
) -> Bench:
    """Return a stack whose services in `old` run on another release's `python`. `options` go to SubprocessStack."""
    directory.mkdir(exist_ok=True)
    file = directory / "topology.toml"
    file.write_text(topology)
    options["environment"] = {**_NO_STORM_LIMIT, **options.get("environment", {})}
    return Bench(MixedStack(file, python, old, state_dir=directory / "state", on_line=_print_line, **options))


def _print_line(name: str, line: str) -> None:
    print(f"{name}: {line}")  # noqa: T201 - captured by pytest

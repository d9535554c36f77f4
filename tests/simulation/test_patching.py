"""Guards and mutants patch the product by name, so a rename must make them fail and not do nothing."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from tests.chaos import guards
from tests.patching import patch, pin_instance_attribute
from tests.simulation import closing_mutants, kernel_mutants, mutants, registry

# Patches cannot be undone, so each is applied in a forked process. The script forks because pytest has threads.
APPLY_ALL = """
import multiprocessing, sys
from tests.chaos.guards import GUARDS
from tests.simulation.hunt import MUTANTS
failed = False
for apply in dict.fromkeys([*(g.remove for g in GUARDS.values()), *(m.sabotage for m in MUTANTS.values())]):
    process = multiprocessing.get_context("fork").Process(target=apply, name=apply.__name__)
    process.start()
    process.join()
    failed |= process.exitcode != 0
sys.exit(failed)
"""


class Example:
    def __init__(self) -> None:
        self.value = 1


def test_every_guard_and_mutant_patches_existing_names() -> None:
    assert guards.GUARDS.keys() >= registry._NOT_SIMULATED
    root = Path(__file__).parents[2]
    result = subprocess.run([sys.executable, "-c", APPLY_ALL], cwd=root, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize(
    "module", [guards, mutants, closing_mutants, kernel_mutants, registry], ids=lambda module: module.__name__
)
def test_no_attribute_is_assigned_without_the_check(module) -> None:
    nodes = ast.walk(ast.parse(Path(module.__file__).read_text()))
    assert [node.lineno for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)] == []


@pytest.mark.parametrize("replacement", [2, lambda: None], ids=["not callable", "too few parameters"])
def test_replacement_that_cannot_be_called_like_the_original_is_refused(replacement) -> None:
    with pytest.raises(TypeError):
        patch(Example, "__init__", replacement)


def test_missing_attribute_is_refused() -> None:
    with pytest.raises(AttributeError, match="renamed"):
        patch(Example(), "renamed", 2)
    with pytest.raises(AttributeError, match="renamed"):
        pin_instance_attribute(Example, "renamed", lambda: 2)

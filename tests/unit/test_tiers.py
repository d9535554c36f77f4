"""Neither a tier nor a fixed set passes by skipping, or by selecting nothing."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system
PLUGINS = ("-p", "tests.tiers", "-p", "tests.fixed_set", "-p", "tests.isolation")
TESTS = """
import pytest

pytestmark = pytest.mark.system

@pytest.mark.parametrize("case", ["a", "b"])
def test_works(case): ...

def test_works_too(): ...

def test_program():
    pytest.skip("promtool is missing")

@pytest.mark.skipif(True, reason="lspci is missing")
def test_marked(): ...

def test_kernel():
    pytest.skip("not applicable: this kernel is too old")
"""


@pytest.fixture
def run(tmp_path):
    (tmp_path / "test_new.py").write_text(TESTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = system\n")
    environment = {"PYTHONPATH": str(Path(__file__).parents[2]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    def run_pytest(*options, only=None):
        if only is not None:
            (tmp_path / "set.txt").write_text(only, encoding="utf-8")
            options += ("--only=set.txt",)
        command = (sys.executable, "-m", "pytest", *PLUGINS, "-rA", *options)
        result = subprocess.run(
            command, cwd=tmp_path, env=os.environ | environment, capture_output=True, text=True, check=False
        )
        return result.returncode, result.stdout + result.stderr

    return run_pytest


def list_tests(outcomes, output):
    return sorted(re.findall(rf"^(?:{outcomes}) \S+::test_(\S+)", output, re.MULTILINE))


def test_a_missing_program_fails_its_tier_with_the_reason(run):
    code, output = run("--tier", "system")
    assert (code, list_tests("FAILED|ERROR", output)) == (1, ["marked", "program"]), output
    assert ("promtool is missing" in output, "lspci is missing" in output) == (True, True)
    assert run()[0] == 0


def test_a_file_that_skips_itself_fails_its_tier(run, tmp_path):
    (tmp_path / "test_new.py").write_text("import pytest\npytest.importorskip('no_such_library')\n")
    code, output = run("--tier", "system")
    assert (code, "no_such_library" in output) == (pytest.ExitCode.INTERRUPTED, True), output


@pytest.mark.parametrize("workers", [(), ("-p", "xdist", "-n", "1")], ids=["alone", "xdist"])
@pytest.mark.parametrize(
    ("tier", "only", "reason"),
    [
        ("guest", None, "has selected no test"),
        ("system", "# nothing\n", "has selected no test"),
        ("system", "test_new.py::test_works\ntest_new.py::test_renamed", "correct them:\ntest_new.py::test_renamed"),
        ("system", "test_new.py::test_kernel", "Every test in set.txt must run"),
    ],
    ids=["empty tier", "empty set", "stale line", "skip"],
)
def test_a_selection_that_shows_nothing_fails_with_the_reason(run, workers, tier, only, reason):
    code, output = run("--tier", tier, *workers, only=only)
    assert (code != 0, reason in output) == (True, True), output


@pytest.mark.parametrize(
    ("line", "passed"), [("test_works", ["works[a]", "works[b]"]), ("test_works[b]  # why", ["works[b]"])]
)
def test_a_line_selects_a_test_or_one_case(run, line, passed):
    code, output = run("--tier", "system", only=f"\ufeff# a comment\r\n\r\ntest_new.py::{line}\r\n")
    assert (code, list_tests("PASSED", output)) == (0, passed), output


def test_a_line_may_name_a_test_that_the_fast_tier_runs(run, tmp_path):
    (tmp_path / "test_fast.py").write_text("def test_quick(): ...\n")
    code, output = run("--tier", "system", only="test_fast.py::test_quick\ntest_new.py::test_works_too")
    assert (code, list_tests("PASSED", output)) == (0, ["works_too"]), output

"""A process that has imported an earlier release keeps working when this one replaces its files."""

import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

from tests.deploy.checkout import ROOT, extract_release
from tests.docs.blocks import Command
from tests.docs.simulator_shell import bench as bench  # noqa: PLC0414 - a fixture

HERE = Path(__file__).parent
# From 0.3.0 on. The code of earlier releases was in other top-level packages, which an upgrade deletes.
RELEASES = ("1116da47", "e08ca924", "6e0e2e97", "dd729025", "7a81651d", "fb62c4cb", "da09724b", "51d733a1")
API, CHECK, FABRIC = "holdfast", "holdfast.services.console.check.command", "holdfast.services.fabric.__main__"
IMPORTED, NOT_YET_CONNECTED = "pass", "holdfast.hold"  # what the program has run before the upgrade
PROGRAMS_IN_CI = {(RELEASES[0], NOT_YET_CONNECTED), ("fb62c4cb", IMPORTED), (RELEASES[-1], NOT_YET_CONNECTED)}


@pytest.fixture(scope="module")
def get_package(tmp_path_factory):
    def get(release):
        folder = tmp_path_factory.getbasetemp() / f"in-place-{release}"
        if not folder.exists():
            folder.mkdir()
            extract_release(release, folder)
        return folder / "holdfast"

    return get


def list_faults(old, new, *processes):
    command = [sys.executable, "-P", HERE / "late_imports.py", old, new, *processes]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines()


@pytest.mark.parametrize(
    ("release", "statement"),
    [
        pytest.param(*case, marks=() if case in PROGRAMS_IN_CI else pytest.mark.campaign)
        for case in product(RELEASES, (IMPORTED, NOT_YET_CONNECTED))
    ],
)
def test_program_keeps_working(bench, get_package, release, statement):
    bench.start("holdfast up")
    program = HERE / "programs/upgraded_while_running.py"
    bench.run_commands([Command(f"python -P {program} {get_package(release)} {ROOT}/holdfast {statement}", "")])


@pytest.mark.parametrize("release", RELEASES[-2:])
def test_late_imports_of_the_api_a_command_and_a_service_work(get_package, release):
    assert list_faults(get_package(release), ROOT / "holdfast", API, FABRIC, CHECK) == []


@pytest.mark.campaign
@pytest.mark.parametrize("release", RELEASES)
def test_late_imports_of_every_process_work(get_package, release):
    assert list_faults(get_package(release), ROOT / "holdfast") == []


@pytest.mark.parametrize(
    ("late", "fault"),
    [
        ("class Tool:\n    def run(self, a): pass", None),
        ("class Renamed: pass", "cannot import name 'Tool'"),
        ("from .early import ADDED\nclass Tool:\n    def run(self, a): pass", "cannot import name 'ADDED'"),
        ("class Tool:\n    def start(self, a): pass", "needs run"),
        ("class Tool:\n    def run(self, b): pass", "needs run(a=)"),
        ("from . import early\nclass Tool:\n    def run(self, a): early.ADDED", "needs ADDED"),
    ],
)
def test_a_fault_is_found(tmp_path, late, fault):
    early = "def use():\n    from .late import Tool\n    Tool().run(a=1)\nHANDLERS = [use]\n"
    releases = {"old": (early, "class Tool:\n    def run(self, a): pass"), "new": (early + "ADDED = 1", late)}
    for release, texts in releases.items():
        (tmp_path / release).mkdir()
        for name, text in zip(("__init__", "early", "late"), ("", *texts), strict=True):
            (tmp_path / release / f"{name}.py").write_text(text)
    faults = list_faults(tmp_path / "old", tmp_path / "new", "holdfast.early")
    assert any(fault in line for line in faults) if fault else not faults

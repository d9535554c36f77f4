"""A pytest plugin that puts each test into one tier. `--tier NAME` runs only that tier.

- `fast`: in this process or in virtual time, and the smoke tests. It needs only what `make setup` installs.
- `system`: real services, NATS, a browser, or another program of the machine.
- `guest`: QEMU.

A test that runs all services in virtual time costs up to seconds. The fast tier has a fixed sample: of the cases of
each such test, and of each file's tests that have only one case. The system tier has the others. The marker `sampled`
requests the same for any other test.

A tier never passes by skipping. It fails if it has no test, or if a test skips for a reason that does not begin with
"not applicable". That is for a test that no installation would make possible, such as one for another kernel.
"""

import zlib
from collections import defaultdict
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from tests.simulated import is_simulated

_TESTS: Final = Path(__file__).parent
_TIER_BY_DIRECTORY: Final = {
    "guest": "guest",
    **dict.fromkeys(("chaos", "deploy", "large_host", "releases", "soak"), "system"),
}
_SAMPLED_DIRECTORIES: Final = frozenset({"scenarios", "simulation"})
# These run first. In the order of collection, they would end minutes after the other workers.
_LONGEST_FILES: Final = frozenset(
    _TESTS / "simulation" / name for name in ("test_seeded_runs.py", "test_mutants.py", "healthy/test_lives.py")
)
_ONE_CASE_IN: Final = 12
_ONE_TEST_IN: Final = 3
_MARKERS_OF_NO_TIER: Final = ("campaign", "chaos", "deploy")
_NOT_APPLICABLE: Final = "Skipped: not applicable"
_NATS_FIXTURES: Final = frozenset({"nats_server", "own_nats_server"})


def pytest_addoption(parser):
    parser.addoption("--tier", choices=("fast", "system", "guest"), help="run only the tests of this tier")


@cache
def _directory_of(path):
    return next(iter(path.relative_to(_TESTS).parts), "") if path.is_relative_to(_TESTS) else ""


def find_tier(test):
    """Return the tier that a test needs at least."""
    directory, marker = _directory_of(test.path), test.get_closest_marker
    if directory in _TIER_BY_DIRECTORY:
        return _TIER_BY_DIRECTORY[directory]
    if marker("smoke"):
        return "fast"
    has_real_services = directory == "integration" and not (is_simulated(test) or marker("virtual_time"))
    may_be_skipped = marker("skipif") is not None
    uses_nats = not _NATS_FIXTURES.isdisjoint(test.fixturenames)
    is_marked = any(marker(name) for name in ("system", *_MARKERS_OF_NO_TIER))
    return "system" if is_marked or has_real_services or may_be_skipped or uses_nats else "fast"


def pytest_ignore_collect(collection_path, config):
    """Do not even import the directories of other tiers."""
    tier, directory = config.getoption("tier"), _directory_of(collection_path)
    is_in_other_tier = (
        tier and directory and _TIER_BY_DIRECTORY.get(directory, "system" if tier == "guest" else tier) != tier
    )
    return True if is_in_other_tier else None


def _list_unsampled(tests, one_in):
    # In the order of collection, each sample could have the same value of the last parameter.
    shuffled = sorted(tests, key=lambda test: zlib.crc32(test.nodeid.encode()))
    return [test for index, test in enumerate(shuffled) if index % one_in]


def _assign_tiers(tests):
    tiers, cases_by_function = {test: find_tier(test) for test in tests}, defaultdict(list)
    for test in (test for test in tests if tiers[test] == "fast"):
        if is_simulated(test) or test.get_closest_marker("sampled") or _directory_of(test.path) in _SAMPLED_DIRECTORIES:
            cases_by_function[test.nodeid.partition("[")[0]].append(test)
    singles_by_file = defaultdict(list)
    for cases in cases_by_function.values():
        tiers |= dict.fromkeys(_list_unsampled(cases, _ONE_CASE_IN), "system")
        if len(cases) == 1 and not cases[0].get_closest_marker("smoke"):
            singles_by_file[cases[0].path] += cases
    for singles in singles_by_file.values():
        tiers |= dict.fromkeys(_list_unsampled(singles, _ONE_TEST_IN), "system")
    return tiers


@pytest.hookimpl(trylast=True)  # after `-m` has removed the cases that belong to no tier
def pytest_collection_modifyitems(config, items):
    if tier := config.getoption("tier"):
        tiers = _assign_tiers(items)
        config.hook.pytest_deselected(items=[test for test in items if tiers[test] != tier])
        items[:] = [test for test in items if tiers[test] == tier]
        items.sort(key=lambda test: test.path not in _LONGEST_FILES)


def pytest_terminal_summary(terminalreporter, exitstatus, config):
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and (tier := config.getoption("tier")):
        terminalreporter.write_line(f"The {tier} tier fails, because it has selected no test.", red=True)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Fail a test that is skipped. A fast one also fails outside its tier: a new test can move it into the sample."""
    report = yield
    if not report.skipped or hasattr(report, "wasxfail"):
        return report
    if find_tier(item) == "fast":
        fail_skipped(report, "Mark this test with pytest.mark.system.")
    elif item.config.getoption("tier") and not report.longrepr[-1].startswith(_NOT_APPLICABLE):
        fail_skipped(report, "A tier does not pass without this test. Provide what it needs.")
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    report = yield
    if report.skipped and collector.config.getoption("tier"):
        fail_skipped(report, "A tier does not pass without this file. Provide what it needs.")
    return report


def fail_skipped(report, advice):
    """Turn the report of a skip into a failure, with the skip's reason."""
    report.outcome, report.longrepr = "failed", f"{report.longrepr[-1]}\n{advice}"

"""A pytest plugin. `--only=FILE` runs the tests that the file lists, as CI does with `.ci/*-tests.txt`.

Each line is a directory, a file, a test or one of its cases, relative to the repository. `#` begins a comment. Unlike
arguments of pytest, the list leaves the tiers' samples as they are. A line that selects no test fails the run, and so
does any skip.
"""

from pathlib import Path

import pytest

from tests.tiers import fail_skipped, find_tier

_ENTRIES = pytest.StashKey[list[str]]()


def pytest_addoption(parser):
    parser.addoption("--only", type=Path, metavar="FILE", help="run only the tests that this file lists")


def pytest_configure(config):
    if file := config.getoption("only"):
        try:
            lines = file.read_text(encoding="utf-8-sig").splitlines()
        except (OSError, UnicodeDecodeError) as error:
            raise pytest.UsageError(f"cannot read {file} as UTF-8 text: {error}") from error
        config.stash[_ENTRIES] = [entry for line in lines if (entry := line.partition("#")[0].strip().rstrip("/"))]


def _is_within(name, entry):
    return name == entry or name.startswith((f"{entry}/", f"{entry}::", f"{entry}["))


def pytest_ignore_collect(collection_path, config):
    """Do not even import the other files."""
    if _ENTRIES not in config.stash:
        return None
    name = str(collection_path.relative_to(config.rootpath))
    is_needed = any(_is_within(name, entry) or _is_within(entry, name) for entry in config.stash[_ENTRIES])
    return None if is_needed else True


class _UnusedEntries(pytest.Item):
    """A test that fails. xdist would report an exception during a worker's collection as an internal error."""

    fixturenames = ()  # for find_tier

    def __init__(self, *, entries, **arguments):
        super().__init__(**arguments)
        self._entries = entries

    def runtest(self):
        pytest.fail(
            "\n".join(("These lines select no test of this tier; correct them:", *self._entries)), pytrace=False
        )


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(session, config, items):
    if _ENTRIES not in config.stash:
        yield
        return
    # A new test can move a listed one into the fast tier's sample. Its line is still right: `make test` runs it.
    fast = [test.nodeid for test in items if find_tier(test) == "fast"]
    yield  # the tier has made its selection
    tests_by_entry = {
        entry: [test for test in items if _is_within(test.nodeid, entry)] for entry in config.stash[_ENTRIES]
    }
    selected = {test for tests in tests_by_entry.values() for test in tests}
    config.hook.pytest_deselected(items=[test for test in items if test not in selected])
    items[:] = [test for test in items if test in selected]
    empty = (entry for entry, tests in tests_by_entry.items() if not tests)
    if unused := [entry for entry in empty if not any(_is_within(name, entry) for name in fast)]:
        name = str(config.getoption("only"))
        items[:] = [_UnusedEntries.from_parent(session, name=name, nodeid=name, entries=unused)]


@pytest.hookimpl(wrapper=True, tryfirst=True)  # after the tier has failed the skips that it does not allow
def pytest_runtest_makereport(item):
    report = yield
    if _ENTRIES in item.config.stash and report.skipped and not hasattr(report, "wasxfail"):
        fail_skipped(report, f"Every test in {item.config.getoption('only')} must run.")
    return report

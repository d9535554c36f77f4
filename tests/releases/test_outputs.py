"""A script finds the exit codes, output streams and JSON entries of the previous release; see `make_outputs`."""

import re

import pytest

from . import read_recordings
from .make_outputs import FAULTS, record

RELEASES = read_recordings("outputs")
# The results that no longer apply, as patterns for "RELEASE: FAULT: COMMAND: RESULT". The changelog must have each.
CHANGED = (r".*: held card: .*--escalate --dry-run",)  # it exits with 4, like the real run


@pytest.mark.parametrize("fault", FAULTS)
def test_no_released_result_is_missing(fault):
    results = record(fault)
    missing = (
        f"{release}: {fault}: {command}: {item}"
        for release, recorded in RELEASES.items()
        for command, items in recorded.get(fault, {}).items()
        for item in sorted({*items} - {*results[command]})
    )
    assert not [line for line in missing if not re.match("|".join(CHANGED), line)]

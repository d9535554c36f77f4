"""A script finds the exit codes, output streams and JSON entries of earlier releases. `make_outputs` records them."""

import re

import pytest

from . import read_recordings
from .make_outputs import FAULTS, record

RELEASES = read_recordings("outputs")
# The results that no longer apply, as patterns for "RELEASE: FAULT: COMMAND: RESULT". The changelog must have each.
CHANGED = (
    r"dd729025: .*--escalate --dry-run: std",  # the report has moved to stdout
    r"dd729025: pulled card: reset",  # it reported no error, by mistake
    r"dd729025: .*lost its presence: reset \S+ --dry-run( --json)?: (exits 0|stderr)",
    r"7a81651d: .*lost its presence: .*--escalate.*: (exits 5|stderr)",  # the escalation may revive it
    r".*: held card: .*--escalate --dry-run --json: .*\[function_reset\]",  # a held card is not read
)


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

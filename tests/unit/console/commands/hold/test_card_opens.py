"""The keeper notices a card's file that was open only for a moment. `tests/guest/test_local.py` has a whole hold."""

import contextlib
import os

import pytest

from holdfast.shared.keeper.card_opens import CardOpenWatch
from holdfast.shared.keeper.processes import read_process

pytestmark = pytest.mark.system
PORT, OTHER_PORT = "0000:00:01.0", "0000:00:02.0"


@pytest.mark.parametrize(
    ("file", "mode", "has_run", "counts"),
    [
        (f"{PORT}/0000:01:00.0/config", "r+", True, True),
        (f"{PORT}/0000:01:00.0/firmware/flash/data", "r+", True, True),
        (f"{PORT}/0000:01:00.0/config", "r", True, False),
        (f"{PORT}/0000:01:00.0/config", "r+", False, False),
        (f"{OTHER_PORT}/0000:02:00.0/config", "r+", True, False),
    ],
    ids=["config space", "a driver's attribute", "a read", "another process", "another card"],
)
def test_a_write_to_a_held_card_counts_after_its_file_is_closed(tmp_path, file, mode, has_run, counts):
    path = tmp_path / "bus/pci/devices" / file
    path.parent.mkdir(parents=True)
    path.touch()
    processes = [read_process(os.getpid())] if has_run else []
    with contextlib.closing(CardOpenWatch([PORT], tmp_path)) as watch:
        path.open(mode).close()
        assert [watch.may_have_opened_card(processes) for _ in range(2)] == [counts, False]

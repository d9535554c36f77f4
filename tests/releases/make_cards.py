"""Capture a release's card lists and slot names. It needs that release's fixtures, so run it in a checkout of it:

    OUTPUT=cards PYTHONPATH=. pytest -m '' tests/releases/make_cards.py
    tar -cJf PATH/cards/RELEASE.tar.xz -C cards .

Each history gets a directory with `cards.json`, the state of `check` in /run, and the release's own last result.
In 0.6.0, `card_server` and the fixture `server` are part of `test_check_cards`, in `tests.unit.console.audit`, and
`named_slots` is part of `test_slot_names`.
"""

import json
import os
import shutil
from pathlib import Path

import pytest

from tests.unit.console.check.card_server import DRIVE, FAILED_PROBE, FALLEN, FIRST, GPU, SECOND, status
from tests.unit.console.check.check_runner import check
from tests.unit.console.check.conftest import host, server, tree  # noqa: F401 - fixtures
from tests.unit.fabric.linux_tree import LinuxTree
from tests.unit.fabric.named_slots import SLOTS, NamedSlots

NVSWITCH, VOLUME = (0x10DE, 0x22A3, 0x068000), (0x1D0F, 0x8061, 0x010802)
STEPS = {
    "nvswitch": lambda machine: machine.add("0000:44:00.0", 14, NVSWITCH),
    "volume": lambda machine: machine.add("0000:44:00.0", 14, VOLUME),
    "drive": lambda machine: machine.boot((FIRST, 10), (SECOND, 11, DRIVE)),
    "unstarted": lambda machine: machine.boot((FIRST, 10), (SECOND, 11, GPU, None), log=FAILED_PROBE),
    "missing": lambda machine: machine.boot((FIRST, 10)),
    "dead": lambda machine: machine.set_controller(SECOND, "dead"),
    "live": lambda machine: machine.set_controller(SECOND, "live"),
    "fallen": lambda machine: machine.log(FALLEN),
    "wrapped": lambda machine: machine.log(""),
    "removed": lambda machine: machine.remove(SECOND),
    "acknowledged": lambda _: check("--acknowledge", SECOND),
}
# The steps of a host that has booted with two GPUs. `check` runs after each.
HEALTHY = (
    "nvswitch",
    "volume",
    "drive-dead-live",
    "fallen-acknowledged",
    "fallen-removed-acknowledged",
    "missing-acknowledged",
    "unstarted-acknowledged",
)
FAILED = ("drive-dead", "drive-dead-missing", "fallen-wrapped", "fallen-removed-wrapped", "unstarted-wrapped")
HISTORIES = (*HEALTHY, *FAILED, "missing")


def read_inodes(root):
    """Return the inode of each path in sysfs. The stored files identify a device or a binding by it."""
    return {str(path.relative_to(root)): path.lstat().st_ino for path in (root / "tree").rglob("*")}


def unbind_twin_slots(root):
    """Return the slots 5, 5-1 and 5-2, named against the order of their addresses, after pciehp has left them."""
    slots = NamedSlots(LinuxTree(root))
    slots.add(*reversed(SLOTS))
    slots.unbind(*SLOTS)
    return slots


@pytest.mark.parametrize("history", HISTORIES)
def test_capture_cards(server, history):  # noqa: F811
    for step in history.split("-"):
        STEPS[step](server)
        result = status()
    (target := Path(os.environ["OUTPUT"], history)).mkdir(parents=True)
    shutil.copy(server.list, target)
    shutil.copytree(server.root / "run", target / "run")
    (target / "capture").write_text(json.dumps({"status": result, "inodes": read_inodes(server.root)}))


def test_capture_slot_names(tmp_path):
    unbind_twin_slots(tmp_path)
    shutil.copy(tmp_path / "slot-names.json", Path(os.environ["OUTPUT"], "slot-names.json"))

"""An upgrade raises no new alarm, forgets no failure, and keeps the slots' names. `make_cards` captures the files."""

import json
import re
import shutil
from pathlib import Path

import pytest

from tests.unit.console.check.card_server import CRITICAL, FIRST, OK, SECOND, WARNING, status
from tests.unit.console.check.check_runner import check
from tests.unit.console.check.conftest import host, server, tree  # noqa: F401 - fixtures
from tests.unit.fabric.named_slots import SLOTS

from . import extract
from .make_cards import FAILED, HEALTHY, HISTORIES, STEPS, read_inodes, unbind_twin_slots
from .stored_files import contains

CAPTURES = sorted((Path(__file__).parent / "cards").iterdir())


@pytest.fixture(params=CAPTURES, ids=lambda file: file.name)
def captured(request, tmp_path):
    extract(request.param, tmp_path / "captured")
    return tmp_path / "captured"


@pytest.fixture
def upgraded(captured, server, history):  # noqa: F811
    """The host after its history, with only the files that the release has written."""
    for step in history.split("-"):
        STEPS[step](server)
    shutil.rmtree(server.root / "run")
    (server.root / "run").mkdir()
    source, current = captured / history, read_inodes(server.root)
    inodes = {str(inode): str(current[path]) for path, inode in read(source / "capture")["inodes"].items()}
    for file in source.rglob("*.json"):
        text = re.sub(r"\d+", lambda number: inodes.get(number[0], number[0]), file.read_text())
        (server.root / file.relative_to(source)).write_text(text)
    return server


def read(file):
    return json.loads(file.read_text())


@pytest.mark.parametrize("history", HISTORIES)
def test_the_health_and_the_list_are_as_the_release_left_them(captured, upgraded, history):
    old = read(upgraded.list)
    expected = OK if history in HEALTHY else CRITICAL if history in FAILED else WARNING
    assert [read(captured / history / "capture")["status"], status(), status()] == [expected] * 3
    new = read(upgraded.list)
    for new_card, old_card in zip(new.pop("cards"), old.pop("cards"), strict=True):
        assert contains(new_card, old_card), (new_card, old_card)
    assert contains(new, old)


@pytest.mark.parametrize("history", FAILED)
def test_a_failure_outlasts_a_reboot_into_the_new_release_until_it_is_acknowledged(upgraded):
    upgraded.boot((FIRST, 10))
    assert [status(), check("--acknowledge", SECOND)[0], status()] == [CRITICAL, 0, OK]


@pytest.mark.parametrize("history", ["fallen-wrapped", "fallen-removed-wrapped", "unstarted-wrapped", "missing"])
def test_a_card_that_works_after_a_reboot_into_the_new_release_is_healthy(upgraded):
    upgraded.boot((FIRST, 10), (SECOND, 11))
    assert status() == OK


def test_slots_get_the_names_that_the_release_has_recorded(captured, tmp_path):
    slots = unbind_twin_slots(tmp_path)
    shutil.copy(captured / "slot-names.json", tmp_path)
    slots.restart()
    for port in SLOTS:
        slots.bind(port)
    slots.rename()
    assert [slots.names[port] for port in SLOTS] == ["5-2", "5-1", "5"]

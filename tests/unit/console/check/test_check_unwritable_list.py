"""A finding from the kernel log can be acknowledged although the list of cards cannot be written."""

import errno
import os

import pytest

from holdfast.shared.linux import _inventory
from tests.unit.console.check.card_server import (
    CRITICAL,
    FAILED_PROBE,
    FALLEN,
    FIRST,
    GPU,
    OK,
    SECOND,
    lose_second_gpu,
    status,
)
from tests.unit.console.check.check_runner import check, refusal

pytestmark = pytest.mark.parametrize("code", [errno.EROFS, errno.ENOSPC, errno.EACCES], ids=errno.errorcode.get)


def refuse_writes(monkeypatch, code):
    def refuse(*_arguments, **_options):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(_inventory, "replace_file", refuse)
    if code != errno.ENOSPC:  # the lock file takes no space
        monkeypatch.setattr(_inventory.InventoryFile, "_lock", refuse)


@pytest.mark.parametrize(("driver", "log"), [("nvidia", FALLEN), (None, FAILED_PROBE)], ids=["fallen", "probe"])
def test_logged_failure_is_acknowledged(server, monkeypatch, code, driver, log):
    server.boot((FIRST, 10), (SECOND, 11, GPU, driver), log=log)
    assert status() == CRITICAL
    refuse_writes(monkeypatch, code)
    assert (check("--acknowledge", "2a:00.0")[0], status()) == (0, OK)


def test_acknowledged_loss_reaches_the_list_once_that_can_be_written(server, monkeypatch, code):
    lose_second_gpu(server)
    with monkeypatch.context() as patch:
        refuse_writes(patch, code)
        exit_code, line = check("--acknowledge", SECOND)
        assert (exit_code, "not remembered" in line) == (0, True)
    assert status() == OK
    server.boot((FIRST, 10))
    assert status() == OK


@pytest.mark.parametrize("name", [SECOND, "cards"])
def test_card_that_only_the_list_reports_is_not_acknowledged(server, monkeypatch, code, name):
    lose_second_gpu(server)
    server.boot((FIRST, 10))
    refuse_writes(monkeypatch, code)
    assert refusal(name).startswith(f"not acknowledged: {server.list} cannot be written: {os.strerror(code)}")
    assert status() == CRITICAL

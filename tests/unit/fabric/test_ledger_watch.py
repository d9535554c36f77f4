"""A failed fabric leaves a hold to its successor only if the disk has been seen to work since the failure."""

import asyncio
import contextlib
import errno
from types import SimpleNamespace

import pytest
import structlog

from holdfast.services.fabric.ledger.ledger import Ledger
from holdfast.services.fabric.ledger.storage import LedgerError, LedgerFile
from holdfast.services.fabric.ledger_watch import watch_ledger
from holdfast.shared.health import Health
from holdfast.shared.runtime import cancel_and_wait


async def until(condition):
    async with asyncio.timeout(120):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_p2_a_probe_from_before_the_failure_does_not_count(tmp_path, monkeypatch):
    def fail():
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr("holdfast.services.fabric.ledger_watch._PROBE_INTERVAL_S", 0.01)
    file, context = LedgerFile(tmp_path / "ledger"), SimpleNamespace(log=structlog.get_logger(), ledger_health=None)
    with contextlib.closing(Ledger(file)) as ledger:
        watching = asyncio.create_task(watch_ledger(context, ledger, file))
        await until(lambda: context.ledger_health and context.ledger_health.health is not Health.UNKNOWN)
        monkeypatch.setattr(file, "sync", fail)
        with pytest.raises(LedgerError):
            ledger.sync()
        assert not ledger.is_disk_writable
        await until(lambda: ledger.is_disk_writable)
        await cancel_and_wait(watching)

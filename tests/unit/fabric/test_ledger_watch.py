"""An idle fabric rarely writes to its disk, and still reports a fault of it within a minute."""

import asyncio
import contextlib
import errno
import os
import subprocess
import threading
from types import SimpleNamespace

import pytest
import structlog

from holdfast.services.fabric import ledger_watch
from holdfast.services.fabric.ledger.ledger import Ledger
from holdfast.services.fabric.ledger.storage import LedgerError, LedgerFile
from holdfast.services.fabric.ledger_watch import watch_ledger
from holdfast.shared.health import Health
from holdfast.shared.runtime import cancel_and_wait

# The checks that fit into a minute, if the last one times out.
CHECKS_PER_MINUTE = int((60 - ledger_watch._PROBE_TIMEOUT_S) / ledger_watch._CHECK_INTERVAL_S)


async def until(condition):
    async with asyncio.timeout(120):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_p2_a_probe_from_before_the_failure_does_not_count(tmp_path, monkeypatch):
    """A failed fabric leaves a hold to its successor only if the disk has been seen to work since the failure."""

    def fail():
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr("holdfast.services.fabric.ledger_watch._CHECK_INTERVAL_S", 0.01)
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


class SteppedWatch:
    """The watch of a real ledger file, which makes one check for each step. `syncs` counts its calls of fsync."""

    def __init__(self, directory, monkeypatch):
        self.syncs, self.before_sync = 0, lambda: None
        self.file = LedgerFile(directory / "ledger")
        self.ledger = Ledger(self.file)
        self.context = SimpleNamespace(log=structlog.get_logger(), ledger_health=None)
        self._pauses, self._fsync = asyncio.Queue(), os.fsync
        monkeypatch.setattr(os, "fsync", self._sync)
        monkeypatch.setattr(ledger_watch, "sleep_until_tick", self._pause)
        monkeypatch.setattr(ledger_watch, "_PROBE_TIMEOUT_S", 120)

    async def __aenter__(self):
        self._task = asyncio.create_task(watch_ledger(self.context, self.ledger, self.file))
        self._resume = await self._pauses.get()
        return self

    async def __aexit__(self, *_):
        await cancel_and_wait(self._task)
        self.ledger.close()

    def _sync(self, descriptor):
        self.syncs += 1
        self.before_sync()
        self._fsync(descriptor)

    async def _pause(self, _seconds):
        self._pauses.put_nowait(resume := asyncio.Event())
        await resume.wait()

    async def check(self, times=1):
        """Return the health after each check."""
        results = []
        for _ in range(times):
            self._resume.set()
            self._resume = await self._pauses.get()
            results.append(self.context.ledger_health.health)
        return results


@pytest.fixture
def small_disk(tmp_path):
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "none", tmp_path], check=False).returncode:
        pytest.skip("needs the permission to mount")
    yield tmp_path
    subprocess.run(["umount", "--lazy", tmp_path], check=True)


async def test_an_idle_fabric_syncs_twice_a_minute(tmp_path, monkeypatch):
    async with SteppedWatch(tmp_path, monkeypatch) as watch:
        assert watch.syncs == 1
        assert await watch.check(30) == [Health.HEALTHY] * 30
        assert watch.syncs == 3


@pytest.mark.system
async def test_a_full_disk_is_reported_at_the_next_check_and_cleared(small_disk, monkeypatch):
    async with SteppedWatch(small_disk, monkeypatch) as watch:
        with pytest.raises(OSError, match="No space left"):
            (small_disk / "filler").write_bytes(bytes(4 << 20))
        assert await watch.check(30) == [Health.DEGRADED] * 30
        (small_disk / "filler").unlink()
        assert await watch.check() == [Health.HEALTHY]


@pytest.mark.system
async def test_a_read_only_disk_is_reported_at_the_next_check_and_cleared(small_disk, monkeypatch):
    async with SteppedWatch(small_disk, monkeypatch) as watch:
        watch.file.close()  # only the kernel can make a file system read-only while a file is open for writing
        await asyncio.to_thread(subprocess.run, ["mount", "-o", "remount,ro", small_disk], check=True)
        assert await watch.check(2) == [Health.FAILED] * 2
        assert "Read-only file system" in watch.context.ledger_health.reason
        await asyncio.to_thread(subprocess.run, ["mount", "-o", "remount,rw", small_disk], check=True)
        assert await watch.check() == [Health.HEALTHY]


async def test_a_failing_disk_is_reported_within_a_minute_and_until_a_write_succeeds(tmp_path, monkeypatch):
    def fail():
        raise OSError(errno.EIO, "Input/output error")

    async with SteppedWatch(tmp_path, monkeypatch) as watch:
        watch.before_sync = fail
        assert Health.FAILED in await watch.check(CHECKS_PER_MINUTE)
        assert await watch.check(3) == [Health.FAILED] * 3
        watch.before_sync = lambda: None
        assert await watch.check() == [Health.HEALTHY]


async def test_a_disk_that_hangs_is_reported_within_a_minute_and_cleared(tmp_path, monkeypatch):
    responds = threading.Event()
    async with SteppedWatch(tmp_path, monkeypatch) as watch:
        watch.before_sync = lambda: responds.wait(120)
        monkeypatch.setattr(ledger_watch, "_PROBE_TIMEOUT_S", 0.2)
        assert (await watch.check(CHECKS_PER_MINUTE))[-1] is Health.FAILED
        responds.set()
        monkeypatch.setattr(ledger_watch, "_PROBE_TIMEOUT_S", 120)
        while await watch.check() != [Health.HEALTHY]:  # noqa: ASYNC110 - a thread ends it
            await asyncio.sleep(0.01)
        assert watch.syncs >= 3, "the write that has timed out proves nothing"


async def test_p2_a_failed_ledger_needs_a_write_to_find_its_disk_writable(tmp_path, monkeypatch):
    async with SteppedWatch(tmp_path, monkeypatch) as watch:
        watch.ledger.failure = LedgerError("failed", 74)
        await watch.check()
        assert (watch.syncs, watch.ledger.is_disk_writable) == (2, True)

"""Linux's streams, here from pipes."""

import asyncio
import contextlib
import os
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from holdfast.services.kernel import sources
from holdfast.services.kernel.linux_host import LinuxHost
from holdfast.services.kernel.reader import KernelReader, StreamClock
from holdfast.services.kernel.sources import LineStream, TraceStream
from holdfast.shared.linux import PciSysfs
from holdfast.shared.runtime import Settings, cancel_and_wait, wall_clock

INSTANCE = "sys/kernel/tracing/instances/holdfast"
ENABLE = f"{INSTANCE}/events/ras/aer_event/enable"


@pytest.fixture
def make_fifo(tmp_path):
    with contextlib.ExitStack() as stack:

        def make(name):
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            os.mkfifo(tmp_path / name)
            return stack.enter_context((tmp_path / name).open("r+b", buffering=0))

        yield make


async def test_trace_is_enabled_while_it_is_read_and_yields_only_whole_lines(tmp_path, make_fifo):
    pipe = make_fifo(f"{INSTANCE}/trace_pipe")
    (tmp_path / ENABLE).parent.mkdir(parents=True)
    (tmp_path / ENABLE).write_text("0")
    with contextlib.closing(TraceStream(tmp_path)) as stream:
        assert ((tmp_path / ENABLE).read_text(), stream.read()) == ("1", [])
        pipe.write(b"one\ntw")
        await stream.wait()
        assert stream.read() == ["one"]
        pipe.write(b"o \xff\n")
        assert stream.read() == ["two \ufffd"]
    assert (tmp_path / ENABLE).read_text() == "0"


def test_log_is_read_on_after_the_kernel_has_overwritten_records(tmp_path, make_fifo, monkeypatch):
    make_fifo("dev/kmsg")
    with contextlib.closing(LineStream(tmp_path / "dev/kmsg")) as stream, monkeypatch.context() as patch:
        patch.setattr(os, "read", Mock(side_effect=[BrokenPipeError, b"6,900,1,-;text\n", BlockingIOError]))
        assert stream.read() == ["6,900,1,-;text"]


@pytest.mark.parametrize("target", ["missing", os.devnull])
async def test_p10_missing_source_is_logged_once_and_is_not_fatal(tmp_path, monkeypatch, target):
    """A container runtime hides /dev/kmsg behind /dev/null, which must not pass for an empty log."""
    monkeypatch.setattr(sources, "open_uevent_socket", Mock(side_effect=PermissionError))
    (tmp_path / "dev").mkdir()
    (tmp_path / "dev/kmsg").symlink_to(target)
    reader = KernelReader(LinuxHost(Settings(run_dir=tmp_path), PciSysfs(tmp_path)), Mock(), None)
    with capture_logs() as lines:
        task = asyncio.create_task(reader.run())
        await asyncio.wait({task}, timeout=0.2)
    assert sorted(line["source"] for line in lines) == ["AER tracepoint", "kernel log", "uevents"]
    assert "cannot read the kernel log" in reader.catch_up()
    assert not task.done()
    await cancel_and_wait(task)


@pytest.mark.parametrize("drift_s", [-300, 0, 300])
def test_timestamps_of_a_drifting_log_clock_lie_between_the_last_two_reads(drift_s):
    uptime = Mock(return_value=1000.0)
    clock = StreamClock(uptime)
    clock.on_empty()
    uptime.return_value = 1002.0
    before = wall_clock()
    at = clock.to_wall_clock(1001.0 + drift_s)
    assert (before - at).total_seconds() <= 2
    assert at <= wall_clock()

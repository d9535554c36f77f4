"""Polling in real threads: a blocked read delays no other, and an idle poll involves no other thread."""

import asyncio
import os
import threading
from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from holdfast.services.fabric.hardware.interface import ConfigSpan
from holdfast.services.fabric.linux import poll_threads
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware
from holdfast.services.fabric.linux.poll_threads import PolledRead, PollThreads
from holdfast.shared.config_space.sysfs import _OpenRange
from holdfast.shared.pcie.registers import DeviceType
from holdfast.shared.protocol.fabric import Mode

from .fake_hardware import DOWN, HOTPLUG, ROOT, SLOT_STATUS, UP, make_config_space
from .linux_tree import LinuxTree, populate_slot

INTERVAL_S, TIMEOUT_S = 0.002, 60


class Functions:
    """Reads that return how often their function has been read. Those of `blocked` wait for `reset_ends`."""

    def __init__(self) -> None:
        self.threads, self.reset_ends = PollThreads(), threading.Event()
        self.blocked: set[int] = set()
        self.counts = Counter[int]()
        self.reads = [PolledRead(number, partial(self._read, number), 0) for number in range(8)]

    def _read(self, number: int) -> int:
        self.counts[number] += 1
        if number in self.blocked:
            self.reset_ends.wait()
        return self.counts[number]

    def poll_until(self, is_done) -> tuple[int, ...]:
        result = self.threads.poll(self.reads, INTERVAL_S, is_done)
        try:
            return result.result(TIMEOUT_S)
        finally:
            result.cancel()


@pytest.fixture
def functions() -> Iterator[Functions]:
    functions = Functions()
    yield functions
    functions.reset_ends.set()
    functions.threads.executor.shutdown()


@pytest.mark.parametrize("blocked", [{0}, {7}, {1, 2, 3, 4, 6}])
def test_p5_a_blocked_function_ties_up_one_thread_and_the_others_are_polled(functions: Functions, blocked) -> None:
    functions.blocked = blocked
    for reads in (10, 20):  # a later poll skips them too
        values = functions.poll_until(lambda values, reads=reads: values[5] >= reads and len(functions.counts) == 8)
        assert {(values[number], functions.counts[number]) for number in blocked} == {(0, 1)}
    functions.reset_ends.set()
    functions.poll_until(lambda values: min(values) > 1)


def test_several_blocked_functions_do_not_cost_an_interval_each(functions: Functions, monkeypatch) -> None:
    def schedule(poll, interval_s: float) -> float:
        intervals.append(interval_s)
        return original(poll, INTERVAL_S)

    intervals, original = [], poll_threads._Poll._schedule_turn
    monkeypatch.setattr(poll_threads._Poll, "_schedule_turn", schedule)
    functions.blocked = {0, 1, 2, 3, 4}
    functions.threads.poll(functions.reads, 1000, lambda _: True).result(TIMEOUT_S)
    assert intervals[:7] == [1000, 1000] + [poll_threads._RELIEF_INTERVAL_S] * 5


def test_p8_a_read_that_outlasts_every_round_is_delivered(functions: Functions) -> None:
    def read_slowly() -> int:
        round_ended.clear()
        round_ended.wait()
        return -1

    round_ended = threading.Event()
    functions.reads.append(PolledRead("slow", read_slowly, 0))
    try:
        assert functions.poll_until(lambda values: round_ended.set() or values[-1])[-1] == -1
    finally:
        round_ended.clear = round_ended.set
        round_ended.set()


def test_slow_reads_lengthen_the_interval(functions: Functions, monkeypatch: pytest.MonkeyPatch) -> None:
    cpu_clock = count(step=0.01)
    monkeypatch.setattr(poll_threads.time, "thread_time", lambda: next(cpu_clock))
    functions.poll_until(lambda _: True)
    assert functions.threads.min_interval_s > 0.04


def test_the_caller_gets_the_exception_of_a_read(functions: Functions) -> None:
    functions.reads.append(PolledRead("gone", partial(os.close, -1), 0))
    with pytest.raises(OSError, match="Bad file descriptor"):
        functions.poll_until(lambda _: False)


def test_an_open_register_recovers_from_a_failure_and_leaks_no_descriptor(tmp_path: Path) -> None:
    config = tmp_path / "config"
    config.mkdir()  # it can be opened but not read, like that of a function that was removed
    register = _OpenRange(str(config), 1, 2)
    assert register.read() is None
    config.rmdir()
    config.write_bytes(b"abcd")
    assert register.read() == b"bc"
    descriptor = register._descriptor
    del register
    assert Path(f"/proc/self/fd/{descriptor}").resolve() != config


async def test_an_idle_poll_neither_wakes_the_loop_nor_opens_files(tree: LinuxTree, monkeypatch) -> None:
    def counted(name, call):
        return lambda *arguments, **options: (calls.update([name]), call(*arguments, **options))[1]

    populate_slot(tree)
    hardware, loop = LinuxHardware(Mode.PROTECT, lambda: False, tree.root), asyncio.get_running_loop()
    calls, rounds = Counter(), count(1)
    monkeypatch.setattr(os, "open", counted("open", os.open))
    monkeypatch.setattr(loop, "call_soon_threadsafe", counted("wake", loop.call_soon_threadsafe))

    def is_done(_data):
        if (number := next(rounds)) == 2:  # the first rounds map the ports, and open their files
            calls.clear()
        return number >= 20

    tree.add(DOWN, make_config_space(DeviceType.DOWNSTREAM_PORT, bus=(3, 3), slot=HOTPLUG).to_bytes(), above=ROOT)
    data = await hardware.poll([ConfigSpan(port, SLOT_STATUS, 2) for port in (ROOT, DOWN)], INTERVAL_S, is_done)
    assert (data, calls) == ((b"\x40\0",) * 2, {"wake": 1})


async def test_p5_a_config_file_that_blocks_delays_neither_the_loop_nor_other_ports(tree: LinuxTree) -> None:
    populate_slot(tree)
    hardware, rounds = LinuxHardware(Mode.PROTECT, lambda: False, tree.root), count(1)
    with tree.blocked_config(ROOT):
        spans = ConfigSpan(ROOT, 4, 2), ConfigSpan(UP, 0, 2)
        async with asyncio.timeout(TIMEOUT_S):
            data = await hardware.poll(spans, INTERVAL_S, lambda data: next(rounds) >= 10 and data[1] == b"\x86\x80")
    assert data[0] == b"\xff\xff"

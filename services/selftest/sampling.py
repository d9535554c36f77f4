"""Sample a port's registers while a step runs. This reads nothing but the port, and never writes.

A sampler records its failure in the trace instead of raising it, and delays a step by at most `_SAMPLE_WAIT_S` at each
end. A real port is read in a thread, because the event loop may run the services too, and because the kernel blocks
the read while it has locked the port for a reset.
"""

import asyncio
import contextlib
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from holdfast.shared.base.errors import Failure
from holdfast.shared.client import HostClient
from holdfast.shared.config_space.sysfs import PolledRegister
from holdfast.shared.pcie import NO_ANSWER, Function, PortView, RegisterValue, all_ones, port_view_registers
from holdfast.shared.pcie.registers import Register
from holdfast.shared.runtime import cancel_and_wait

from .port_trace import TraceRecorder, decode_bits

_SYSFS_INTERVAL_S: Final = 0.001
_FABRIC_INTERVAL_S: Final = 0.01  # each sample is a request to the fabric, which also runs the step
_SWITCH_INTERVAL_S: Final = 0.0005
_SAMPLE_WAIT_S: Final = 1.0  # for the sample before a step, and for the one after it
_WAIT_POLL_S: Final = 0.005


@contextlib.asynccontextmanager
async def sample_through_sysfs(config: Path, recorder: TraceRecorder) -> AsyncIterator[None]:
    """Sample the port whose config space is the file `config` for the duration of the block."""
    thread = _SamplingThread(config, recorder)
    with _switch_threads_quickly():
        try:
            thread.start()
        except RuntimeError as error:
            recorder.error = f"cannot sample the port: {error}"
        try:
            await _wait_briefly(lambda: recorder.samples > 0 or not thread.is_alive())
            yield
        finally:
            thread.is_stopping = True
            await _wait_briefly(lambda: not thread.is_alive())
            recorder.stop(thread.elapsed_s())


@contextlib.asynccontextmanager
async def sample_through_fabric(session: HostClient, recorder: TraceRecorder) -> AsyncIterator[None]:
    """Sample a port of the simulator for the duration of the block."""
    loop = asyncio.get_running_loop()
    origin = loop.time()
    stopping = asyncio.Event()

    async def sample() -> None:
        is_last = False
        while not is_last:
            is_last = stopping.is_set()
            start_s = loop.time() - origin
            try:
                views = await session.ports((recorder.port,))
            except Failure as failure:
                recorder.error = f"cannot read the port: {failure}"
                return
            recorder.add_sample(decode_bits(views[recorder.port.address]), start_s, loop.time() - origin)
            await asyncio.sleep(_FABRIC_INTERVAL_S)

    task = asyncio.create_task(sample(), name="port sampler")
    try:
        await _wait_briefly(lambda: recorder.samples > 0 or task.done())
        yield
        stopping.set()
        await _wait_briefly(task.done)
    finally:
        await cancel_and_wait(task, timeout_s=_SAMPLE_WAIT_S)
        recorder.stop(loop.time() - origin)


class _SamplingThread(threading.Thread):
    """Reads the port until `is_stopping` is set, and then once more. It is abandoned if a read stays blocked."""

    def __init__(self, config: Path, recorder: TraceRecorder) -> None:
        super().__init__(name="port sampler", daemon=True)
        self._config = config
        self._recorder = recorder
        self._origin = time.monotonic()
        self.is_stopping = False

    def elapsed_s(self) -> float:
        return time.monotonic() - self._origin

    def run(self) -> None:
        try:
            self._config.stat()  # a port that is gone would read as all ones
            self._sample()
        except OSError as error:
            self._recorder.error = f"cannot read the port: {error.strerror}"

    def _sample(self) -> None:
        port = self._recorder.port
        spans = _list_spans(port)
        registers = [PolledRegister(self._config.parent, span.start, len(span)) for span in spans]
        previous: list[bytes] = []
        bits: dict[str, bool] = {}
        is_last = False
        while not is_last:
            is_last = self.is_stopping
            start_s = self.elapsed_s()
            contents = [register.read() for register in registers]
            end_s = self.elapsed_s()
            if contents != previous:  # decoding costs more than reading, and takes the GIL from the services
                bits = decode_bits(_parse_view(port, spans, contents))
                previous = contents
            self._recorder.add_sample(bits, start_s, end_s)
            time.sleep(_SYSFS_INTERVAL_S)


def _list_spans(port: Function) -> list[range]:
    """Return one range of config space for each capability, so that one system call reads both link and presence."""
    offsets: dict[int | None, list[int]] = {}
    for register in port_view_registers(port):
        start = port.register_offset(register)
        offsets.setdefault(port.capabilities.base_offset(register), []).extend((start, start + register.width))
    return [range(min(bounds), max(bounds)) for bounds in offsets.values()]


def _parse_view(port: Function, spans: Sequence[range], contents: Sequence[bytes]) -> PortView | None:
    """Return the port's state; None if a register has read as all ones, or was not read completely."""
    byte_at: dict[int, int] = {}
    for span, content in zip(spans, contents, strict=True):
        byte_at.update(enumerate(content, span.start))

    def parse_value(register: Register) -> RegisterValue:
        start = port.register_offset(register)
        offsets = range(start, start + register.width)
        if any(offset not in byte_at for offset in offsets):
            return NO_ANSWER
        value = int.from_bytes((byte_at[offset] for offset in offsets), "little")
        return NO_ANSWER if value == all_ones(register.width) else value

    registers = port_view_registers(port)
    return PortView.from_reads(port, registers, map(parse_value, registers))


@contextlib.contextmanager
def _switch_threads_quickly() -> Iterator[None]:
    """Shorten the wait for the GIL. While the services compute, it is otherwise 5 ms after each system call."""
    original_s = sys.getswitchinterval()
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    try:
        yield
    finally:
        sys.setswitchinterval(original_s)


async def _wait_briefly(condition: Callable[[], bool]) -> None:
    """Wait until `condition` is true, but at most `_SAMPLE_WAIT_S`."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _SAMPLE_WAIT_S
    while not condition() and loop.time() < deadline:  # noqa: ASYNC110 - a thread changes the condition
        await asyncio.sleep(_WAIT_POLL_S)

"""The kernel service restarts within its process, after an error or a loss of ownership. Its streams are not shared."""

import asyncio
import signal

import pytest

from holdfast.services.kernel.endpoints import KernelEndpoints
from holdfast.services.kernel.link_monitor import LinkMonitor
from holdfast.services.laboratory.simulation.kernel.messages import BufferReader
from holdfast.shared.protocol.events import EventType
from holdfast.shared.runtime import BusError
from tests.simulated import simulated

from .rig import CARD

pytestmark = simulated()


async def count_readers_and_traced_errors(rig):
    await asyncio.sleep(30)
    rig.messages.trace_error(CARD, "Corrected", "Bad TLP")
    await asyncio.sleep(5)
    return len(rig.messages.kmsg.arrivals), len(rig.events_of(EventType.ERROR_CORRECTABLE))


@pytest.mark.parametrize(("part", "method"), [(KernelEndpoints, "serve"), (LinkMonitor, "run")])
async def test_failure_of_one_part_stops_the_others(stopped_rig, monkeypatch, part, method):
    async def fail_once(_self):
        monkeypatch.setattr(part, method, original)
        await asyncio.sleep(1)
        raise BusError("no reply")

    original = getattr(part, method)
    monkeypatch.setattr(part, method, fail_once)
    stopped_rig.is_trace_exclusive = True
    await stopped_rig.start()
    assert await count_readers_and_traced_errors(stopped_rig) == (1, 1)


async def test_ownership_is_lost_before_the_endpoints_are_served(stopped_rig, monkeypatch):
    async def hang_once(_self):
        monkeypatch.setattr(KernelEndpoints, "serve", original)
        await asyncio.Event().wait()

    original = KernelEndpoints.serve
    monkeypatch.setattr(KernelEndpoints, "serve", hang_once)
    stopped_rig.is_trace_exclusive = True
    await stopped_rig.start()
    stopped_rig.process.send_signal(signal.SIGSTOP)
    await asyncio.sleep(120)
    stopped_rig.process.send_signal(signal.SIGCONT)
    assert await count_readers_and_traced_errors(stopped_rig) == (1, 1)


async def test_trace_is_opened_once_another_process_has_closed_it(stopped_rig):
    stopped_rig.is_trace_exclusive = True
    other = BufferReader(stopped_rig.messages.trace)
    await stopped_rig.start()
    other.close()
    assert await count_readers_and_traced_errors(stopped_rig) == (1, 1)

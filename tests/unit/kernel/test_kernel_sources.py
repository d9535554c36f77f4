"""Reading the kernel log and trace, here from pipes. A missing source is logged once."""

import asyncio
import fcntl
import os
import socket
import time
from pathlib import Path
from typing import NoReturn

import pytest
from structlog.testing import capture_logs

from holdfast.services.kernel import sources
from holdfast.services.kernel.events import KernelEvent, KernelEventType
from holdfast.services.kernel.sources import listen_to_kernel
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.runtime import cancel_and_wait

PORT, CARD = Address.parse("00:08.0"), Address.parse("01:00.0")
ENABLE = "sys/kernel/tracing/instances/holdfast/events/ras/aer_event/enable"


@pytest.fixture(autouse=True)
def _no_uevents(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the uevents of the machine that runs the test out of it."""

    def refuse() -> NoReturn:
        raise PermissionError("no uevents here")

    monkeypatch.setattr(sources, "open_uevent_socket", refuse)


def make_fifo(path: Path) -> int:
    path.parent.mkdir(parents=True, exist_ok=True)
    os.mkfifo(path)
    return os.open(path, os.O_RDWR)


async def test_the_log_and_the_trace_are_read_as_they_are_written(tmp_path: Path) -> None:
    log, trace = (
        make_fifo(tmp_path / name) for name in ("dev/kmsg", "sys/kernel/tracing/instances/holdfast/trace_pipe")
    )
    (tmp_path / ENABLE).parent.mkdir(parents=True)
    (tmp_path / ENABLE).write_text("0")
    events: asyncio.Queue[KernelEvent] = asyncio.Queue()
    log_lines: list[str] = []
    listener = asyncio.create_task(listen_to_kernel(events.put_nowait, log_lines.append, tmp_path))
    os.write(log, f"6,1,2,-;pcieport {PORT}: pciehp: Slot(1): Link Up\n".encode())
    assert await events.get() == KernelEvent(
        kind=KernelEventType.SLOT_CHANGED, address=PORT, text="pciehp: Slot(1): Link Up"
    )
    assert log_lines == [f"pcieport {PORT}: pciehp: Slot(1): Link Up"]
    assert (tmp_path / ENABLE).read_text() == "1"
    os.write(
        log,
        f"3,2,3,-;nvme {CARD}: PCIe Bus Error: severity=Uncorrectable (Fatal), type=Inaccessible, (Unregistered "
        "Agent ID)\n".encode(),
    )
    assert [(await events.get()).kind for _ in range(2)] == [
        KernelEventType.UNCORRECTABLE_LOGGED,
        KernelEventType.RECOVERY_TIMER_EXPIRED,
    ]
    text = "PCIe Bus Error: severity=Corrected, Bad TLP, TLP Header=Not available"
    line = f"irq/24-aerdrv-52 [000] ..... 24.7: aer_event: {CARD} {text}\n".encode()
    os.write(trace, line[:40])
    await asyncio.sleep(0.01)
    os.write(trace, line[40:])
    event = KernelEvent(
        kind=KernelEventType.ERROR_TRACED, address=CARD, text=text, status_register=0x40, severity=Severity.CORRECTABLE
    )
    assert await events.get() == event
    os.write(
        trace,
        f"irq/51-pciehp-88 [001] ..... 381.5: pcie_link_event: {PORT} type:4, reason:4, cur_bus_speed:20\n".encode(),
    )
    assert await events.get() == KernelEvent(kind=KernelEventType.LINK_CHANGED, address=PORT)
    await cancel_and_wait(listener)
    assert (tmp_path / ENABLE).read_text() == "0", "the kernel traces no more than somebody reads"
    os.close(log)
    os.close(trace)


async def test_p10_missing_source_is_logged_once_and_is_not_fatal(tmp_path: Path) -> None:
    with capture_logs() as lines:
        listener = asyncio.create_task(listen_to_kernel(print, print, tmp_path))
        await asyncio.wait({listener}, timeout=0.2)
    assert sorted(line["source"] for line in lines) == ["AER tracepoint", "kernel log", "uevents"]
    assert listener.exception() is None


def contained(port):
    return f"pcieport {port}: DPC: containment event, status:0x0005 source:0x0100"


def ended(port, result="successful"):
    return f"pcieport {port}: AER: device recovery {result}"


def uevent(function, name):
    path = f"/devices/pci0000:00/{function}"
    fields = ("ACTION=change", f"DEVPATH={path}", "SUBSYSTEM=pci", f"ERROR_EVENT={name}", f"PCI_SLOT_NAME={function}")
    return "\0".join((f"change@{path}", *fields, "")).encode()


@pytest.fixture
async def read_backlog(tmp_path, monkeypatch):
    """A function that lets log lines (str) and uevents (bytes) pile up, and returns the events of a slow reader."""
    log = make_fifo(tmp_path / "dev/kmsg")
    fcntl.fcntl(log, fcntl.F_SETFL, os.O_DIRECT)  # one record per read, as from /dev/kmsg
    kernel, service = socket.socketpair(type=socket.SOCK_DGRAM)
    monkeypatch.setattr(sources, "open_uevent_socket", lambda: service)
    events = asyncio.Queue()
    listener = asyncio.create_task(listen_to_kernel(events.put_nowait, lambda _: time.sleep(0.03), tmp_path))

    def write(messages):
        for message in messages:
            if isinstance(message, str):
                os.write(log, f"6,1,2,-;{message}\n".encode())
            else:
                kernel.send(message)

    async def read(*messages, unnoticed=()):
        """`unnoticed`: further messages, which arrive after the event loop has polled for the first."""
        await asyncio.sleep(0.01)
        write(messages)
        asyncio.get_running_loop().call_later(0, write, unnoticed)
        received = [await events.get() for _ in (*messages, *unnoticed)]
        return [(event.kind.value, event.address) for event in received]

    yield read
    await cancel_and_wait(listener)
    os.close(log)
    kernel.close()


async def test_a_containment_precedes_its_uevents_also_behind_other_log_lines(read_backlog):
    others = [contained(f"0000:00:1{n}.0") for n in range(5)]
    events = await read_backlog(*others, contained(PORT), uevent(CARD, "BEGIN_RECOVERY"))
    assert events[-2:] == [("contained", PORT), ("begun", CARD)]


@pytest.mark.parametrize("noticed", [1, 2, 3, 4])
async def test_the_end_of_a_recovery_follows_its_uevents(read_backlog, noticed):
    messages = [contained(PORT), uevent(CARD, "BEGIN_RECOVERY"), uevent(CARD, "SUCCESSFUL_RECOVERY"), ended(PORT)]
    events = await read_backlog(*messages[:noticed], unnoticed=messages[noticed:])
    assert events == [("contained", PORT), ("begun", CARD), ("recovered", CARD), ("recovered", PORT)]


async def test_a_success_precedes_the_start_of_the_next_recovery(read_backlog):
    """AER logs all errors first, and then runs their recoveries without a pause."""
    events = await read_backlog(uevent(CARD, "SUCCESSFUL_RECOVERY"), ended(PORT), uevent(CARD, "BEGIN_RECOVERY"))
    assert events.index(("recovered", PORT)) < events.index(("begun", CARD))


@pytest.mark.parametrize("functions", [[CARD], [CARD, Address.parse("01:00.1")]], ids=["one function", "two"])
async def test_a_backlog_of_two_recoveries_keeps_its_order(read_backlog, functions):
    uevents = [uevent(function, name) for name in ("BEGIN_RECOVERY", "SUCCESSFUL_RECOVERY") for function in functions]
    events = await read_backlog(*[contained(PORT), *uevents, ended(PORT)] * 2)
    of_drivers = [(kind, function) for kind in ("begun", "recovered") for function in functions]
    assert events == [("contained", PORT), *of_drivers, ("recovered", PORT)] * 2

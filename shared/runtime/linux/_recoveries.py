"""Detect error recoveries in the running kernel from the state of its threads (proc(5)).

No register shows a recovery from start to end, and log lines and uevents arrive late. The thread that runs
pcie_do_recovery() (drivers/pci/pcie/err.c) is reliable, because it is busy before it touches the port and until the last
driver has resumed:

- Native AER and DPC recover in the interrupt thread of the port. It is idle only while it waits for its interrupt.
- On firmware-first platforms GHES and EDR recover in a kworker. Its stack does not name the port.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from shared.pcie import Address

from ._sysfs import PciFiles, UnseenError, link_name, names_in, read_text

# With forced threading a second thread is named irq/N-s-NAME. Before Linux 5.17 names are cut to 15 characters.
_IRQ_THREAD: Final = re.compile(r"irq/(?P<irq>\d+)-(s-)?(?P<handler>.*)")
_HANDLERS: Final = {"aer": "aerdrv", "dpc": "pcie-dpc"}  # port service driver -> name of its interrupt handler
_IDLE: Final = frozenset({"irq_thread", "irq_wait_for_interrupt"})  # wchan; a running thread has "0"
_RECOVERY: Final = re.compile(r"\b(pcie_do_recovery|aer_recover_work_func|edr_handle_event)\b")
_RECOVERY_QUEUES: Final = frozenset({"events", "kacpi_notify"})  # the workqueues of GHES and of EDR
_KTHREADD: Final = "2"


class RecoveryThreads:
    """Inspects the recovery threads of one host. Methods raise UnseenError where the threads cannot be inspected."""

    def __init__(self, files: PciFiles) -> None:
        self._files = files
        self._proc = files.root / "proc"
        self._irq_threads: dict[str, dict[Path, str]] = {}  # interrupt number -> thread directory -> its name

    def check_visible(self) -> None:
        """Raise UnseenError unless this process can read the stacks of kernel threads."""
        kthreadd = self._proc / _KTHREADD
        if read_text(kthreadd / "comm") != "kthreadd":
            raise UnseenError("kernel threads are not visible in /proc (a container needs `pid: host`)")
        if not read_text(kthreadd / "stack"):
            raise UnseenError(f"{kthreadd / 'stack'} is missing or empty (CONFIG_STACKTRACE)")

    def check_port(self, port: Address) -> None:
        """Raise UnseenError unless the state of the port's AER and DPC threads can be read."""
        if self._threads_of(port) and read_text(self._proc / _KTHREADD / "wchan") in {None, "", "0"}:
            raise UnseenError(f"{self._proc / _KTHREADD / 'wchan'} names no function (CONFIG_KALLSYMS, CAP_SYS_PTRACE)")

    def port_is_busy(self, port: Address) -> bool:
        """Return whether an AER or DPC thread of the port is running. On a shared INTx line, that of any port counts."""
        return any(read_text(thread / "wchan") not in _IDLE for thread in self._threads_of(port))

    def worker_is_busy(self) -> bool:
        """Return whether a kworker is, or may be, running a recovery."""
        self.check_visible()
        for thread, name in self._kernel_threads():
            # kworker/3:1+events is executing a work item; kworker/3:1-events is idle.
            worker, executing, queue = name.partition("+")
            if not (executing and worker.startswith("kworker/")):
                continue
            stack = read_text(thread / "stack")
            on_cpu = stack == ""  # the kernel cannot unwind a thread that is running
            if _RECOVERY.search(stack or "") or (on_cpu and queue in _RECOVERY_QUEUES):
                return True
        return False

    def _threads_of(self, port: Address) -> tuple[Path, ...]:
        home = self._files.directory(port)
        drivers = (link_name(home / name / "driver") for name in names_in(home) if ":pcie" in name)
        handlers = {_HANDLERS[driver] for driver in drivers if driver in _HANDLERS}
        if not handlers:
            return ()
        irqs = names_in(home / "msi_irqs") or (read_text(home / "irq") or "",)
        threads = self._cached(irqs)
        # A rebound service has new threads. With INTx, other ports add threads to the same interrupt.
        if not (names_in(home / "msi_irqs") and _covers(threads, handlers) and _still_exist(threads)):
            self._scan()
            threads = self._cached(irqs)
        if not _covers(threads, handlers):
            raise UnseenError(f"the AER or DPC interrupt thread of {port} is not visible in /proc")
        return tuple(threads)

    def _cached(self, irqs: tuple[str, ...]) -> dict[Path, str]:
        return {thread: name for irq in irqs for thread, name in self._irq_threads.get(irq, {}).items()}

    def _scan(self) -> None:
        found: dict[str, dict[Path, str]] = {}
        for thread, name in self._kernel_threads():
            if any(_runs(name, handler) for handler in _HANDLERS.values()):
                found.setdefault(name.removeprefix("irq/").partition("-")[0], {})[thread] = name
        self._irq_threads = found

    def _kernel_threads(self) -> Iterator[tuple[Path, str]]:
        """Yield the directory and name of each kernel thread; of each process, without CONFIG_PROC_CHILDREN."""
        children = read_text(self._proc / _KTHREADD / "task" / _KTHREADD / "children")
        for pid in children.split() if children else filter(str.isdecimal, names_in(self._proc)):
            if name := read_text(self._proc / pid / "comm"):
                yield self._proc / pid, name


def _runs(thread_name: str, handler: str) -> bool:
    """Return whether a thread name, which may be truncated, can be that of the handler's interrupt thread."""
    match = _IRQ_THREAD.fullmatch(thread_name)
    return match is not None and handler.startswith(match["handler"])


def _covers(threads: dict[Path, str], handlers: set[str]) -> bool:
    return all(any(_runs(name, handler) for name in threads.values()) for handler in handlers)


def _still_exist(threads: dict[Path, str]) -> bool:
    return all(read_text(thread / "comm") == name for thread, name in threads.items())

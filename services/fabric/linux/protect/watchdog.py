"""Hand protected slots to pciehp when the services fail to: because they are dead, frozen, or waiting for a disk.

Theory of operation
-------------------
The fabric keeps a deadline and the list of slots in a file under /run, and renews it every second. This process reads
that file, and hands a slot over in three cases:

- Its card has been pulled.
- Its card may carry a disk, and has failed in any other way. The services may be waiting for that very disk, and only
  its removal lets a mirror continue without it. The fabric leaves such a card to this process.
- The deadline has passed. While the fabric only waits for a disk, the cards that work stay protected.

Once it has reported its status, the process needs no disk (P11). Its memory is locked, and it starts no program, imports
nothing and opens only files in /sys, /proc and /run. It imports only the standard library and modules that do the same,
so that it stays small.
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from syslog import LOG_ERR, LOG_WARNING
from typing import Final, TypeAlias

from holdfast.services.fabric.linux.poll_threads import PolledRead, PollThreads
from holdfast.shared.atomic_file import replace_file
from holdfast.shared.handover import execute
from holdfast.shared.handover.disks import is_drive, may_carry_disk, remove_failed_disk
from holdfast.shared.handover.failure import MAX_UNATTRIBUTED_WAIT_S, CardFailure, FailureSample, FailureTimer
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.handover.slot import SysfsSlot, read_attribute
from holdfast.shared.kernel_threads import KernelThreads, Root
from holdfast.shared.proc_stat import parse_proc_stat

from .diskless import PinnedRoot, SystemLog, lock_memory, pin_directory
from .orders import PROCESS_NAME, STATUS_FILE_NAME, Orders, OrdersFile

POLL_INTERVAL_S: Final = 0.2
OVERDUE_IDLE_S: Final = 0.6  # how long the kernel must be idle: a containment precedes its recovery
LATE_RENEWAL_S: Final = 1.5
_MAX_ORDERED_RETURN_S: Final = 5.0
_RETRY_DELAY_S: Final = 5.0
_REASON_OVERDUE: Final = "the services have stopped making progress"

# For each slot, whether it lacks pciehp and shows a change; None while the kernel blocks its config space.
_Changes: TypeAlias = tuple[bool | None, ...]


class Watchdog:
    """The watchdog process. Each slot is examined in its own thread, which may wait for a reset or a driver."""

    def __init__(self, orders: Path, root: Root, log: Callable[[int, str], None]) -> None:
        self._file, self._run_dir = OrdersFile(orders), orders.parent
        self._root, self._log = root, log
        self._kernel_threads = KernelThreads(root)
        self._poll_threads = PollThreads()
        self._slots: dict[str, SysfsSlot] = {}
        self._watched_since: dict[str, float] = {}
        self._timers: dict[str, FailureTimer] = {}
        self._idle_since: float | None = None  # while the deadline has passed
        self._stalled_orders: Orders | None = None  # the last ones after which the fabric was seen to wait for a disk
        self._retry_at: dict[str, float] = {}
        self._threads: dict[str, threading.Thread] = {}
        self._running_hand_overs: set[Path] = set()  # the device paths of their ports
        self._lock = threading.Lock()  # for that set

    def run(self) -> None:
        """Run until the watchdog is disarmed, or pciehp has every slot after the deadline."""
        self._file.refresh()
        while True:
            try:
                is_needed = self._poll(POLL_INTERVAL_S, self._needs_attention)
            except (OSError, MemoryError, RuntimeError) as error:  # the last: a thread cannot be started
                self._log(LOG_ERR, f"cannot read the slots: {error}")
                time.sleep(_RETRY_DELAY_S)
            else:
                if not is_needed and not self._threads:
                    return

    def _read_changes(self, interval_s: float, is_done: Callable[[_Changes], bool]) -> dict[str, bool | None]:
        """Poll the orders and the slots. Any of these reads may block."""
        reads = [PolledRead[bool | None](self._file, self._file.refresh, None)]
        reads += (PolledRead(port, partial(_shows_change, slot), None) for port, slot in self._slots.items())
        return dict(zip(self._slots, self._poll_threads.poll(reads, interval_s, is_done).result()[1:], strict=True))

    def _needs_attention(self, changes: _Changes) -> bool:
        """Return whether `_poll` may have anything to do. This runs in a thread, while `_poll` waits."""
        if any(changes) or self._timers or self._idle_since is not None or not self._slots:
            return True
        orders = self._file.orders
        return orders.slots != tuple(self._slots) or _is_late(orders) or time.monotonic() >= orders.deadline

    def _poll(self, interval_s: float, is_done: Callable[[_Changes], bool]) -> bool:
        """Poll until `is_done`, and examine the slots that need it. Return whether any slot needs the watchdog."""
        changes = self._read_changes(interval_s, is_done)
        orders = self._file.orders
        is_stalled = _is_late(orders) and self._is_waiting_for_disk(orders.fabric_pid)
        if is_stalled:
            self._stalled_orders = orders
        if (ports := self._list_watched_ports(orders)) != tuple(self._slots):
            self._slots = {port: self._slots.get(port) or SysfsSlot(self._root, port) for port in ports}
            self._watched_since = {port: self._watched_since.get(port, time.monotonic()) for port in ports}
            changes = self._read_changes(0.0, lambda _: True)
        self._threads = {port: thread for port, thread in self._threads.items() if thread.is_alive()}
        now = time.monotonic()
        is_overdue = now >= orders.deadline
        if is_overdue and not (is_stalled and now - orders.deadline < MAX_UNATTRIBUTED_WAIT_S):
            self._return_overdue_slots(orders, changes, now)
        else:
            self._idle_since = None
        self._examine_suspects(changes, is_overdue=is_overdue)
        return any(map(_lacks_pciehp, self._slots.values())) if is_overdue else bool(orders.slots or orders.leased)

    def _examine_suspects(self, changes: Mapping[str, bool | None], *, is_overdue: bool) -> None:
        """After the deadline that is every slot: a card that is silent while its link stays up shows no change."""
        for port in {*self._timers, *changes}:
            if changes.get(port) or (is_overdue and changes.get(port) is False and _lacks_pciehp(self._slots[port])):
                self._start_thread(port, self._examine)
            elif changes.get(port, False) is not None:
                self._timers.pop(port, None)

    def _list_watched_ports(self, orders: Orders) -> tuple[str, ...]:
        """Include the leased slots after a stall: a fabric that waits for such a card cannot end its lease."""
        return (*orders.slots, *(orders.leased if orders is self._stalled_orders else ()))

    def _is_waiting_for_disk(self, pid: int) -> bool:
        """Return whether a process has a thread in uninterruptible sleep, and is not stopped."""
        try:
            tasks = tuple((self._root / f"proc/{pid}/task").iterdir())
        except OSError:
            return False
        states = {stat.state for task in tasks if (stat := parse_proc_stat(read_attribute(task / "stat")))}
        return "D" in states and "T" not in states

    def _start_thread(self, port: str, work: Callable[[str, SysfsSlot], None]) -> None:
        def run(slot: SysfsSlot) -> None:
            try:
                work(port, slot)
            except Exception as error:  # noqa: BLE001 - a traceback would read the source files
                self._retry_at[port] = time.monotonic() + _RETRY_DELAY_S
                self._log(LOG_ERR, f"{port}: cannot return the slot to pciehp: {error}")

        if port not in self._threads and time.monotonic() >= self._retry_at.get(port, 0.0):
            self._threads[port] = threading.Thread(target=run, args=(self._slots[port],))
            self._threads[port].start()

    # --- Failed cards ---

    def _take_sample(self, port: str, slot: SysfsSlot) -> FailureSample | None:
        """Return None unless the slot's card may have a failure that this process acts on."""
        orders, timer = self._file.orders, self._timers.get(port)
        age_s = 0.0 if timer is None else time.monotonic() - timer.failed_at
        if port in orders.slots and slot.is_empty():
            # At first the fabric is about to hand the slot over, and a scan of the threads would compete with that.
            is_recovering = age_s > 1.5 * POLL_INTERVAL_S and self._is_recovering(slot)
            return FailureSample(CardFailure.PULLED, is_recovering, slot.has_presence_pins())
        if (slot.is_undisturbed() and slot.read_failure(orders.identities) is None) or not may_carry_disk(slot):
            return None
        is_recovering = self._is_recovering(slot)
        # A card must get no request right after a reset (PCIe r6.2 §6.6.1).
        may_read_card = not is_recovering or age_s >= MAX_UNATTRIBUTED_WAIT_S
        failure = slot.read_failure(orders.identities if may_read_card else None)
        return (
            None if failure is None else FailureSample(failure, is_recovering, False, is_drive(slot), _is_late(orders))
        )

    def _is_recovering(self, slot: SysfsSlot) -> bool:
        return self._kernel_threads.is_any_recovering(slot.list_interrupts())

    def _examine(self, port: str, slot: SysfsSlot) -> None:
        if (sample := self._take_sample(port, slot)) is None:
            self._timers.pop(port, None)
            return
        orders, now = self._file.orders, time.monotonic()
        timer = self._timers.setdefault(port, FailureTimer(now, self._watched_since.get(port, now)))
        if timer.is_due(sample, now, orders.grace_s) and now - timer.failed_at >= orders.leased.get(port, 0.0):
            self._hand_over(port, slot, sample.failure)

    # --- After the deadline ---

    def _return_overdue_slots(self, orders: Orders, changes: Mapping[str, bool | None], now: float) -> None:
        """Start the hand-overs once the kernel is idle."""
        is_busy = now - orders.deadline < MAX_UNATTRIBUTED_WAIT_S and self._kernel_threads.is_any_recovering()
        self._idle_since = None if is_busy else self._idle_since or now
        if self._idle_since is None or now - self._idle_since < OVERDUE_IDLE_S:
            return
        # Bus numbers grow downwards. The deepest go first, because pciehp above them may remove them.
        remaining = [port for port in reversed(orders.slots) if _lacks_pciehp(self._slots[port])]
        # A slot that cannot be returned now must not hold the others up, even if that costs them their names.
        first_rank = min((orders.ranks[port] for port in remaining if port in orders.ranks), default=0)
        is_late = now - self._idle_since > _MAX_ORDERED_RETURN_S
        above: set[str] = set()
        for port in remaining:
            is_next = is_late or (orders.ranks.get(port, 0) <= first_rank and port not in above)
            if is_next and changes[port] is not None and port not in self._timers:
                self._start_thread(port, self._hand_over)
            above.update(self._slots[port].device_path.parts)

    def _hand_over(self, port: str, slot: SysfsSlot, failure: CardFailure | None = None) -> None:
        """Hand a slot over, unless that is running above or below: Linux hangs if it removes a port during a bind."""
        path = slot.device_path
        with self._lock:
            if any(other.is_relative_to(path) or path.is_relative_to(other) for other in self._running_hand_overs):
                return
            self._running_hand_overs.add(path)
        try:
            if slot.config.responds and self._is_still_due(port, slot, failure):
                self._timers.pop(port, None)
                identities = self._file.orders.identities
                if failure is None or failure is CardFailure.PULLED:
                    steps = execute.hand_over(slot, HandOverAction.KEEP, identities, write=execute.write_in_this_thread)
                else:
                    steps = remove_failed_disk(slot, failure, identities, self._run_dir)
                if steps:
                    self._log(LOG_WARNING, f"{port}: returned the slot to pciehp: {failure or _REASON_OVERDUE}")
        finally:
            with self._lock:
                self._running_hand_overs.remove(path)

    def _is_still_due(self, port: str, slot: SysfsSlot, failure: CardFailure | None) -> bool:
        """Wait for any reset. Meanwhile the card may come back, or the fabric may, or a lease may take the slot."""
        slot.wait_for_resets()
        self._file.refresh()
        orders = self._file.orders
        if failure is None:
            is_due = time.monotonic() >= orders.deadline
        else:
            is_due = (
                slot.is_empty() if failure is CardFailure.PULLED else slot.read_failure(orders.identities) is failure
            )
        return is_due and port in self._list_watched_ports(orders) and _lacks_pciehp(slot)


def _is_late(orders: Orders) -> bool:
    return time.monotonic() - orders.renewed_at > LATE_RENEWAL_S


def _shows_change(slot: SysfsSlot) -> bool:
    return not slot.is_undisturbed() and _lacks_pciehp(slot)


def _lacks_pciehp(slot: SysfsSlot) -> bool:
    service = slot.service
    return service is not None and not (service / "driver").is_symlink()


def main() -> None:
    """Run the process that `WatchdogController` starts. A fabric of an earlier release passes the same arguments."""
    orders, root = Path(sys.argv[2]).absolute(), Path(sys.argv[3]).absolute()
    Path("/proc/self/comm").write_text(PROCESS_NAME)
    run_dir = pin_directory(orders.parent)
    watchdog = Watchdog(run_dir / orders.name, PinnedRoot(root), SystemLog(root).write)
    status = f"{os.getpid()} {lock_memory()}"
    replace_file(run_dir / STATUS_FILE_NAME, status.encode(), draft=run_dir / f"{STATUS_FILE_NAME}.new")
    watchdog.run()

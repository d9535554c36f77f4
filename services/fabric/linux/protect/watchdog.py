"""Hand protected slots to pciehp when the services fail to: because they are dead, frozen, or waiting for a disk.

The fabric keeps a deadline and the list of slots in a file under /run, and renews it every second. A separate process
reads that file, and hands a slot over in two cases:

- The deadline has passed, and the kernel runs no recovery or has been waited for long enough.
- The slot's card has been pulled, and the hotplug service has not acted on that in time. The card may be the very disk
  for which the fabric or NATS is waiting, and only its removal lets a mirror continue without it.

The process needs no NATS, no service and no disk. It imports only the standard library and modules that do the same, so
that it starts fast and stays small.
"""

import fcntl
import json
import subprocess
import sys
import syslog
import threading
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from holdfast.shared.handover.execute import hand_over
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.handover.slot import Identities, SysfsSlot
from holdfast.shared.kernel_threads import KernelThreads

POLL_INTERVAL_S: Final = 0.2
# How long a slot must be empty. The first gives the hotplug service its turn. The second applies if presence may follow
# the link and a recovery may be running, and is the time that the kernel gives a link after a reset.
PULLED_AFTER_S: Final = 0.4
PULLED_DURING_RECOVERY_AFTER_S: Final = 1.0
OVERDUE_IDLE_S: Final = 0.6  # how long the kernel must be idle: a containment precedes its recovery
# A recovery that may be at another port, or threads that cannot be inspected, delay a return only this long.
MAX_UNATTRIBUTED_WAIT_S: Final = 120.0
_RETRY_DELAY_S: Final = 5.0
_STATE_FILE_NAME: Final = "watchdog.json"
_LOCK_FILE_NAME: Final = "watchdog.lock"


class WatchdogController:
    """The fabric's side of the watchdog."""

    def __init__(self, run_dir: Path, root: Path) -> None:
        self._run_dir = run_dir
        self._root = root
        self._process: subprocess.Popen[bytes] | None = None

    def arm(self, slots: Collection[object], timeout_s: float, identities: Mapping[Any, Mapping[int, int]]) -> None:
        """Set the slots and the deadline, and start the process if none is running. Raises OSError.

        `identities`: for each function in these slots, the expected config space dwords by offset.
        """
        state = self._run_dir / _STATE_FILE_NAME
        draft = state.with_suffix(".new")
        content = {
            "deadline": time.monotonic() + timeout_s,
            "slots": sorted(map(str, slots)),
            "identities": {str(function): dwords for function, dwords in identities.items()},
        }
        draft.write_text(json.dumps(content))  # also without slots, to show whether the watchdog could be armed
        if not slots:
            draft.unlink()
            state.unlink(missing_ok=True)  # the process exits
            return
        draft.replace(state)
        if self._process is None or self._process.poll() is not None:
            self._start_process()

    def _start_process(self) -> None:
        """Start the process, which inherits the lock. Do nothing while that of an earlier fabric still holds it."""
        with (self._run_dir / _LOCK_FILE_NAME).open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return
            packages = Path(__file__).parents[__name__.count(".")]
            program = f"import sys; sys.path.append(sys.argv[1]); from {__name__} import main; main()"
            self._process = subprocess.Popen(  # noqa: S603 - this very module
                [sys.executable, "-I", "-S", "-c", program, packages, self._run_dir / _STATE_FILE_NAME, self._root],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=(lock.fileno(),),
                start_new_session=True,
            )


class _Orders(NamedTuple):
    """The content of the fabric's file."""

    deadline: float
    slots: tuple[str, ...]
    identities: Identities


def _parse_orders(data: bytes) -> _Orders:
    if not data:
        return _Orders(float("inf"), (), {})
    content = json.loads(data)
    identities = {
        function: {int(offset): value for offset, value in dwords.items()}
        for function, dwords in content["identities"].items()
    }
    return _Orders(content["deadline"], tuple(content["slots"]), identities)


class Watchdog:
    """The watchdog process. Each hand-over runs in its own thread, because it may wait for a reset or a driver."""

    def __init__(self, state: Path, root: Path) -> None:
        self._state = state
        self._root = root
        self._kernel_threads = KernelThreads(root)
        self._data_and_orders = b"", _parse_orders(b"")
        self._slots: dict[str, SysfsSlot] = {}
        self._empty_since: dict[str, float] = {}
        self._idle_since: float | None = None  # while the deadline has passed
        self._retry_at: dict[str, float] = {}
        self._threads: dict[Path, threading.Thread] = {}  # by the port's real directory

    def run(self) -> None:
        """Run until the watchdog is disarmed, or pciehp has every slot after the deadline."""
        while True:
            time.sleep(POLL_INTERVAL_S)
            self._threads = {port: thread for port, thread in self._threads.items() if thread.is_alive()}
            try:
                is_needed = self._poll()
            except OSError as error:
                syslog.syslog(syslog.LOG_ERR, f"holdfast: the watchdog cannot read the slots: {error}")
                time.sleep(_RETRY_DELAY_S)
            else:
                if not is_needed and not self._threads:
                    return

    def _read_orders(self) -> _Orders:
        try:
            with self._state.open("rb", buffering=0) as file:
                data = file.readall()
        except FileNotFoundError:
            data = b""
        if data != self._data_and_orders[0]:
            self._data_and_orders = data, _parse_orders(data)
        return self._data_and_orders[1]

    def _poll(self) -> bool:
        """Start the hand-overs that are due. Return whether any slot still depends on the watchdog."""
        orders, now = self._read_orders(), time.monotonic()
        self._slots = {port: self._slots.get(port) or SysfsSlot(self._root, port) for port in orders.slots}
        self._empty_since = {
            port: self._empty_since.get(port, now)
            for port, slot in self._slots.items()
            if not slot.is_presence_detected() and _lacks_pciehp(slot) and slot.is_empty()
        }
        for port, since in self._empty_since.items():
            if self._is_pulled(self._slots[port], now - since):
                self._start_hand_over(port, was_pulled=True)
        if now < orders.deadline:
            self._idle_since = None
            return bool(orders.slots)
        is_busy = now - orders.deadline < MAX_UNATTRIBUTED_WAIT_S and self._kernel_threads.is_any_recovering()
        self._idle_since = None if is_busy else self._idle_since or now
        # Bus numbers grow downwards. The deepest go first, because pciehp above them may remove them.
        remaining = [port for port in reversed(orders.slots) if _lacks_pciehp(self._slots[port])]
        if self._idle_since is not None and now - self._idle_since >= OVERDUE_IDLE_S:
            for port in remaining:
                self._start_hand_over(port, was_pulled=False)
        return bool(remaining)

    def _is_pulled(self, slot: SysfsSlot, empty_s: float) -> bool:
        if empty_s < PULLED_AFTER_S:
            return False
        return (
            empty_s >= PULLED_DURING_RECOVERY_AFTER_S
            or slot.has_presence_pins()
            or not self._kernel_threads.is_any_recovering()
        )

    def _start_hand_over(self, port: str, *, was_pulled: bool) -> None:
        """Start a hand-over, unless one is running above or below: Linux hangs if it removes a port during a bind."""
        slot = self._slots[port]
        directory = slot.directory.resolve()
        is_blocked = any(other.is_relative_to(directory) or directory.is_relative_to(other) for other in self._threads)
        if not is_blocked and time.monotonic() >= self._retry_at.get(port, 0.0) and slot.config.responds:
            self._threads[directory] = threading.Thread(target=self._hand_over, args=(port, slot, was_pulled))
            self._threads[directory].start()

    def _hand_over(self, port: str, slot: SysfsSlot, was_pulled: bool) -> None:
        try:
            slot.wait_for_resets()
            # Meanwhile the link may have come back, or the fabric may have, or a lease may have taken the slot.
            orders = self._read_orders()
            is_due = slot.is_empty() if was_pulled else time.monotonic() >= orders.deadline
            if port not in orders.slots or not is_due or not _lacks_pciehp(slot):
                return
            hand_over(slot, HandOverAction.KEEP, orders.identities)
        except OSError as error:
            self._retry_at[port] = time.monotonic() + _RETRY_DELAY_S
            syslog.syslog(syslog.LOG_ERR, f"holdfast: {port}: cannot return the slot to pciehp: {error}")
        else:
            why = "its card was pulled" if was_pulled else "the services have stopped making progress"
            syslog.syslog(syslog.LOG_WARNING, f"holdfast: {port}: the watchdog returned the slot to pciehp: {why}")


def _lacks_pciehp(slot: SysfsSlot) -> bool:
    service = slot.service
    return service is not None and not (service / "driver").is_symlink()


def main() -> None:
    """Run the process that `WatchdogController` starts."""
    Watchdog(Path(sys.argv[2]), Path(sys.argv[3])).run()

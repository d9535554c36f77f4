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
import io
import json
import subprocess
import sys
import syslog
import threading
import time
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

from holdfast.services.fabric.linux.poll_threads import PolledRead, PollThreads
from holdfast.shared.atomic_file import replace_file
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
_MAX_ORDERED_RETURN_S: Final = 5.0
_RETRY_DELAY_S: Final = 5.0
_STATE_FORMAT: Final = 1
_STATE_FILE_NAME: Final = "watchdog.json"
_LOCK_FILE_NAME: Final = "watchdog.lock"

# For each slot, whether it is empty and lacks pciehp; None while the kernel blocks its config space.
_Vacancies: TypeAlias = tuple[bool | None, ...]


class WatchdogController:
    """The fabric's side of the watchdog."""

    def __init__(self, run_dir: Path, root: Path) -> None:
        self._run_dir = run_dir
        self._state = run_dir / _STATE_FILE_NAME
        self._draft = self._state.with_suffix(".new")
        self._root = root
        self._process: subprocess.Popen[bytes] | None = None
        self._encoded_slots = ""  # the members of the file other than the deadline; empty without slots

    def arm(
        self,
        slots: Collection[object],
        timeout_s: float,
        identities: Mapping[Any, Mapping[int, int]],
        ranks: Mapping[Any, int] | None = None,
    ) -> None:
        """Set the slots and the deadline, and start the process if none is running. Raises OSError.

        `identities`: for each function in these slots, the expected config space dwords by offset. `ranks`: for slots
        that share a number, the order in which they must get pciehp to keep their names.
        """
        content = {
            "format": _STATE_FORMAT,  # a running watchdog of 0.5.0 or earlier ignores this, so only add members
            "slots": sorted(map(str, slots)),
            "identities": {str(function): dwords for function, dwords in identities.items()},
            "ranks": {str(slot): rank for slot, rank in (ranks or {}).items()},
        }
        self._encoded_slots = json.dumps(content)[1:-1] if slots else ""
        self.renew(timeout_s)

    def renew(self, timeout_s: float) -> None:
        """Repeat the last `arm` with a new deadline. Raises OSError."""
        content = f'{{"deadline": {time.monotonic() + timeout_s}, {self._encoded_slots}}}'.encode()
        if not self._encoded_slots:
            self._draft.write_bytes(content)  # shows whether the watchdog could be armed
            self._draft.unlink()
            self._state.unlink(missing_ok=True)  # the process exits
            return
        replace_file(self._state, content, draft=self._draft)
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
                [sys.executable, "-I", "-S", "-c", program, packages, self._state, self._root],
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
    encoded_identities: Mapping[str, Mapping[str, int]]
    ranks: Mapping[str, int]

    @property
    def identities(self) -> Identities:
        return {
            function: {int(offset): value for offset, value in dwords.items()}
            for function, dwords in self.encoded_identities.items()
        }


def _parse_orders(data: bytes) -> _Orders:
    """Decode the file. A later format disarms this process, so that the fabric that wrote it can start its own."""
    content = json.loads(data) if data else None
    if content is None or content.get("format", 1) > _STATE_FORMAT:
        return _Orders(float("inf"), (), {}, {})
    return _Orders(content["deadline"], tuple(content["slots"]), content["identities"], content.get("ranks", {}))


class Watchdog:
    """The watchdog process. Each hand-over runs in its own thread, because it may wait for a reset or a driver."""

    def __init__(self, state: Path, root: Path) -> None:
        self._state_name = str(state)
        self._root = root
        self._kernel_threads = KernelThreads(root)
        self._data_and_orders = b"", _parse_orders(b"")
        self._poll_threads = PollThreads()
        self._slots: dict[str, SysfsSlot] = {}
        self._empty_since: dict[str, float] = {}
        self._idle_since: float | None = None  # while the deadline has passed
        self._retry_at: dict[str, float] = {}
        self._threads: dict[Path, threading.Thread] = {}  # by the port's real directory

    def run(self) -> None:
        """Run until the watchdog is disarmed, or pciehp has every slot after the deadline."""
        while True:
            try:
                is_needed = self._poll(POLL_INTERVAL_S, self._needs_attention)
            except OSError as error:
                syslog.syslog(syslog.LOG_ERR, f"holdfast: the watchdog cannot read the slots: {error}")
                time.sleep(_RETRY_DELAY_S)
            else:
                if not is_needed and not self._threads:
                    return

    def _read_orders(self) -> _Orders:
        try:
            with io.FileIO(self._state_name) as file:  # pathlib would cost as much as the read
                data = file.readall()
        except FileNotFoundError:
            data = b""
        known, orders = self._data_and_orders
        if data != known:
            self._data_and_orders = data, (orders := _parse_orders(data))
        return orders

    def _read_vacancies(self, interval_s: float, is_done: Callable[[_Vacancies], bool]) -> dict[str, bool | None]:
        reads = [PolledRead[bool | None](port, partial(_is_vacant, slot), None) for port, slot in self._slots.items()]
        return dict(zip(self._slots, self._poll_threads.poll(reads, interval_s, is_done).result(), strict=True))

    def _needs_attention(self, vacancies: _Vacancies) -> bool:
        """Return whether `_poll` may have anything to do. This runs in a thread, while `_poll` waits."""
        if any(vacancies) or self._empty_since or self._idle_since is not None or not self._slots:
            return True
        orders = self._read_orders()
        return orders.slots != tuple(self._slots) or time.monotonic() >= orders.deadline

    def _poll(self, interval_s: float, is_done: Callable[[_Vacancies], bool]) -> bool:
        """Poll until `is_done`, and start the hand-overs that are due. Return whether any slot needs the watchdog."""
        vacancies = self._read_vacancies(interval_s, is_done)
        orders = self._read_orders()
        if orders.slots != tuple(self._slots):
            self._slots = {port: self._slots.get(port) or SysfsSlot(self._root, port) for port in orders.slots}
            vacancies = self._read_vacancies(0.0, lambda _: True)
        self._threads = {port: thread for port, thread in self._threads.items() if thread.is_alive()}
        now = time.monotonic()
        self._empty_since = {port: self._empty_since.get(port, now) for port in vacancies if vacancies[port]}
        for port, since in self._empty_since.items():
            if self._is_pulled(self._slots[port], now - since):
                self._start_hand_over(port, was_pulled=True)
        if now < orders.deadline:
            self._idle_since = None
            return bool(orders.slots)
        return self._return_overdue_slots(orders, vacancies, now)

    def _return_overdue_slots(self, orders: _Orders, vacancies: Mapping[str, bool | None], now: float) -> bool:
        """Start the hand-overs once the kernel is idle. Return whether any slot still lacks pciehp."""
        is_busy = now - orders.deadline < MAX_UNATTRIBUTED_WAIT_S and self._kernel_threads.is_any_recovering()
        self._idle_since = None if is_busy else self._idle_since or now
        # Bus numbers grow downwards. The deepest go first, because pciehp above them may remove them.
        remaining = [port for port in reversed(orders.slots) if _lacks_pciehp(self._slots[port])]
        if self._idle_since is not None and now - self._idle_since >= OVERDUE_IDLE_S:
            # A slot that cannot be returned now must not hold the others up, even if that costs them their names.
            first_rank = min((orders.ranks[port] for port in remaining if port in orders.ranks), default=0)
            is_late = now - self._idle_since > _MAX_ORDERED_RETURN_S
            for port in (port for port in remaining if vacancies[port] is not None):
                if is_late or orders.ranks.get(port, 0) <= first_rank:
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


def _is_vacant(slot: SysfsSlot) -> bool:
    return not slot.is_presence_detected() and _lacks_pciehp(slot) and slot.is_empty()


def _lacks_pciehp(slot: SysfsSlot) -> bool:
    service = slot.service
    return service is not None and not (service / "driver").is_symlink()


def main() -> None:
    """Run the process that `WatchdogController` starts."""
    Watchdog(Path(sys.argv[2]), Path(sys.argv[3])).run()

"""The fabric's side of the watchdog: write its orders, keep its process running, and read its status."""

import asyncio
import fcntl
import json
import os
import subprocess
import sys
import time
from collections.abc import Collection, Mapping
from math import inf
from pathlib import Path
from typing import Any, Final

from holdfast.services.fabric.hardware.interface import ServiceProgress, SlotName, WatchdogStatus
from holdfast.services.fabric.linux.sysfs_changes import run_in_own_thread
from holdfast.shared.base.version import __version__
from holdfast.shared.files.atomic_file import replace_file
from holdfast.shared.handover.disks import (
    REMOVAL_START_S,
    clean_up_removals,
    is_being_removed,
    may_carry_disk,
    may_have_failed,
)
from holdfast.shared.handover.slot import Identities, SysfsSlot, read_attribute
from holdfast.shared.pcie import timing

from .orders import (
    HAND_OVER_PREFIX,
    ORDERS_FILE_NAME,
    ORDERS_FORMAT,
    STATUS_FILE_NAME,
    forget_hand_overs,
    is_watchdog_running,
)

_LOCK_FILE_NAME: Final = "watchdog.lock"
_PROGRAM: Final = f"import sys; sys.path.append(sys.argv[1]); from {__package__}.watchdog import main; main()"
# Every mapping of the process is locked. A locale archive can have 200 MB, and each further malloc arena takes 64 MB.
_ENVIRONMENT: Final = {"LC_ALL": "C", "MALLOC_ARENA_MAX": "1"}
_ORDERS_MODE: Final = 0o600  # they have serial numbers
_REMOVAL_POLL_S: Final = 0.1
_MAX_FOREIGN_START_S: Final = 10.0
_RETRY_WITHOUT_SLOTS_S: Final = 60.0


class WatchdogController:
    """Arms one host's watchdog. `status` is that of the last renewal."""

    def __init__(self, run_dir: Path, root: Path, grace_s: float = timing.REMOVAL_GRACE_S) -> None:
        self.status = WatchdogStatus(is_running=False)
        self._run_dir = run_dir.absolute()
        self._orders = self._run_dir / ORDERS_FILE_NAME
        self._draft = self._orders.with_suffix(".new")
        self._root = root
        self._grace_s = grace_s
        self._process: subprocess.Popen[bytes] | None = None
        self._stat_file: Path | None = None  # of the process that has reported; an earlier fabric may have started it
        self._started_at = -inf
        self._locked_out_since = inf
        self._encoded_slots = ""  # the members of the file other than the times; empty without slots

    def arm(
        self,
        slots: Collection[object],
        timeout_s: float,
        identities: Mapping[Any, Mapping[int, int]],
        names: Mapping[Any, SlotName] | None = None,
        leased: Collection[Any] = (),
        progress: ServiceProgress | None = None,
    ) -> None:
        """Write new `Orders`, and start the process if none is running. Raises OSError."""
        progress = progress or ServiceProgress()
        content = {
            "format": ORDERS_FORMAT,
            "release": __version__,
            "slots": sorted(map(str, slots)),
            "identities": {str(function): dwords for function, dwords in identities.items()},
            "ranks": {str(slot): name.rank for slot, name in (names or {}).items()},
            "numbers": {str(slot): name.number for slot, name in (names or {}).items()},
            "leased": dict.fromkeys(map(str, leased), 0.0),
            "fabric_pid": os.getpid(),
            "grace_s": self._grace_s,
            "is_hotplug_late": progress.is_hotplug_late,
            "recovering": sorted(map(str, progress.recovering_slots)),
            "awaiting_second_stage": sorted(map(str, progress.slots_awaiting_second_stage)),
        }
        self._encoded_slots = json.dumps(content)[1:-1] if slots or leased else ""
        self.renew(timeout_s)

    def renew(self, timeout_s: float) -> None:
        """Repeat the last `arm` with a new deadline. Raises OSError."""
        now = time.monotonic()
        content = f'{{"deadline": {now + timeout_s}, "renewed_at": {now}, {self._encoded_slots}}}'.encode()
        if self._encoded_slots:
            replace_file(self._orders, content, mode=_ORDERS_MODE, draft=self._draft)
        else:
            self._draft.write_bytes(b"\n")  # shows whether the watchdog could be armed
            self._draft.unlink()
            self._orders.unlink(missing_ok=True)  # the process exits
        self._update_status()
        # A defective watchdog may be the reason why there are no slots, so it is retried even without any.
        is_retry_due = self.status.defect and now - self._started_at > _RETRY_WITHOUT_SLOTS_S
        has_process = self._process is not None or self.status.is_running
        if (self._encoded_slots or is_retry_due) and not has_process:
            self._start_process()

    def is_handing_over(self, port: object) -> bool:
        """Return whether the watchdog is handing a slot to pciehp, for whatever reason."""
        return self.status.is_running and os.access(f"{self._run_dir}/{HAND_OVER_PREFIX}{port}", os.F_OK)

    def is_removing(self, port: object) -> bool:
        """Return whether the watchdog is removing a failed disk from a slot."""
        return self.status.is_running and is_being_removed(port, self._run_dir)

    async def wait_while_removing(self, port: object) -> None:
        """Wait until `is_removing` is False."""
        while self.is_removing(port):  # noqa: ASYNC110 - it is another process
            await asyncio.sleep(_REMOVAL_POLL_S)

    async def wait_for_removal(self, slot: SysfsSlot, identities: Identities) -> bool:
        """Leave a failed disk to the watchdog, and return whether that has handed its slot over. Raises SysfsError.

        The fabric could stall on that disk right after the bind, which clears the events that the watchdog goes by.
        """

        def has_failed_disk() -> bool:
            return self.status.is_running and may_have_failed(slot, identities) and may_carry_disk(slot)

        port = slot.directory.name
        if not await run_in_own_thread(has_failed_disk) and not self.is_removing(port):
            return False
        start_deadline = time.monotonic() + REMOVAL_START_S

        def may_yet_start() -> bool:
            return not slot.has_pciehp and time.monotonic() <= start_deadline

        while self.is_removing(port) or may_yet_start():  # noqa: ASYNC110
            await asyncio.sleep(_REMOVAL_POLL_S)
        return self.status.is_running and slot.has_pciehp

    def _update_status(self) -> None:
        defect = self.status.defect
        exit_code = None if self._process is None else self._process.poll()
        file = self._run_dir / STATUS_FILE_NAME
        if self._stat_file is None and (report := read_attribute(file)):
            pid, _, why = report.partition(" ")
            self._stat_file = Path("/proc", pid, "stat")
            self._locked_out_since = inf
            advice = "raise the limit of the fabric (LimitMEMLOCK=), or give its container IPC_LOCK"
            defect = f"the watchdog cannot lock its memory ({why}); {advice}" if why else ""
        elif self._stat_file is None and exit_code:
            defect = f"the watchdog does not start (exit code {exit_code}); restart the fabric"
        if self._stat_file is not None and not is_watchdog_running(self._stat_file):
            self._stat_file = None
            file.unlink(missing_ok=True)
            clean_up_removals(self._root, self._run_dir)
            forget_hand_overs(self._run_dir)
            # A killed process keeps its lock for as long as one of its threads waits for a driver.
            (self._run_dir / _LOCK_FILE_NAME).unlink(missing_ok=True)
            exit_code = 0
        if exit_code is not None:
            self._process = None
        self.status = WatchdogStatus(is_running=self._stat_file is not None, defect=defect)

    def _start_process(self) -> None:
        """Start the process, which inherits the lock. Do nothing while that of an earlier fabric may be starting."""
        file = self._run_dir / _LOCK_FILE_NAME
        now = time.monotonic()
        if now - self._locked_out_since > _MAX_FOREIGN_START_S:  # that one has hung, and will never give way
            file.unlink(missing_ok=True)
        with file.open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                self._locked_out_since = min(self._locked_out_since, now)
                return
            self._started_at = now
            self._locked_out_since = inf
            packages = Path(__file__).parents[__name__.count(".")]
            self._process = subprocess.Popen(  # noqa: S603 - a module of this package
                [sys.executable, "-I", "-S", "-c", _PROGRAM, packages, self._orders, self._root],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=os.environ | _ENVIRONMENT,
                pass_fds=(lock.fileno(),),
                start_new_session=True,
            )

"""Return protected slots to pciehp when the fabric has died or is frozen.

The fabric keeps a deadline and the list of slots in a file, and renews it every second. A separate process reads that
file. When the deadline passes, it waits until the kernel runs no recovery and then binds pciehp. pciehp discards latched
events when it is bound, so a card that was reset or replaced is removed first. It needs neither NATS nor another service.

This file is also that process's program. It imports only the standard library, so that it starts fast and stays small.
"""

import contextlib
import fcntl
import json
import os
import re
import subprocess
import sys
import syslog
import time
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

_STATE: Final = "watchdog.json"
_LOCK: Final = "watchdog.lock"
_FUNCTIONS: Final = "????:??:??.?"
_POLL_S: Final = 0.5
_IDLE_SAMPLES: Final = 2  # in a row: the stack of a thread that is on a CPU reads as empty
_BAR_0, _BARS, _BAR_FLAGS = 0x10, 6, 0xF  # PCIe r6.2 §7.5.1.2.1
_IORESOURCE_MEM, _IORESOURCE_MEM_64, _IORESOURCE_UNSET = 0x200, 0x10_0000, 0x2000_0000  # include/linux/ioport.h
_NO_RESPONSE, _RETRY = b"\xff\xff\xff\xff", b"\x01\x00\xff\xff"  # §2.3.2: Request Retry Status
_RECOVERY: Final = re.compile(
    r"\b(pcie_do_recovery|aer_recover_work_func|edr_handle_event|dpc_handler|aer_isr|pci_\w*reset_\w+)\b"
)


class Watchdog:
    """The fabric's side of the watchdog."""

    def __init__(self, run_dir: Path, root: Path) -> None:
        self._run_dir = run_dir
        self._root = root
        self._process: subprocess.Popen[bytes] | None = None

    def arm(self, slots: Collection[object], timeout_s: float, identities: Mapping[Any, Mapping[int, int]]) -> None:
        """Set the slots and the deadline, and start the process if none is running. Raises OSError.

        `identities`: for each function in these slots, the expected config space dwords by offset.
        """
        state = self._run_dir / _STATE
        if not slots:
            state.unlink(missing_ok=True)  # the process exits
            return
        draft = state.with_suffix(".new")
        content = {
            "deadline": time.monotonic() + timeout_s,
            "slots": sorted(map(str, slots)),
            "identities": {str(function): dwords for function, dwords in identities.items()},
        }
        draft.write_text(json.dumps(content))
        draft.replace(state)
        if self._process is None or self._process.poll() is not None:
            self._start()

    def _start(self) -> None:
        """Start the process, which inherits the lock. Do nothing while that of an earlier fabric still holds it."""
        with (self._run_dir / _LOCK).open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return
            self._process = subprocess.Popen(  # noqa: S603 - this very file
                [sys.executable, "-I", "-S", __file__, str(self._run_dir / _STATE), str(self._root)],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=(lock.fileno(),),
                start_new_session=True,
            )


def _overdue_slots(state: Path) -> list[str]:
    """Return the slots if the deadline has passed. Raises FileNotFoundError once the watchdog is disarmed."""
    found = json.loads(state.read_text())
    return list(found["slots"]) if time.monotonic() >= found["deadline"] else []


def _kernel_is_busy(root: Path) -> bool:
    """Return whether any process is in a recovery or a reset, whose link change pciehp would take for a removal."""
    for stack in root.glob("proc/[0-9]*/stack"):
        with contextlib.suppress(OSError):
            if _RECOVERY.search(stack.read_text()):
                return True
    return False


def unconfigured_card(port: Path) -> list[Path]:
    """Return the directories of the functions in a slot, last one first, if they have lost the BARs that the kernel assigned.

    A VM restores the BARs of a VFIO card.
    """
    try:
        functions = _functions_without_vfio(port)
        values = [value for home in functions if not (home / "physfn").exists() for value in _assigned_bars(home)]
    except OSError:
        return []
    return functions if values and not any(values) else []


def _replaced_card(port: Path, identities: Mapping[str, Mapping[str, int]]) -> list[Path]:
    """Return the directories of the functions in a slot, last one first, if one of them responds with another identity.

    The old driver configures a card that was swapped during a recovery, so its BARs do not show the swap.
    """
    try:
        functions = _functions_without_vfio(port)
        return functions if any(_differs(home, identities.get(home.name, {})) for home in functions) else []
    except OSError:
        return []


def _differs(home: Path, expected: Mapping[str, int]) -> bool:
    with (home / "config").open("rb", buffering=0) as config:
        actual = {offset: os.pread(config.fileno(), 4, int(offset)) for offset in expected}
    return any(
        len(data) == len(_NO_RESPONSE) and data not in {_NO_RESPONSE, _RETRY, expected[offset].to_bytes(4, "little")}
        for offset, data in actual.items()
    )


def _functions_without_vfio(port: Path) -> list[Path]:
    """Return a card's functions, last one first; none if one has a VFIO driver, whose removal would wait for the VM."""
    functions = sorted(port.glob(_FUNCTIONS), reverse=True)
    return [] if any("vfio" in (home / "driver").resolve().name for home in functions) else functions


def _assigned_bars(home: Path) -> Iterator[int]:
    """Yield the address that a function holds in each memory BAR to which the kernel has assigned one."""
    resources = (home / "resource").read_text().splitlines()[:_BARS]
    with (home / "config").open("rb", buffering=0) as config:
        for index, (start, _, flags) in enumerate([int(field, 16) for field in line.split()] for line in resources):
            if start and flags & _IORESOURCE_MEM and not flags & _IORESOURCE_UNSET:
                size = 8 if flags & _IORESOURCE_MEM_64 else 4
                yield int.from_bytes(os.pread(config.fileno(), size, _BAR_0 + 4 * index), "little") & ~_BAR_FLAGS


def _bind_pciehp(root: Path, slot: str, identities: Mapping[str, Mapping[str, int]]) -> None:
    for service in root.glob(f"sys/bus/pci/devices/{slot}/{slot}:pcie?04"):
        if not (service / "driver").is_symlink():
            try:
                for function in unconfigured_card(service.parent) or _replaced_card(service.parent, identities):
                    (function / "remove").write_text("1")
                (root / "sys/bus/pci_express/drivers/pciehp/bind").write_text(service.name)
                _scan_if_empty(service.parent)
            except OSError as error:
                syslog.syslog(syslog.LOG_ERR, f"holdfast: {slot}: cannot bind pciehp: {error.strerror}")
            else:
                syslog.syslog(
                    syslog.LOG_WARNING, f"holdfast: {slot}: the fabric service has stopped; slot returned to pciehp"
                )


def _scan_if_empty(port: Path) -> None:
    """Enumerate the card in a slot without devices. pciehp takes a slot that has power for one that is enabled."""
    if not any(port.glob(_FUNCTIONS)):
        for rescan in port.glob("pci_bus/*/rescan"):
            rescan.write_text("1")


def watch(state: Path, root: Path) -> None:
    """Run until the watchdog is disarmed or has bound pciehp."""
    idle_samples = 0
    with contextlib.suppress(FileNotFoundError):
        while idle_samples < _IDLE_SAMPLES:
            time.sleep(_POLL_S)
            idle_samples = idle_samples + 1 if _overdue_slots(state) and not _kernel_is_busy(root) else 0
        for slot in _overdue_slots(state):
            while _kernel_is_busy(root):
                time.sleep(_POLL_S)
            if slot in _overdue_slots(state):  # binding takes time, and a fabric may have come back
                _bind_pciehp(root, slot, json.loads(state.read_text())["identities"])


if __name__ == "__main__":
    watch(Path(sys.argv[1]), Path(sys.argv[2]))

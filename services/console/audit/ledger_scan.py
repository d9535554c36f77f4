"""Read the fabric's ledger for `holdfast check`, and decide which findings its leases excuse."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast.shared.pcie import Address

from .conditions import FunctionViews
from .rules import AuditFinding, FindingSeverity, make_unknown

if TYPE_CHECKING:
    from holdfast.shared.protocol.fabric import LeaseList

_LEDGER_CHECK: Final = "ledger"
LEDGER_CHECKS: Final = frozenset({_LEDGER_CHECK, "abandoned_lease"})
_LEDGER_TIMEOUT_S: Final = 10.0
_STOPPED_PROCESS_STATES: Final = ("T", "t")  # proc_pid_stat(5)


class FabricProcess(Enum):
    """The process that holds the ledger's lock."""

    NONE = auto()
    SERVICE = auto()
    STOPPED_SERVICE = auto()  # by a signal or a debugger
    LOCAL_COMMAND = auto()  # `--local`, which runs the fabric in its own process, without NATS
    STOPPED_LOCAL_COMMAND = auto()

    @property
    def is_running(self) -> bool:
        """Whether the process can close a lease, as far as /proc shows."""
        return self in {FabricProcess.SERVICE, FabricProcess.LOCAL_COMMAND}


def find_fabric_process(ledger: Path) -> FabricProcess:
    """Identify the holder of the ledger's lock. One in another PID namespace is taken for the service."""
    try:
        with ledger.with_name(f"{ledger.name}.lock").open("rb") as lock:
            status = os.fstat(lock.fileno())
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return _identify_lock_holder(status)
    except (OSError, ValueError):
        pass
    return FabricProcess.NONE


def _identify_lock_holder(lock: os.stat_result) -> FabricProcess:
    file_id = f"{os.major(lock.st_dev):02x}:{os.minor(lock.st_dev):02x}:{lock.st_ino}"
    try:
        rows = [line.split() for line in Path("/proc/locks").read_text().splitlines()]  # proc_locks(5)
        holders = [row for row in rows if row[1:4] == ["FLOCK", "ADVISORY", "WRITE"]]
        # On btrfs and overlayfs, stat() reports another device than /proc/locks does.
        matches = [row for row in holders if row[5] == file_id] or [
            row for row in holders if row[5].endswith(f":{lock.st_ino}")
        ]
        process = Path("/proc", matches[0][4])
        state = (process / "stat").read_bytes().rpartition(b")")[2].split()[0].decode()
        command = (process / "cmdline").read_bytes()
    except (OSError, IndexError):
        return FabricProcess.SERVICE
    is_stopped = state in _STOPPED_PROCESS_STATES
    if b"services.fabric" in command:
        return FabricProcess.STOPPED_SERVICE if is_stopped else FabricProcess.SERVICE
    return FabricProcess.STOPPED_LOCAL_COMMAND if is_stopped else FabricProcess.LOCAL_COMMAND


def read_ledger(ledger: Path) -> tuple[LeaseList | None, tuple[AuditFinding, ...]]:
    """Return the leases in the ledger, and a finding if it is damaged or unreadable.

    This runs the fabric's ledger tool, which takes no lock. Replaying a ledger needs the fabric's whole state model,
    which no other service imports, and a child process can be killed if the replay takes too long.
    """
    try:
        os.close(os.open(ledger, os.O_RDONLY | os.O_NONBLOCK))
        program = (
            sys.executable,
            "-P",
            "-m",
            "holdfast.services.fabric.ledger",
            "show",
            str(ledger.absolute()),
            "--json",
        )
        process = subprocess.run(program, capture_output=True, check=False, timeout=_LEDGER_TIMEOUT_S)  # noqa: S603 - fixed program
    except FileNotFoundError:
        return None, ()
    except OSError as error:
        return None, (make_unknown(ledger, _LEDGER_CHECK, f"cannot read the ledger ({error.strerror})", "run as root"),)
    except subprocess.TimeoutExpired:
        return None, (
            make_unknown(ledger, _LEDGER_CHECK, f"cannot read the ledger within the limit of {_LEDGER_TIMEOUT_S:g} s"),
        )
    if process.returncode == os.EX_DATAERR:  # its readable entries may lack the end of a lease, so they excuse nothing
        why, advice = (
            "the ledger is damaged or too new, so no fabric can start",
            f"run `holdfast ledger check {ledger}`",
        )
        return None, (AuditFinding(str(ledger), _LEDGER_CHECK, FindingSeverity.ERROR, why, advice),)
    if process.returncode != 0:
        reason = process.stderr.decode(errors="replace").strip().rpartition("\n")[2].rpartition(": ")[2]
        return None, (make_unknown(ledger, _LEDGER_CHECK, f"cannot read the ledger ({reason})"),)
    from holdfast.shared.protocol import from_builtins  # noqa: PLC0415 - slow, and not needed without a ledger
    from holdfast.shared.protocol.fabric import LeaseList  # noqa: PLC0415

    content = msgspec.json.decode(process.stdout)
    return from_builtins({name: content[name] for name in ("leases", "quarantines", "edr")}, LeaseList), ()


def apply_leases(
    findings: Iterable[AuditFinding], lease_list: LeaseList | None, views: FunctionViews, *, fabric_is_alive: bool
) -> Iterator[AuditFinding]:
    """Replace the findings under a quarantine by one, and drop those that a lease or EDR event of a live fabric covers.

    A function that does not respond is matched to its port by bus number alone.
    """
    if lease_list is None:
        yield from findings
        return
    covered = [quarantine.port for quarantine in lease_list.quarantines]
    for quarantine in lease_list.quarantines:
        why = f"quarantined ({quarantine.why})"
        yield AuditFinding(str(quarantine.port), "quarantine", FindingSeverity.ERROR, why, quarantine.release_command)
    if fabric_is_alive:
        covered += (*(lease.port for lease in lease_list.leases), *lease_list.open_edr_ports)
    else:
        for lease in (lease for lease in lease_list.leases if not lease.is_passive):
            why = f"lease {lease.id} is open, but no fabric is running to end it"
            advice = "start the services, or run `holdfast audit --fix --local`"
            yield AuditFinding(str(lease.port), "abandoned_lease", FindingSeverity.ERROR, why, advice)
    ports = [views[port].function for port in covered if port in views]
    for finding in findings:
        address = Address.parse(finding.function)
        if not any(port.address == address or port.routes_to(address) for port in ports):
            yield finding

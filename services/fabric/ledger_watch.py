"""Prove periodically that the ledger can be written, and keep a reserve of disk space for it.

An idle fabric writes nothing, so it would notice a failed disk only when a recovery needs the ledger. A full or
read-only disk shows without a write, and is checked for often. A failing one shows only in a synced write, which costs
a commit of the file system's journal. That probe is therefore rare, unless the last one or the ledger has failed. It
writes a separate file, because a failed write to the ledger is final.
"""

import errno
import os
import tempfile
from functools import partial
from pathlib import Path
from typing import Final

from holdfast.shared.files.disk_space import DiskSpace, read_disk_space
from holdfast.shared.health import LEDGER_COMPONENT, Assessment, Health
from holdfast.shared.linux import BlockingCallRunner, CallTimeoutError
from holdfast.shared.runtime import sleep_until_tick
from holdfast.shared.runtime.service import ServiceContext

from .ledger.ledger import Ledger
from .ledger.storage import LedgerFile

_CHECK_INTERVAL_S: Final = 2.0
_CHECKS_PER_WRITE: Final = 15  # with the timeout, a failing disk is reported within 37 s
_PROBE_TIMEOUT_S: Final = 5.0  # the default heartbeat timeout: a slower sync makes holders lose their leases
_NO_SPACE_ERRORS: Final = (errno.ENOSPC, errno.EDQUOT)
_MIN_RESERVE_BYTES: Final = 64 << 10  # with less, a lease and its snapshots may not fit
_UNLINKED_REASON: Final = (
    "was deleted or replaced, so leases and quarantines will not survive a restart; "
    "restart the fabric while there are none"
)


async def watch_ledger(context: ServiceContext, ledger: Ledger, file: LedgerFile) -> None:
    """Keep `context.ledger_health` current until cancelled."""
    directory = file.path.parent
    runner = BlockingCallRunner()
    context.ledger_health = Assessment(LEDGER_COMPONENT, Health.UNKNOWN, "not probed yet")
    checks_until_write = 0
    while True:
        is_unlinked = False
        error = None
        had_failed = ledger.failure is not None
        must_write = had_failed or checks_until_write <= 0
        checks_until_write = (_CHECKS_PER_WRITE if must_write else checks_until_write) - 1
        try:
            probe = partial(_probe, directory, must_write=must_write)
            space, error = await runner.run("ledger", probe, timeout_s=_PROBE_TIMEOUT_S)
            reserved_bytes = file.reserve(0 if space.is_low() else space.reserve_bytes)
            is_unlinked = file.is_unlinked()
        except CallTimeoutError:
            health = Health.FAILED
            reason = f"a write in {directory} takes more than {_PROBE_TIMEOUT_S:g} s"
        except OSError as failure:
            health = Health.FAILED
            reason = f"cannot access {directory}: {failure.strerror}"
        else:
            health, reason = evaluate_ledger(directory, space, error, reserved_bytes)
        if error is not None or health is Health.FAILED:
            checks_until_write = 0  # only a write shows that the fault has cleared
        ledger.is_disk_full = health is not Health.HEALTHY
        ledger.is_disk_writable = had_failed and error is None and health is not Health.FAILED
        if is_unlinked and health is Health.HEALTHY:
            health = Health.DEGRADED
            reason = f"{file.path} {_UNLINKED_REASON}"
        if ledger.failure is not None:
            health = Health.FAILED
            reason = str(ledger.failure)
        if health is not context.ledger_health.health and health is not Health.HEALTHY:
            context.log.error("ledger is not healthy", health=health, why=reason)
        context.ledger_health = Assessment(LEDGER_COMPONENT, health, reason)
        await sleep_until_tick(_CHECK_INTERVAL_S)


def evaluate_ledger(
    directory: Path, space: DiskSpace, error: OSError | None, reserved_bytes: int
) -> tuple[Health, str]:
    """Return the ledger's health and the reason. `error`: of the probe's write, or None if it succeeded."""
    if error is None and not space.is_low():
        return Health.HEALTHY, ""
    if error is not None and error.errno not in _NO_SPACE_ERRORS:
        return Health.FAILED, f"cannot write in {directory}: {error.strerror}"
    usable_bytes = reserved_bytes + (space.free_bytes if error is None else 0)
    if usable_bytes < _MIN_RESERVE_BYTES:
        return Health.FAILED, f"the disk of {directory} is full, so no lease can be granted; free space there"
    return Health.DEGRADED, (
        f"the disk of {directory} is {'nearly ' if error is None else ''}full; recovery stops when the remaining "
        f"{usable_bytes >> 10} KiB are used up, so free space now"
    )


def _probe(directory: Path, *, must_write: bool) -> tuple[DiskSpace, OSError | None]:
    """Return the free space, and the error of a synced write to an unnamed file; None if none has failed."""
    space = read_disk_space(directory)
    if not must_write and os.access(directory, os.W_OK, effective_ids=True):
        return space, None
    try:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as probe:
            probe.write(b"\n")
            os.fsync(probe.fileno())
    except OSError as error:
        return space, error
    return space, None

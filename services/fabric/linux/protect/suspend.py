"""Delay each suspend of the host until the fabric is ready for it.

Only pciehp can compare a card before its driver resumes, because user space is still frozen then. systemd, rtcwake and
`echo mem` all open /sys/power/state, and fanotify(7) can hold that open back. The kernel lets it proceed if this
process dies.
"""

import asyncio
import contextlib
import ctypes
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import structlog

from holdfast.services.fabric.hardware.interface import SuspendPreparation
from holdfast.shared.handover.slot import read_attribute

_STATE_FILE: Final = "sys/power/state"
_CGROUP_FILE: Final = "proc/self/cgroup"
_FROZEN_SLICE: Final = "user.slice"
# linux/fanotify.h
_INIT_FLAGS: Final = 0x107  # FAN_CLOEXEC, FAN_NONBLOCK, FAN_CLASS_CONTENT, FAN_REPORT_TID
_MARK_ADD: Final = 0x1
_OPEN_PERMISSION: Final = 0x1_0000
_ALLOW: Final = 0x1
_DENY: Final = 0x2
_EVENT: Final = struct.Struct("=16xii")  # the descriptor and the thread
_RESPONSE: Final = struct.Struct("=iI")
# In /proc/TID/syscall: the index of the flags, by the number of open or openat.
_FLAGS_INDEX_BY_MACHINE: Final = {"x86_64": {"2": 2, "257": 3}, "aarch64": {"56": 3}, "ppc64le": {"5": 2, "286": 3}}
_BLOCK_POLL_S: Final = 0.005
_MAX_BLOCK_POLLS: Final = 100
_CLOSE_POLL_S: Final = 1.0
_UNGUARDED_TEXT: Final = "cannot delay a suspend; do not swap a drive while this host sleeps"

_log = structlog.get_logger()


async def watch_suspends(root: Path, preparing: SuspendPreparation) -> None:
    """Run each suspend inside `preparing`, until cancelled. Return at once if no suspend can be held back."""
    file = root / _STATE_FILE
    if not read_attribute(file):
        return
    if _is_frozen_before_suspend(root):
        _log.warning(_UNGUARDED_TEXT, why="systemd freezes a login session first; run Holdfast as a service")
        return
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as stack:
        try:
            group = stack.enter_context(_intercept_opens(file))
        except OSError as error:
            _log.warning(_UNGUARDED_TEXT, why=error.strerror)
            return
        has_events = asyncio.Event()
        loop.add_reader(group, has_events.set)
        stack.callback(loop.remove_reader, group)
        async with asyncio.TaskGroup() as tasks:
            while await has_events.wait():
                has_events.clear()
                with contextlib.suppress(OSError):  # no event after all, or no descriptor for it
                    descriptor, thread = _EVENT.unpack(os.read(group, _EVENT.size))
                    tasks.create_task(_answer_open(group, descriptor, Path("/proc", str(thread)), preparing))


def _is_frozen_before_suspend(root: Path) -> bool:
    """Return whether this process is in the slice that systemd 256 and later freeze before they open the file.

    That open would then wait forever. Test: test_fabric_in_a_login_session_holds_no_suspend_back.
    """
    return any(_FROZEN_SLICE in line.split("/") for line in read_attribute(root / _CGROUP_FILE).splitlines())


@contextlib.contextmanager
def _intercept_opens(file: Path) -> Iterator[int]:
    """Yield the descriptor of a fanotify group that must permit each open of a file. Raises OSError."""
    libc = ctypes.CDLL(None, use_errno=True)
    group = _check_result(libc.fanotify_init(_INIT_FLAGS, os.O_RDONLY | os.O_CLOEXEC))
    try:
        path = os.fsencode(file.absolute())
        _check_result(libc.fanotify_mark(group, _MARK_ADD, ctypes.c_uint64(_OPEN_PERMISSION), 0, path))
        yield group
    finally:
        os.close(group)


def _check_result(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


async def _answer_open(group: int, descriptor: int, thread: Path, preparing: SuspendPreparation) -> None:
    """Answer one open of the file. The write that suspends the host returns only after the resume."""

    def respond(*, may_open: bool) -> None:
        with contextlib.suppress(FileNotFoundError):  # the thread was killed meanwhile
            os.write(group, _RESPONSE.pack(descriptor, _ALLOW if may_open else _DENY))

    try:
        if not await _may_be_writer(thread):
            respond(may_open=True)
            return
        async with preparing() as may_sleep:
            respond(may_open=may_sleep)
            await asyncio.sleep(_CLOSE_POLL_S)
            while _has_open(thread, os.fstat(descriptor)):  # noqa: ASYNC110 - it is another process
                await asyncio.sleep(_CLOSE_POLL_S)
    finally:
        os.close(descriptor)


async def _may_be_writer(thread: Path) -> bool:
    """Return whether a thread may be opening the file for writing. The event does not have its flags."""
    user_ids = (line.split() for line in read_attribute(thread / "status").splitlines() if line.startswith("Uid:"))
    if next(user_ids, [""])[-1] != "0":  # the one for file access; no other user may end the protection
        return False
    for _ in range(_MAX_BLOCK_POLLS):
        if (call := read_attribute(thread / "syscall")) != "running":
            break
        await asyncio.sleep(_BLOCK_POLL_S)
    fields = call.split() or [""]
    index = _FLAGS_INDEX_BY_MACHINE.get(os.uname().machine, {}).get(fields[0])
    return index is None or int(fields[index], 16) & os.O_ACCMODE != os.O_RDONLY


def _has_open(thread: Path, file: os.stat_result) -> bool:
    with contextlib.suppress(OSError):
        for link in (thread / "fd").iterdir():
            with contextlib.suppress(OSError):
                if link.readlink().as_posix().endswith(_STATE_FILE) and os.path.samestat(link.stat(), file):
                    return True
    return False

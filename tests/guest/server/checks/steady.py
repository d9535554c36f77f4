"""The server at rest: whether all slots are protected, and the CPU time that this costs."""

import statistics
import time
from collections.abc import Iterator
from typing import Final

import psutil

from tests.guest.guest import Guest
from tests.guest.holdfast import GUEST_SERVICES, Holdfast
from tests.guest.server.bed import ServerBed
from tests.guest.server.layout import PROTECTED_PORTS

from .row import Row

_STATUS_LIMIT_S: Final = 10.0
_SETTLE_S, _SAMPLE_S = 5.0, 30.0  # the sample covers one HOLDFAST_RECONCILE_S
_TICKS_PER_S: Final = 100  # USER_HZ


def check_slots(bed: ServerBed, runs: int = 3) -> Iterator[Row]:
    """Count the protected slots, and time `holdfast status`."""
    bed.stop_holdfast()
    slots = set(PROTECTED_PORTS)
    alone = f"{len(slots & bed.guest.pciehp_ports())} with pciehp"
    with bed.protected() as holdfast:
        replies = [_time_status(holdfast) for _ in range(runs)]
        count = len(slots & holdfast.protected_slots())
        yield Row("slots that can be protected", alone, f"{count} protected", "all", count == len(slots))
        slowest_s, code = max(seconds for seconds, _ in replies), max(code for _, code in replies)
        result = f"{slowest_s:.1f} s" + (f", exit code {code}" if code else "")
        yield Row(
            "`holdfast status`", "", result, f"within {_STATUS_LIMIT_S:g} s", not code and slowest_s <= _STATUS_LIMIT_S
        )


def _time_status(holdfast: Holdfast) -> tuple[float, int]:
    started = time.monotonic()
    code, _ = holdfast.run("status")
    return time.monotonic() - started, code


def check_idle(bed: ServerBed, runs: int = 1) -> Iterator[Row]:
    """Measure CPU time per idle minute. It has no fixed target: compare two releases on the same machine."""
    bed.stop_holdfast()
    with bed.protected() as holdfast:
        time.sleep(_SETTLE_S)
        samples = [_sample_cpu(bed.guest, holdfast) for _ in range(runs)]
    for service in samples[0]:
        seconds = statistics.median(sample[service] for sample in samples)
        where = "emulated" if service in GUEST_SERVICES else "native"
        yield Row(f"CPU time per idle minute: {service} ({where})", "", f"{seconds:.2f} s", "", met=True)


def _sample_cpu(guest: Guest, holdfast: Holdfast) -> dict[str, float]:
    def read() -> dict[str, float]:
        times = psutil.Process(holdfast.pid("hotplug")).cpu_times()
        in_guest = {service: _guest_cpu_s(guest, holdfast.pid(service)) for service in GUEST_SERVICES}
        return in_guest | {"hotplug": times.user + times.system}

    started, before = time.monotonic(), read()
    time.sleep(_SAMPLE_S)
    minutes = (time.monotonic() - started) / 60
    return {service: (seconds - before[service]) / minutes for service, seconds in read().items()}


def _guest_cpu_s(guest: Guest, pid: int) -> float:
    """Return the CPU time of a process and its children, such as the fabric's watchdog."""
    ticks = 0
    for line in guest.run("/run/busybox cat /proc/[0-9]*/stat 2>/dev/null || true").splitlines():
        fields = line.rpartition(")")[2].split()  # proc_pid_stat(5), from field 3
        if pid in {int(line.split()[0]), int(fields[1])}:
            ticks += sum(map(int, fields[11:15]))  # utime, stime, cutime, cstime
    return ticks / _TICKS_PER_S

"""Errors are counted from the audit log, whatever the clock has done, and only if they are evidence about the card."""

from datetime import timedelta

import pytest

from holdfast.shared.client._error_counts import read_error_counts
from holdfast.shared.health_rules.stability import ErrorKind, select_over_limit
from holdfast.shared.pcie import Identity, Topology, parse_function
from holdfast.shared.protocol import events, to_builtins
from holdfast.shared.protocol.fabric import HostTopology, Verdict
from holdfast.shared.protocol.requests import SlotState
from holdfast.shared.runtime import wall_clock
from tests.unit.console.audit.audit_images import DRIVE, PORT, drive, port

HOST = HostTopology(
    topology=Topology(
        (parse_function(PORT, port().config, None), parse_function(DRIVE, drive().config, PORT)), owned_ports=()
    )
)
HOUR = 3600


class AuditLog:
    """The events of a host whose kernel does the recoveries. Times are in seconds from now."""

    def __init__(self):
        self.events, self.now = [], wall_clock()

    def add(self, at_s, data, service="kernel", **fields):
        at = self.now + timedelta(seconds=at_s)
        event = events.Event(
            what=data.event_type,
            host="lab",
            port=PORT,
            service=service,
            seq=1,
            at=at,
            data=to_builtins(data),
            **fields,
        )
        self.events.append(event)

    def recover(self, *times_s, verdict=Verdict.KEPT, inside=None):
        for at_s in times_s:
            lease = {"lease": f"k-{len(self.events)}", "cause": "dpc"}
            self.add(at_s, events.RecoveryStarted(functions=(DRIVE,), enclosing_lease=inside), **lease)
            self.add(at_s + 0.5, events.RecoveryClosed(verdicts={str(DRIVE): verdict}), **lease)

    def leave(self, at_s, why="pciehp: Slot(41): Link Down"):
        self.add(at_s, events.LinkDown(slot=41, presence="present"))
        self.add(at_s, events.SlotChanged(slot=41, before=SlotState.ON, to=SlotState.OFF, why=why))

    def arrive(self, at_s, serial=1):
        identity = Identity(0x144D, 0xA808, 0x010802, 0, 0, serial)
        self.add(at_s, events.DeviceAdded(function=DRIVE, generation=1, why="", identity=identity, driver=None))

    async def read_events_newest_first(self, kinds, _ports=(), before_sequence=None, **_bounds):
        for sequence, event in reversed(list(enumerate(self.events))[:before_sequence]):
            if any(event.what.startswith(kind.rstrip("*")) for kind in kinds):
                yield sequence, event

    async def count(self):
        errors = await read_error_counts(self, HOST)
        return select_over_limit(errors.by_port[PORT], errors.limits, None) if PORT in errors.by_port else {}


@pytest.mark.parametrize(
    ("times_s", "count"),
    [
        pytest.param((-3000, -2000, -10), 3, id="within the period"),
        pytest.param((-3700, -2000, -10), 0, id="one is too old"),
        pytest.param((100, 200, 300), 3, id="the host's clock is ahead"),
        pytest.param((-100, 24 * HOUR, -50, -10), 0, id="the clock was set back by a day"),
        pytest.param((-300, -200, -1000, -900), 0, id="every boot starts at the same time"),
        pytest.param((24 * HOUR, 24 * HOUR + 10, 24 * HOUR + 20), 0, id="all are from before the clock was set back"),
    ],
)
async def test_period(times_s, count):
    log = AuditLog()
    log.recover(*times_s)
    assert sum((await log.count()).values()) == count


async def test_injected_errors_and_those_inside_a_hold_do_not_count():
    log = AuditLog()
    log.recover(-900, -800)
    log.add(-700, events.LeaseExecuted(sequence=0, operations=(), injected="DPC Software Trigger", by="operator"))
    log.recover(-699)
    log.recover(-600, inside="x-1")
    assert await log.count() == {}
    log.recover(-500)
    assert await log.count() == {ErrorKind.CONTAINMENT: 3}


@pytest.mark.parametrize("serial", [1, None])
async def test_card_that_the_kernel_removes_and_adds_again_counts_once_each_time(serial):
    log = AuditLog()
    log.arrive(-5 * HOUR, serial)
    for at_s, verdict in ((-900, Verdict.FAILED), (-800, None), (-700, None)):
        if verdict:
            log.recover(at_s, verdict=verdict)
        log.leave(at_s + 1)
        log.arrive(at_s + 3, serial)
    assert await log.count() == {ErrorKind.CONTAINMENT: 1, ErrorKind.LINK_DROP: 2}


async def test_power_cycles_through_the_kernel_are_no_link_drops():
    log = AuditLog()
    log.arrive(-5 * HOUR)
    log.recover(-1000, -950)
    for at_s in (-900, -800, -700):
        log.leave(at_s, why="removed by the kernel")
        log.arrive(at_s + 2)
    assert await log.count() == {}


@pytest.mark.parametrize(("old", "new", "count"), [(1, 1, 3), (1, 2, 0), (None, None, 0)])
async def test_count_follows_the_serial_number_through_a_long_absence(old, new, count):
    log = AuditLog()
    log.arrive(-5 * HOUR, old)
    log.recover(-900, -800, -700)
    log.leave(-600)
    log.arrive(-500, new)
    assert sum((await log.count()).values()) == count


async def test_link_change_that_hotplug_ignores_on_a_real_host_is_the_trace_of_a_reset():
    log = AuditLog()
    for at_s in (-900, -800, -700):
        ignored = events.SlotIgnored(slot=41, latched=0x100, reason=events.IgnoreReason.SAME_DEVICE, why="")
        log.add(at_s, ignored, service="hotplug")
    assert await log.count() == {}


async def test_recovery_that_is_stored_late_does_not_hide_the_earlier_ones():
    log = AuditLog()
    log.recover(-900, -800)
    log.add(-10, events.SlotChanged(slot=41, before=SlotState.ON, to=SlotState.ON, why=""))
    log.recover(-300)
    assert await log.count() == {ErrorKind.CONTAINMENT: 3}

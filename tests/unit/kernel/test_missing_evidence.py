"""A kernel log that is denied, or in which the firmware has left nothing: no false health, and a remedy."""

import asyncio
import errno

import pytest

from holdfast.services.console.commands.doctor import (
    _check_recovery_source,
    _check_unreported_containments,
    _read_recent_findings,
)
from holdfast.shared.client import read_host
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.requests import Inject, Injection
from tests.simulated import simulated

from .rig import CONTAINED, FAILED, PORT
from .switch_rig import DRIVE_PORT, forwarded

pytestmark = simulated()
RESTRICTED = {"sys/kernel/dmesg_restrict": "1"}


@pytest.mark.parametrize(
    ("code", "files", "remedy"),
    [
        (errno.EPERM, {}, "ProtectClock=no"),
        (errno.EPERM, {**RESTRICTED, "self/status": "CapEff:\t0000000400000000"}, "ProtectClock=no"),
        (errno.EPERM, {**RESTRICTED, "self/status": "CapEff:\t0000000000200000"}, "CAP_SYSLOG"),
        (errno.EPERM, {**RESTRICTED, "sys/kernel/printk_devkmsg": "off"}, "printk.devkmsg=off"),
        (errno.EACCES, {}, "SELinux"),
        (errno.ENOENT, {}, "PrivateDevices="),
    ],
)
async def test_doctor_names_the_setting_that_denies_the_log(stopped_rig, code, files, remedy):
    rig = stopped_rig
    for name, content in files.items():
        (rig.root / "proc" / name).parent.mkdir(exist_ok=True)
        (rig.root / "proc" / name).write_text(f"{content}\n")
    rig.log_error = OSError(code, "denied", "/dev/kmsg")
    await rig.start()
    rig.log(CONTAINED, FAILED)
    await asyncio.sleep(30)
    (check,) = _check_recovery_source(await rig.read_drivers())
    assert remedy in check.details
    assert (await rig.read_health(), rig.events_of(EventType.RECOVERY_STARTED)) == ("unknown", [])


async def check_containments(rig):
    reading = await read_host(rig.session)
    return await _check_unreported_containments(rig.session, reading.assess().ports, reading.observation.drivers)


@pytest.mark.parametrize("is_logged", [False, True])
async def test_containment_that_the_firmware_does_not_report(rig, is_logged):
    assert await check_containments(rig) == []
    rig.host.inject(Inject(what=Injection.DPC, target=PORT))
    if is_logged:
        rig.log(CONTAINED, FAILED)
    await asyncio.sleep(30)
    assert "failed" in await rig.read_health()
    assert len(rig.events_of(EventType.RECOVERY_STARTED)) == is_logged
    assert ["EDR" in check.details for check in await check_containments(rig)] == [True] * (not is_logged)


async def test_link_loss_without_a_log_line(rig):
    rig.host.inject(Inject(what=Injection.LINK_DOWN, target=PORT))
    await asyncio.sleep(30)
    assert ("failed" in await rig.read_health(), rig.events_of(EventType.RECOVERY_STARTED)) == (True, [])


@pytest.mark.parametrize("kind", ["", "uncor_"])
async def test_record_with_an_empty_status_is_a_finding(switch_rig, kind):
    for line in forwarded(DRIVE_PORT, 0, kind=kind):
        switch_rig.messages.printk(line)
    await asyncio.sleep(60)
    assert list(await _read_recent_findings(switch_rig.session, await switch_rig.session.host_topology())) == [
        ("firmware_false_alarm", str(DRIVE_PORT))
    ]
    assert await switch_rig.read_health() == "healthy"


async def test_containment_from_before_the_start_is_not_blamed_on_the_firmware(stopped_rig):
    stopped_rig.log(CONTAINED, FAILED)
    await asyncio.sleep(5)
    await stopped_rig.start()
    stopped_rig.host.inject(Inject(what=Injection.DPC, target=PORT))
    await asyncio.sleep(30)
    assert await check_containments(stopped_rig) == []

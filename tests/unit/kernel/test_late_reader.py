"""A recovery is recorded once, with its cause and result, however late the kernel service reads of it."""

import asyncio
import itertools
import json
import os
import signal

import pytest

from holdfast.services.console.commands.doctor import _check_recovery_source
from holdfast.services.laboratory.simulation.kernel.messages import BUFFER_MESSAGES, StreamName
from holdfast.shared.protocol import decode
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.runtime import cancel_and_wait, wall_clock
from tests.simulated import simulated

from .rig import CARD, CONTAINED, FAILED, FATAL, OTHER_CARD, PORT, RECOVERED, RECOVERY_S, recover, wait_until

pytestmark = simulated()
ONE = [(cause, result) for cause in ("dpc", "aer_fatal") for result in ("kept", "failed")]
HISTORIES = [(one,) for one in ONE] + list(itertools.product(ONE, repeat=2))


def list_recorded(rig):
    closed = (event for event in rig.events_of(EventType.RECOVERY_CLOSED) if event.service == "kernel")
    return [(event.cause, event.data["verdicts"].get(str(CARD))) for event in sorted(closed, key=lambda e: e.at)]


def overflow(rig, stream=StreamName.LOG):
    for _ in range(BUFFER_MESSAGES):
        rig.messages.send_noise(stream, OTHER_CARD)


async def list_unknown(rig):
    return [entry.function for entry in (await rig.read_drivers()).unknown]


# --- Late ---


@pytest.mark.parametrize("history", HISTORIES, ids=lambda history: "+".join(map(":".join, history)))
@pytest.mark.parametrize("has_new_uevents", [False, True], ids=["6.1", "6.18"])
@pytest.mark.parametrize("stop", [None, signal.SIGSTOP, signal.SIGKILL], ids=["prompt", "frozen", "killed"])
async def test_health_follows_the_last_result(protected, history, has_new_uevents, stop):
    rig = protected
    if stop:
        rig.process.send_signal(stop)
    for cause, result in history:
        await recover(rig, cause, result, has_new_uevents=has_new_uevents)
    if stop is signal.SIGKILL:
        await rig.start_kernel_service()
    rig.process.send_signal(signal.SIGCONT)
    assert (await rig.read_drivers()).failed == ((CARD,) if history[-1][1] == "failed" else ())
    await asyncio.sleep(30)
    assert await rig.read_health() == ("failed" if history[-1][1] == "failed" else "healthy")
    assert list_recorded(rig) == list(history)
    assert (await rig.fabric.list_leases()).leases == ()


@pytest.mark.parametrize(("rate", "stall_s"), [(0, 5), (100, 5), (300, 5), (300, 0), (1000, 2)])
async def test_failure_during_a_flood_while_the_fabric_stalls(protected, rate, stall_s):
    rig = protected

    async def flood():
        while rate:
            rig.messages.trace_error(OTHER_CARD, "Corrected", "Bad TLP")
            await asyncio.sleep(1 / rate)

    flooding = asyncio.create_task(flood())
    rig.log(CONTAINED)
    await asyncio.sleep(0.9)
    if stall_s:
        rig.host.processes["fabric"].send_signal(signal.SIGSTOP)
    await asyncio.sleep(max(stall_s - 0.2, 1))
    rig.log(FAILED)
    await asyncio.sleep(0.2)
    rig.host.processes["fabric"].send_signal(signal.SIGCONT)
    await cancel_and_wait(flooding)
    await asyncio.sleep(60)
    health = "degraded+failed" if rate else "failed"  # the flood makes its own card unstable
    assert (await rig.read_health(), list_recorded(rig)) == (health, [("dpc", "failed")])


async def test_query_reads_the_log_before_it_answers(rig):
    rig.messages.kmsg.frozen_until = float("inf")
    rig.log(CONTAINED)
    assert (await rig.read_drivers()).recovering == (CARD,)
    rig.log(FAILED)
    assert (await rig.read_drivers()).failed == (CARD,)


async def test_times_and_duration_are_the_kernels(rig):
    rig.process.send_signal(signal.SIGSTOP)
    before = wall_clock()
    await recover(rig)
    await asyncio.sleep(3)
    rig.process.send_signal(signal.SIGCONT)
    await asyncio.sleep(3)
    (started,), (closed,) = rig.events_of(EventType.RECOVERY_STARTED), rig.events_of(EventType.RECOVERY_CLOSED)
    times = [(event.at - before).total_seconds() for event in (started, closed)]
    assert (*times, closed.data["took_s"]) == pytest.approx((0, RECOVERY_S, RECOVERY_S), abs=0.002)


# --- Restarts ---


@pytest.mark.parametrize("killed_after_s", [0, 0.0005, 0.002, 0.1, RECOVERY_S + 0.0005, 0.5, 3])
async def test_recovery_is_stored_once_whenever_the_service_is_killed(rig, killed_after_s):
    recovery = asyncio.create_task(recover(rig))
    await asyncio.sleep(killed_after_s)
    rig.process.send_signal(signal.SIGKILL)
    await recovery
    await rig.start_kernel_service()
    await asyncio.sleep(10)
    rig.events[:] = (decode(stored.data, Event) for stored in rig.server.events)
    assert list_recorded(rig) == [("dpc", "failed")]
    assert len(rig.events_of(EventType.CONTAINMENT_ENTERED)) == len(rig.events_of(EventType.RECOVERY_STARTED)) == 1


def count_stored(rig):
    stored = [decode(event.data, Event).what for event in rig.server.events]
    return [
        stored.count(kind)
        for kind in (EventType.CONTAINMENT_ENTERED, EventType.RECOVERY_STARTED, EventType.RECOVERY_CLOSED)
    ]


@pytest.mark.parametrize("killed_after_s", [0, 0.0005, 0.002, 0.1, 0.3, RECOVERY_S + 0.0005, 0.5, 3])
async def test_recovery_is_stored_once_after_jetstream_has_forgotten_its_ids(rig, killed_after_s):
    recovery = asyncio.create_task(recover(rig))
    await asyncio.sleep(killed_after_s)
    rig.process.send_signal(signal.SIGKILL)
    await recovery
    await asyncio.sleep(601)
    rig.server._dedup_ids.clear()
    await rig.start_kernel_service()
    await asyncio.sleep(10)
    containments, *others = count_stored(rig)
    # The service may die between marking the event and sending it. After so long, a duplicate is the greater harm.
    assert containments == 1 or (containments, killed_after_s) == (0, 0)
    assert others == [1, 1]


async def test_recovery_that_nats_has_not_stored_is_published_however_late(rig):
    rig.server.stop()
    await recover(rig)
    await asyncio.sleep(1)
    rig.process.send_signal(signal.SIGKILL)
    rig.server.start()
    await asyncio.sleep(601)
    await rig.start_kernel_service()
    await asyncio.sleep(10)
    assert count_stored(rig) == [1, 1, 1]


async def test_failure_outlasts_the_service_until_the_driver_is_bound_again(rig):
    await recover(rig)
    await rig.process.stop(10)
    await rig.start_kernel_service()
    assert (await rig.read_drivers()).failed == (CARD,)

    await rig.process.stop(10)
    rig.bind()
    await rig.start_kernel_service()
    assert await rig.read_health() == "healthy"


async def test_failure_and_a_bind_in_an_unknown_order_are_neither_failed_nor_healthy(rig):
    rig.process.send_signal(signal.SIGSTOP)
    await recover(rig)
    rig.bind()
    rig.messages.send_uevent("bind", CARD)
    rig.process.send_signal(signal.SIGCONT)
    await asyncio.sleep(1)
    assert (await rig.read_health(), list_recorded(rig)) == ("unknown", [("dpc", "failed")])
    await recover(rig, result="kept")
    assert await rig.read_health() == "healthy"


async def test_recovery_before_the_first_start_is_never_healthy_and_not_published_again(stopped_rig):
    await recover(stopped_rig)
    await stopped_rig.start()
    await asyncio.sleep(5)
    assert await stopped_rig.read_health() != "healthy"
    assert list_recorded(stopped_rig) == []


# --- Bad input ---


async def test_position_and_failures_of_an_earlier_boot_are_discarded(rig):
    rig.log(*["an unrelated line"] * 100)
    await recover(rig)
    await rig.process.stop(10)
    rig.boot("second")
    rig.events.clear()
    await rig.start_kernel_service()
    assert (await rig.read_drivers()).failed == ()
    await recover(rig, "aer_fatal")
    assert (await rig.read_health(), list_recorded(rig)) == ("failed", [("aer_fatal", "failed")])


@pytest.mark.parametrize("name", ["recoveries.json", "failed-drivers.json"])
async def test_damaged_state_file_is_not_healthy(rig, name):
    await recover(rig)
    await rig.process.stop(10)
    (rig.settings.run_dir / name).write_text('{"version": 1, "boot')
    await rig.start_kernel_service()
    assert await rig.read_health() != "healthy"


async def test_lines_from_user_space_neither_invent_nor_clear_a_failure(rig):
    def write_as_user(*texts):
        for text in texts:
            rig.messages.printk(f"pcieport {PORT}: {text}", priority=12)

    write_as_user(CONTAINED, FAILED)
    assert (await rig.read_health(), list_recorded(rig)) == ("healthy", [])
    await recover(rig)
    write_as_user(CONTAINED, RECOVERED)
    assert (await rig.read_health(), list_recorded(rig)) == ("failed", [("dpc", "failed")])


async def test_unreadable_log_is_unknown_until_it_can_be_read(stopped_rig):
    rig = stopped_rig
    rig.log_error = PermissionError(1, "Operation not permitted", "/dev/kmsg")
    await rig.start()
    (check,) = _check_recovery_source(await rig.read_drivers())
    assert (await rig.read_health(), check.status, "/dev/kmsg" in check.details) == ("unknown", "unknown", True)

    rig.log_error = None
    await asyncio.sleep(11)
    (check,) = _check_recovery_source(await rig.read_drivers())
    assert (await rig.read_health(), check.status, "/dev/kmsg" in check.details) == ("healthy", "ok", True)


@pytest.mark.parametrize(
    ("has_recovery", "loses_uevents", "unknown"),
    [(False, False, []), (True, False, [CARD]), (False, True, [CARD, OTHER_CARD])],
    ids=["no uevent of a recovery", "a uevent of a recovery", "uevents were lost too"],
)
async def test_wrapped_log_is_unknown_where_a_recovery_may_have_run(rig, has_recovery, loses_uevents, unknown):
    rig.bind(OTHER_CARD)
    await rig.read_drivers()
    rig.process.send_signal(signal.SIGSTOP)
    if has_recovery:
        await recover(rig)
    if loses_uevents:
        overflow(rig, StreamName.UEVENTS)
        overflow(rig, StreamName.UEVENTS)
    overflow(rig)
    rig.log("an unrelated line")
    rig.process.send_signal(signal.SIGCONT)
    await asyncio.sleep(5)
    assert (await list_unknown(rig), list_recorded(rig)) == (unknown, [])
    assert await rig.read_health() == ("unknown" if unknown else "healthy")


async def test_log_that_wrapped_while_the_service_was_dead_is_unknown_until_acknowledged(rig):
    await rig.process.stop(10)
    await recover(rig)
    overflow(rig)
    await rig.start_kernel_service()
    await asyncio.sleep(1)
    await rig.process.stop(10)
    await rig.start_kernel_service()
    assert await list_unknown(rig) == [CARD]
    (rig.settings.run_dir / "unknown-drivers.json").unlink()
    assert await rig.read_health() == "healthy"


async def test_recovery_without_a_result_is_unknown_once_the_kernel_is_idle(rig):
    rig.log(CONTAINED)
    await asyncio.sleep(120)
    assert (await rig.read_health(), list_recorded(rig)) == ("degraded", [])
    rig.is_recovering = False
    await wait_until(lambda: list_recorded(rig))
    assert (await rig.read_health(), list_recorded(rig)) == ("unknown", [("dpc", None)])
    assert rig.events_of(EventType.CONTAINMENT_RELEASED) == []


async def test_nvme_controller_that_died_after_a_successful_recovery_is_failed(rig):
    await recover(rig, result="kept")
    controller = rig.add_drive() / "nvme/nvme0"
    for state, health in (("live", "healthy"), ("dead", "failed")):
        (controller / "state").write_text(f"{state}\n")
        assert await rig.read_health() == health


def store_failures_of_an_earlier_release(rig, *functions):
    file = rig.settings.run_dir / "failed-drivers.json"
    file.parent.mkdir()
    file.write_text(json.dumps({str(one): (rig.sysfs_dir(one) / "driver").lstat().st_ino for one in functions}))
    os.utime(file, (wall_clock().timestamp(),) * 2)


@pytest.mark.parametrize("result", [None, "failed", "successful"])
async def test_upgrade_keeps_a_failure_that_is_newer_than_the_log(stopped_rig, result):
    stopped_rig.messages.printk(f"pci {CARD}: [144d:a808] type 00 class 0x010802")
    if result:
        stopped_rig.log(CONTAINED, f"AER: device recovery {result}")
    await asyncio.sleep(1)
    store_failures_of_an_earlier_release(stopped_rig, CARD)
    await stopped_rig.start()
    assert await stopped_rig.read_health() == "failed"


@pytest.mark.parametrize(("fails_again", "health"), [(False, "healthy"), (True, "unknown")])
async def test_upgrade_of_a_repaired_host_reads_only_later_failures(stopped_rig, fails_again, health):
    await recover(stopped_rig)
    stopped_rig.bind()
    await asyncio.sleep(1)
    store_failures_of_an_earlier_release(stopped_rig)
    await asyncio.sleep(1)
    if fails_again:
        await recover(stopped_rig)
    await stopped_rig.start()
    assert await stopped_rig.read_health() == health


@pytest.mark.system  # a long simulation
async def test_series_of_recoveries_does_not_queue_up_while_the_fabric_is_down(rig):
    await rig.host.processes["fabric"].stop(10)
    for _ in range(150):
        rig.log(CONTAINED, RECOVERED)
        await asyncio.sleep(0.1)
    await asyncio.sleep(15)
    assert len(list_recorded(rig)) == 150
    assert len(json.loads((rig.settings.run_dir / "recoveries.json").read_text())["tracker"]["recoveries"]) == 1


async def test_recovery_is_not_published_again_although_its_devices_were_not_recorded(rig):
    await rig.process.stop(10)
    await rig.host.processes["fabric"].stop(10)
    rig.spawn_kernel_service()
    await recover(rig)
    await asyncio.sleep(30)
    await rig.process.stop(10)
    await rig.host.launch_service("fabric").wait_ready()
    await rig.start_kernel_service()
    await asyncio.sleep(10)
    assert len(rig.events_of(EventType.RECOVERY_CLOSED)) == 1


async def test_damaged_list_of_failures_is_replaced(rig):
    await rig.process.stop(10)
    (rig.settings.run_dir / "failed-drivers.json").write_text("")
    await rig.start_kernel_service()
    (rig.settings.run_dir / "unknown-drivers.json").unlink()
    await rig.process.stop(10)
    await rig.start_kernel_service()
    assert await rig.read_health() == "healthy"


async def test_event_that_nats_has_confirmed_late_is_not_published_again(rig):
    rig.server.stop()
    rig.log(CONTAINED)
    await asyncio.sleep(0.5)
    rig.server.start()
    await asyncio.sleep(10)
    rig.process.send_signal(signal.SIGKILL)
    rig.log(RECOVERED)
    await asyncio.sleep(601)
    rig.server._dedup_ids.clear()
    await rig.start_kernel_service()
    await asyncio.sleep(10)
    assert count_stored(rig) == [1, 1, 1]


# --- Results that the log cannot assign ---


async def test_success_that_overlaps_a_failure_has_no_verdict(protected):
    rig = protected
    rig.log(CONTAINED)
    rig.log(FATAL, function=CARD)
    rig.log(FAILED, RECOVERED)
    await asyncio.sleep(30)
    assert dict(list_recorded(rig)) == {"dpc": "failed", "aer_fatal": None}
    assert (await rig.read_drivers()).failed == (CARD,)


@pytest.mark.parametrize(("state", "verdicts"), [("live", ["kept", "kept"]), ("dead", [None, "failed"])])
async def test_earlier_recovery_of_a_series_is_not_kept_if_the_driver_has_given_up(rig, state, verdicts):
    (rig.add_drive() / "nvme/nvme0/state").write_text(state)
    rig.process.send_signal(signal.SIGSTOP)
    for _ in verdicts:
        await recover(rig, "dpc", "kept")
    rig.process.send_signal(signal.SIGCONT)
    await asyncio.sleep(30)
    assert [verdict for _, verdict in list_recorded(rig)] == verdicts


async def test_recovery_is_not_kept_on_the_evidence_of_a_later_driver(rig):
    rig.add_drive()
    rig.process.send_signal(signal.SIGSTOP)
    await recover(rig, "dpc", "kept")
    rig.bind()
    rig.process.send_signal(signal.SIGCONT)
    await asyncio.sleep(30)
    assert list_recorded(rig) == [("dpc", None)]

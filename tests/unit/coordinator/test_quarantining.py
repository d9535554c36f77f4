"""A port that does not come up is retried under the same lease and then quarantined, even across a crash."""

import asyncio

import msgspec
import pytest

from holdfast.services.coordinator.sessions.journal import new_journal_record
from holdfast.shared.pcie import Address, RegisterValue
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.events import Event
from holdfast.shared.protocol.fabric import Operation, Verdict
from holdfast.shared.protocol.records import RecoveryRecord, RecoveryState, Step
from holdfast.shared.protocol.requests import Cause, ChannelState, DriverCall, DriverStep, Vote
from tests.unit.fabric.fake_hardware import (
    CARD,
    DOWN,
    DPC,
    DPC_STATUS,
    LINK_CONTROL,
    NESTED,
    ROOT,
    SLOT_CONTROL,
)
from tests.unit.recovery.scripted_hardware import (
    BRIDGE_CONTROL,
    COMMAND,
    COMMAND_VALUE,
    DISABLE,
    OUT_OF_BAND,
    SBR,
    TRIGGER,
)

from .session_bench import SessionBench

pytestmark = pytest.mark.virtual_time

BOTH = [CARD, NESTED]
NEVER = 1e9
RESET_AGAIN = f"write {DOWN} {BRIDGE_CONTROL:#x} {SBR:#x}"
RETRIES = ("reset", "release")


def never_ready_bench() -> SessionBench:
    """Return a bench whose devices below 02:00.0 never respond after the reset of 00:01.0."""
    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    rig.bench.ready_s = dict.fromkeys(BOTH, NEVER)
    return rig


def perm_failures(rig: SessionBench) -> list[Address]:
    return [call.function for call in rig.calls if call.channel is ChannelState.PERM_FAILURE]


def assert_quarantined(rig: SessionBench, port: Address) -> None:
    """Assert that the port is held down, its drivers were notified, and the close named the quarantine."""
    closes = [line for line in rig.transcript if line.startswith("close")]
    assert closes[-1].startswith(f"close, quarantine {port}: ")
    held = rig.bench.get(port, DPC_STATUS) & TRIGGER or rig.bench.get(port, LINK_CONTROL) & DISABLE
    assert held
    assert not rig.bench.get(port, BRIDGE_CONTROL) & SBR
    since = rig.transcript[rig.transcript.index("journal quarantine") :]
    assert f"write {port} {LINK_CONTROL:#x} 0x0" not in since, "it was let up in between"
    assert not [line for line in since if line.startswith(f"write {port} {DPC_STATUS:#x}")]
    assert perm_failures(rig) == BOTH
    assert rig.called(DriverStep.SLOT_RESET) == rig.called(DriverStep.RESUME) == []
    last = rig.records[-1]
    assert last.state is RecoveryState.CLOSED
    assert [last.verdicts[str(function)] for function in BOTH] == [Verdict.QUARANTINED] * 2
    assert last.verdicts[str(ROOT)] is Verdict.KEPT


async def test_unresponsive_port_is_retried_twice_then_quarantined() -> None:
    rig = never_ready_bench()
    start = asyncio.get_running_loop().time()
    await rig.session().run()
    assert asyncio.get_running_loop().time() - start > 3 * rig.settings.ready_s + 1 + 2
    assert rig.transcript.count(RESET_AGAIN) == 2
    assert_quarantined(rig, DOWN)
    assert rig.records[-1].why == "3 consecutive recovery attempts failed"


async def test_p3_successful_retry_is_invisible_to_drivers() -> None:
    rig = never_ready_bench()
    rig.bench.scheduled.append((rig.settings.ready_s + 0.8, rig.bench.ready_s.clear))
    await rig.session().run()
    assert rig.transcript.count(RESET_AGAIN) == 1
    assert "close" in rig.transcript
    for step in (DriverStep.ERROR_DETECTED, DriverStep.SLOT_RESET, DriverStep.RESUME):
        assert rig.called(step) == BOTH
    assert set(rig.records[-1].verdicts.values()) == {Verdict.KEPT}


async def test_p3_link_drop_after_restore_is_retried_before_resume() -> None:
    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    rig.bench.link_up_s = 0.0
    falls = [lambda: rig.bench.take_down(DOWN)]
    record = rig.publish_event

    def drop_link_at_verify(event: Event, _identity: str = "") -> None:
        if event.data.get("step") == Step.VERIFY and falls:
            falls.pop()()
        record(event)

    rig.publish_event = drop_link_at_verify  # type: ignore[method-assign]
    await rig.session().run()
    assert rig.transcript.count(RESET_AGAIN) == 1
    assert rig.bench.get(CARD, COMMAND) == COMMAND_VALUE
    first = rig.transcript.index(f"slot_reset {CARD} normal")
    assert rig.transcript.index(RESET_AGAIN) < first
    assert rig.called(DriverStep.SLOT_RESET) == rig.called(DriverStep.RESUME) == BOTH
    assert set(rig.records[-1].verdicts.values()) == {Verdict.KEPT}


async def test_p8_card_pulled_between_attempts_stops_retries() -> None:
    rig = never_ready_bench()
    pulled_at = rig.settings.ready_s + 0.4  # the wait for another try has begun
    rig.bench.scheduled.append((pulled_at, lambda: rig.bench.pull_card(DOWN)))
    start = asyncio.get_running_loop().time()
    await rig.session().run()
    assert RESET_AGAIN not in rig.transcript
    assert rig.transcript[-2:] == ["close", "journal closed"]
    assert asyncio.get_running_loop().time() - start < pulled_at + rig.settings.link_s + 0.4


async def test_link_that_never_trains_is_not_retried() -> None:
    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    rig.bench.stuck = {DOWN}
    await rig.session().run()
    assert RESET_AGAIN not in rig.transcript
    assert "close" in rig.transcript
    assert perm_failures(rig) == BOTH


async def test_port_with_a_recovered_sibling_is_not_reset_again() -> None:
    rig = never_ready_bench()
    del rig.bench.ready_s[CARD]
    await rig.session().run()
    assert RESET_AGAIN not in rig.transcript
    assert "close" in rig.transcript
    assert rig.called(DriverStep.RESUME) == [CARD]
    assert perm_failures(rig) == [NESTED]


@pytest.mark.parametrize(
    "steps", [*((step, 2) for step in RETRIES), ("quarantine", 1), ("slot_reset", 1), ("close", 1)]
)
async def test_p2_successor_continues_retries_and_quarantine(steps: tuple[str, int]) -> None:
    """The coordinator dies before it enters `step` for the n-th time. The journal holds the counts."""

    step, times = steps
    rig = never_ready_bench()
    left = times
    put = rig.put_if_owner

    async def dies(key: str, record: RecoveryRecord, event: Event | None = None) -> None:
        nonlocal left
        before = rig.records[-1].step if rig.records else ""
        if record.step == step and before != step and left:
            left -= 1
            rig.stop_before = step if not left else ""
        await put(key, record, event)

    rig.put_if_owner = dies  # type: ignore[method-assign,assignment]
    await rig.session().run()
    assert not left
    assert not [line for line in rig.transcript if line.startswith("close")], "the first one dies before"
    rig.stop_before = ""
    await rig.session(rig.records[-1]).run()
    assert_quarantined(rig, DOWN)
    assert rig.called(DriverStep.ERROR_DETECTED) == [*BOTH, *BOTH], "once frozen, once as permanent failure"


async def test_storm_holds_link_down_before_any_driver_call() -> None:
    rig = SessionBench(cause=Cause.AER_FATAL)
    record = msgspec.structs.replace(new_journal_record(rig.lease), quarantine=(ROOT,), why="6 recoveries within 30 s")
    await rig.session(record).run()
    assert_quarantined(rig, ROOT)
    assert rig.bench.get(ROOT, LINK_CONTROL) & DISABLE
    assert rig.transcript.index("journal quarantine") == 0
    disabled = next(
        index for index, line in enumerate(rig.transcript) if line.startswith(f"write {ROOT} {LINK_CONTROL:#x}")
    )
    assert disabled < next(index for index, line in enumerate(rig.transcript) if line.startswith("error_detected"))


async def test_link_is_disabled_before_bus_reset_is_cleared() -> None:
    rig = SessionBench(cause=Cause.AER_FATAL)
    rig.bench.set(ROOT, BRIDGE_CONTROL, SBR)
    await rig.session(msgspec.structs.replace(new_journal_record(rig.lease), quarantine=(ROOT,), why="a storm")).run()
    assert_quarantined(rig, ROOT)
    writes = [line for line in rig.transcript if line.startswith("write")]
    assert writes == [
        f"write {ROOT} {LINK_CONTROL:#x} {DISABLE:#x}",
        f"write {ROOT} {BRIDGE_CONTROL:#x} 0x0",
    ]


async def test_storm_leaves_contained_port_contained() -> None:
    rig = SessionBench()
    rig.bench.trigger_dpc(ROOT)
    await rig.session(msgspec.structs.replace(new_journal_record(rig.lease), quarantine=(ROOT,), why="a storm")).run()
    assert_quarantined(rig, ROOT)
    assert rig.bench.get(ROOT, DPC_STATUS) & TRIGGER
    assert not [line for line in rig.transcript if line.startswith("write")]


@pytest.mark.parametrize("contained", [True, False])
async def test_p8_storm_on_removed_card_does_not_quarantine(contained: bool) -> None:
    rig = SessionBench(cause=Cause.DPC if contained else Cause.AER_FATAL)
    rig.bench.set(ROOT, SLOT_CONTROL, rig.bench.get(ROOT, SLOT_CONTROL) | OUT_OF_BAND)
    if contained:
        rig.bench.trigger_dpc(ROOT)
    rig.bench.pull_card(ROOT)
    await rig.session(msgspec.structs.replace(new_journal_record(rig.lease), quarantine=(ROOT,), why="a storm")).run()
    assert rig.transcript[-2:] == ["close", "journal closed"]
    assert not rig.bench.get(ROOT, DPC_STATUS) & TRIGGER
    assert not rig.bench.get(ROOT, LINK_CONTROL) & DISABLE
    assert perm_failures(rig) == BOTH


@pytest.mark.parametrize("contained", [True, False])
async def test_p2_firmware_first_quarantine_uses_link_disable(
    contained: bool,
) -> None:
    rig = SessionBench(cause=Cause.EDR)
    rig.bench.topology = msgspec.structs.replace(rig.bench.topology, firmware_first=True)
    rig.bench.set(ROOT, DPC + reg.DPC_CAPABILITIES.offset, int(reg.DpcCapabilities.SOFTWARE_TRIGGERING))
    rig.bench.set(ROOT, DPC + reg.DPC_CONTROL.offset, int(reg.DpcControl.TRIGGER_ON_FATAL))
    if contained:
        rig.bench.trigger_dpc(ROOT)
    else:
        rig.bench.break_link(ROOT)
    await rig.session(msgspec.structs.replace(new_journal_record(rig.lease), quarantine=(ROOT,), why="a storm")).run()
    writes = [line for line in rig.transcript if line.startswith("write")]
    released = [f"write {ROOT} {DPC_STATUS:#x} {TRIGGER | reg.DpcStatus.INTERRUPT:#x}"]
    assert writes == [f"write {ROOT} {LINK_CONTROL:#x} {DISABLE:#x}", *(released if contained else [])]
    assert not rig.bench.get(ROOT, DPC_STATUS) & TRIGGER
    assert rig.bench.get(ROOT, LINK_CONTROL) & DISABLE
    assert rig.records[-1].verdicts[str(CARD)] is Verdict.QUARANTINED


async def test_firmware_owned_containment_is_kept_and_link_disabled() -> None:
    rig = SessionBench(cause=Cause.EDR)
    rig.bench.topology = msgspec.structs.replace(rig.bench.topology, firmware_first=True)
    rig.lease = msgspec.structs.replace(rig.lease, firmware_owned=True)
    rig.bench.trigger_dpc(ROOT)
    await rig.session(msgspec.structs.replace(new_journal_record(rig.lease), quarantine=(ROOT,), why="a storm")).run()
    writes = [line for line in rig.transcript if line.startswith("write")]
    assert writes == [f"write {ROOT} {LINK_CONTROL:#x} {DISABLE:#x}"]
    assert rig.bench.get(ROOT, DPC_STATUS) & TRIGGER


@pytest.mark.parametrize(("enabled", "holds"), [(True, "dpc"), (False, "link_disable")], ids=["on", "off"])
async def test_quarantine_uses_dpc_software_trigger_if_enabled(enabled: bool, holds: str) -> None:
    rig = SessionBench(cause=Cause.AER_FATAL)
    control = DPC + reg.DPC_CONTROL.offset
    rig.bench.set(ROOT, DPC + reg.DPC_CAPABILITIES.offset, int(reg.DpcCapabilities.SOFTWARE_TRIGGERING))
    rig.bench.set(ROOT, control, int(reg.DpcControl.TRIGGER_ON_FATAL) if enabled else 0)
    access = rig.bench._access

    def contains(operation: Operation) -> RegisterValue:
        if operation.offset == control and operation.value & reg.DpcControl.SOFTWARE_TRIGGER:
            rig.bench.trigger_dpc(ROOT)
        return access(operation)

    rig.bench._access = contains  # type: ignore[method-assign]
    await rig.session(msgspec.structs.replace(new_journal_record(rig.lease), quarantine=(ROOT,), why="a storm")).run()
    assert_quarantined(rig, ROOT)
    contained = bool(rig.bench.get(ROOT, DPC_STATUS) & TRIGGER)
    disabled = bool(rig.bench.get(ROOT, LINK_CONTROL) & DISABLE)
    assert (contained, disabled) == (holds == "dpc", holds == "link_disable")


async def test_link_that_came_up_before_close_is_held_down_again() -> None:
    rig = SessionBench(cause=Cause.AER_FATAL)
    let_go = [lambda: rig.bench.set(ROOT, LINK_CONTROL, 0)]

    def lets_go(call: DriverCall) -> None:
        if call.channel is ChannelState.PERM_FAILURE and let_go:
            let_go.pop()()

    rig.before_call = lets_go
    await rig.session(msgspec.structs.replace(new_journal_record(rig.lease), quarantine=(ROOT,), why="a storm")).run()
    assert len([line for line in rig.transcript if line.startswith("close")]) == 2
    assert_quarantined(rig, ROOT)


async def test_p3_quarantine_release_resumes_without_error_detected() -> None:
    rig = SessionBench(cause=Cause.QUARANTINE_RELEASE)
    rig.bench.trigger_dpc(ROOT)
    rig.votes = {(CARD, DriverStep.SLOT_RESET): Vote.NO_HANDLER}
    await rig.session().run()
    assert rig.called(DriverStep.ERROR_DETECTED) == []
    assert rig.called(DriverStep.SLOT_RESET) == BOTH
    assert rig.called(DriverStep.UNBIND) == rig.called(DriverStep.BIND) == [CARD]
    assert rig.called(DriverStep.RESUME) == [NESTED]
    verdicts = rig.records[-1].verdicts
    assert (verdicts[str(CARD)], verdicts[str(NESTED)]) == (Verdict.REBOUND, Verdict.KEPT)
    assert Step.RESET not in [record.step for record in rig.records]

"""A port that does not recover is tried three times under one mask, and then quarantined until it is released."""

import signal
from typing import Any, Final

import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.pcie.registers import LINK_STATUS, LinkStatus
from holdfast.shared.protocol import Reason, Refused, subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Quarantine, hash_client_key
from holdfast.shared.protocol.requests import (
    Accepted,
    AcceptReply,
    Cause,
    Hold,
    PlanReply,
    PlanReset,
    Recover,
    ReleaseQuarantine,
    ResetMethod,
)
from tests.integration.bench import Bench, simulated_stack_fixture
from tests.integration.campaign import some_of
from tests.integration.invariants import (
    assert_p1_mask_before_reset,
    assert_p6_no_overlap,
    opened_leases,
    read_enables,
    verdicts,
)
from tests.simulated import simulated
from tests.topologies import slot

pytestmark = simulated("module")

STORM_LIMIT: Final = 3  # more recoveries than this are a storm
PORTS: Final = tuple(range(1, 8))


# Each test has its own port. The storm limit is low.
bench = simulated_stack_fixture(
    "".join(slot(number, dpc=bool(number % 2)) for number in PORTS),
    storm_recoveries=STORM_LIMIT,
    storm_s=3600,
    ready_s=2,
    link_s=1,
)


def port_of(number: int) -> str:
    return f"0000:00:{number:02x}.0"


def card_of(number: int) -> str:
    return f"0000:{number:02x}:00.0"


async def send_request(bench: Bench, verb: str, message: Any) -> Accepted | Refused:
    reply = await bench.request(subjects.coordinator(bench.host, verb), message, AcceptReply)
    assert isinstance(reply, Accepted | Refused)
    return reply


async def inject_fatal_error(bench: Bench, number: int) -> int:
    """Trigger a recovery through DPC or AER, and return the index of its first event."""
    since = bench.mark()
    if number % 2:
        await bench.inject("dpc", port_of(number), reason="uncorrectable")
    else:
        await bench.inject("error", card_of(number), names=["MalfTLP"])
    return since


async def wait_for_verdict(bench: Bench, number: int, since: int) -> tuple[str, str]:
    """Wait for the first recovery after `since`, and return its lease and the card's verdict."""
    started = await bench.wait_event(EventType.RECOVERY_STARTED, port_of(number), since=since)
    record = await bench.wait_closed(port_of(number), started.lease)
    return record.lease, verdicts(record)[card_of(number)]


async def quarantine_of(bench: Bench, number: int) -> Quarantine | None:
    quarantines = (await bench.leases()).quarantines
    return next((quarantine for quarantine in quarantines if str(quarantine.port) == port_of(number)), None)


async def link_is_down(bench: Bench, number: int) -> bool:
    express = (await bench.topology()).get(Address.parse(port_of(number))).capabilities.express
    return not ((await bench.read(port_of(number), LINK_STATUS, express)) or 0) & LinkStatus.LINK_ACTIVE


async def assert_quarantined(bench: Bench, number: int, since: int) -> None:
    """Assert that the port is quarantined: check its record, its link, the driver calls and the registry."""
    entered = await bench.wait_event(EventType.QUARANTINE_ENTERED, port_of(number), since=since)
    assert entered.data["held_by"] == ("dpc" if number % 2 else "link_disable")
    assert await quarantine_of(bench, number) is not None
    assert await link_is_down(bench, number)
    # The journal is readable before its events arrive, so events of this and the previous recovery may be late.
    await bench.wait_event(EventType.RECOVERY_CLOSED, port_of(number), since=since, lease=entered.lease)
    events = [event for event in bench.events(EventType.RECOVERY_VOTE, since=since) if event.lease == entered.lease]
    steps = [event.data["step"] for event in events if str(event.data["function"]) == card_of(number)]
    assert "perm_failure" in steps
    assert "resume" not in steps

    async def has_failed() -> bool | None:
        return (await bench.registry())[card_of(number)].channel == "perm_failure" or None

    await bench.eventually(has_failed, "the registry knows")
    assert (await bench.registry())[card_of(number)].present
    assert not bench.events(EventType.DEVICE_REMOVED, port_of(number), since)


async def release_quarantine(bench: Bench, number: int) -> str:
    """Release the quarantine, and return the card's verdict."""
    since = bench.mark()
    reply = await send_request(
        bench, "lift", ReleaseQuarantine(port=Address.parse(port_of(number)), requested_by="the test")
    )
    assert isinstance(reply, Accepted), reply
    record = await bench.wait_closed(port_of(number), reply.lease)
    assert await quarantine_of(bench, number) is None
    started = await bench.wait_event(EventType.RECOVERY_STARTED, port_of(number), since=since)
    assert (started.cause, started.data["evidence"]) == ("lift", {"by": "the test"})
    return verdicts(record)[card_of(number)]


async def assert_restored(
    bench: Bench, since: int, before: dict[str, int | None], number: int, generation: int
) -> None:
    """Assert P1, P2, P3 and P6 over all events after `since`, from the first mask to the last unmask."""
    topology = await bench.topology()

    async def is_restored() -> bool | None:
        device = (await bench.registry())[card_of(number)]
        restored = await read_enables(bench, [Address.parse(port_of(number))]) == before
        return (device.channel == "normal" and restored) or None

    await bench.eventually(is_restored, "P2: the enables that were found first")
    device = (await bench.registry())[card_of(number)]
    assert (device.present, device.generation) == (True, generation), "P3"
    events = bench.events(since=since)
    assert_p1_mask_before_reset(events, topology)
    assert_p6_no_overlap(events, topology)


async def enables_and_generation(bench: Bench, number: int) -> tuple[dict[str, int | None], int]:
    device = (await bench.registry())[card_of(number)]
    return await read_enables(bench, [Address.parse(port_of(number))]), device.generation


def failed_attempts(bench: Bench, number: int, since: int) -> list[str]:
    events = bench.events(EventType.RECOVERY_PROGRESS, port_of(number), since)
    return [event.data["why"] for event in events if event.data["step"] == "reset" and event.data.get("why")]


async def has_failed_attempt(bench: Bench, number: int, since: int) -> bool | None:
    return bool(failed_attempts(bench, number, since)) or None


@pytest.mark.parametrize("number", some_of([pytest.param(1, id="with_dpc"), pytest.param(2, id="without_dpc")], 0))
async def test_p2_p3_dead_device_is_retried_quarantined_and_kept_on_release(bench: Bench, number: int) -> None:
    before, generation = await enables_and_generation(bench, number)
    await bench.inject("slow_ready", port_of(number), for_s=3600.0)
    since = await inject_fatal_error(bench, number)
    assert (await wait_for_verdict(bench, number, since))[1] == "quarantined"
    assert [why.split(";")[0] for why in failed_attempts(bench, number, since)] == [
        "attempt 1 of 3 failed",
        "attempt 2 of 3 failed",
    ]
    assert len(opened_leases(bench, since, port_of(number))) == 1, "all tries are under one mask"
    await assert_quarantined(bench, number, since)

    for verb, message in (
        ("hold", Hold(port=Address.parse(port_of(number)), client=hash_client_key("a key"))),
        ("hold", Hold(port=Address.parse(card_of(number)), client=hash_client_key("a key"))),
    ):
        refused = await send_request(bench, verb, message)
        assert isinstance(refused, Refused)
        assert refused.reason is Reason.QUARANTINED
    request = PlanReset(function=Address.parse(card_of(number)), method=ResetMethod.BUS)
    planned = await bench.request(subjects.coordinator(bench.host, "plan"), request, PlanReply)
    assert isinstance(planned, Refused), "nothing is planned that would be refused"
    assert planned.reason is Reason.QUARANTINED
    await bench.inject("slow_ready", port_of(number))
    assert await release_quarantine(bench, number) == "kept"
    await assert_restored(bench, since, before, number, generation)


async def test_release_of_a_port_without_quarantine_is_refused(bench: Bench) -> None:
    since = bench.mark()
    for address in (port_of(5), card_of(5)):
        assert isinstance(await send_request(bench, "lift", ReleaseQuarantine(port=Address.parse(address))), Refused)
    assert not opened_leases(bench, since, port_of(5))


async def test_p3_link_stable_on_second_attempt_is_kept_under_the_same_lease(bench: Bench) -> None:
    number = 3
    before, generation = await enables_and_generation(bench, number)
    # The link is up for less than the polling interval, so only Link Status shows that it was up.
    await bench.inject("unstable_link", port_of(number), for_s=0.006, count=0)
    since = await inject_fatal_error(bench, number)
    await bench.eventually(lambda: has_failed_attempt(bench, number, since), "the first failure")
    await bench.inject("unstable_link", port_of(number), for_s=3600.0, count=1)  # stable from now on
    assert (await wait_for_verdict(bench, number, since))[1] == "kept"
    assert len(opened_leases(bench, since, port_of(number))) == 1
    await assert_restored(bench, since, before, number, generation)


async def test_p8_card_pulled_during_a_retry_is_removed_not_quarantined(bench: Bench) -> None:
    number = 4
    await bench.inject("slow_ready", port_of(number), for_s=3600.0)
    since = await inject_fatal_error(bench, number)
    await bench.eventually(lambda: has_failed_attempt(bench, number, since), "the first failure")
    await bench.inject("remove", port_of(number))
    assert (await wait_for_verdict(bench, number, since))[1] in {"removed", "failed"}
    assert await quarantine_of(bench, number) is None
    await bench.wait_event(EventType.DEVICE_REMOVED, port_of(number), since=since)
    assert len(failed_attempts(bench, number, since)) == 1


async def test_recovery_storm_quarantines_and_release_resets_the_count(
    bench: Bench,
) -> None:
    number = 5
    before, generation = await enables_and_generation(bench, number)
    first_mark = bench.mark()
    for _ in range(STORM_LIMIT):
        since = await inject_fatal_error(bench, number)
        assert (await wait_for_verdict(bench, number, since))[1] == "kept"
    since = await inject_fatal_error(bench, number)
    assert (await wait_for_verdict(bench, number, since))[1] == "quarantined"
    await assert_quarantined(bench, number, since)
    entered = await bench.wait_event(EventType.QUARANTINE_ENTERED, port_of(number), since=since)
    assert f"{STORM_LIMIT + 1} recoveries" in entered.data["why"]

    refused = await send_request(bench, "recover", Recover(port=Address.parse(port_of(number)), cause=Cause.DPC))
    assert isinstance(refused, Refused)
    assert refused.reason is Reason.QUARANTINED

    assert await release_quarantine(bench, number) == "kept"
    await assert_restored(bench, first_mark, before, number, generation)
    since = await inject_fatal_error(bench, number)
    assert (await wait_for_verdict(bench, number, since))[1] == "kept"


async def test_p2_attempt_count_survives_a_coordinator_crash(bench: Bench) -> None:
    number = 6
    before, generation = await enables_and_generation(bench, number)
    await bench.inject("slow_ready", port_of(number), for_s=3600.0)
    since = await inject_fatal_error(bench, number)
    await bench.eventually(lambda: has_failed_attempt(bench, number, since), "the first failure")
    bench.kill("coordinator", signal.SIGKILL)
    await bench.restart("coordinator")
    assert (await wait_for_verdict(bench, number, since))[1] == "quarantined"
    await assert_quarantined(bench, number, since)
    assert len(opened_leases(bench, since, port_of(number))) == 1
    await bench.inject("slow_ready", port_of(number))
    assert await release_quarantine(bench, number) == "kept"
    await assert_restored(bench, since, before, number, generation)


async def test_storm_count_survives_a_coordinator_crash(bench: Bench) -> None:
    number = 7
    before, generation = await enables_and_generation(bench, number)
    first_mark = bench.mark()
    for _ in range(STORM_LIMIT):
        since = await inject_fatal_error(bench, number)
        assert (await wait_for_verdict(bench, number, since))[1] == "kept"
    bench.kill("coordinator", signal.SIGKILL)
    await bench.restart("coordinator")
    since = await inject_fatal_error(bench, number)
    assert (await wait_for_verdict(bench, number, since))[1] == "quarantined"
    assert await release_quarantine(bench, number) == "kept"
    await assert_restored(bench, first_mark, before, number, generation)

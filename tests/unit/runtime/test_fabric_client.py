import asyncio
import contextlib
from typing import Any, cast

import msgspec
import pytest

from holdfast.shared.pcie import NO_ANSWER, Address, Topology
from holdfast.shared.protocol import LeaseRef, Message, Reason, Refused, fabric
from holdfast.shared.protocol.fabric import Lease, Operation, Priority, Role, Scope, Verb
from holdfast.shared.runtime import Bus, BusUnreachable, NoReply, NoResponders
from holdfast.shared.runtime.ports import FabricClient, FabricReader, FencedError, LeaseHandle, RefusedError, keep_alive

pytestmark = pytest.mark.virtual_time

PORT = Address.parse("0000:3b:00.0")
LEASE = Lease(
    id="l1",
    token=7,
    port=PORT,
    priority=Priority.RECOVERY,
    scope=Scope.LINK_RESET,
    role=Role.COORDINATOR,
    cause="dpc",
    holder="c",
    heartbeat_timeout_s=6.0,
)
READ = (Operation(verb=Verb.READ, function=PORT),)
EMPTY_PORT_STATE = fabric.PortState(values=(None,), related_leases=fabric.LeaseList(leases=()))
FENCED = Refused(reason=Reason.FENCED, message="the token is dead")
ScriptStep = Message | type[Exception]


class ScriptedBus:
    """A bus that replies from a script and repeats its last step. `NoReply` is raised only after the timeout."""

    def __init__(self, *script: ScriptStep) -> None:
        self.script = list(script)
        self.requests: list[tuple[str, Message]] = []

    async def request(self, subject: str, message: Message, _reply: Any, *, timeout_s: float) -> Message:
        self.requests.append((subject, message))
        outcome = self.script.pop(0) if len(self.script) > 1 else self.script[0]
        if isinstance(outcome, Message):
            return outcome
        if outcome is NoReply:
            await asyncio.sleep(timeout_s)
        raise outcome(subject)


def make_client(bus: ScriptedBus, role: Role = Role.COORDINATOR) -> FabricClient:
    return FabricClient(cast("Bus", bus), "lab", role, "c")


def make_executed(*values: int | None) -> fabric.Executed:
    return fabric.Executed(values=values)


def sequence_numbers(bus: ScriptedBus) -> list[int]:
    return [message.sequence for _, message in bus.requests if isinstance(message, fabric.Execute)]


async def test_p9_unanswered_register_read_is_no_answer() -> None:
    bus = ScriptedBus(fabric.RegisterValues(values=(5, None)))
    assert await make_client(bus).read(READ * 2) == (5, NO_ANSWER)
    assert bus.requests[0][0] == "pcie.lab.fabric.read"


@pytest.mark.parametrize("trouble", [NoReply, NoResponders, BusUnreachable])
async def test_request_is_retried_until_the_fabric_is_back(trouble: type[Exception]) -> None:
    bus = ScriptedBus(trouble, trouble, fabric.RegisterValues(values=(5,)))
    assert await make_client(bus).read(READ) == (5,)
    assert len(bus.requests) == 3


@pytest.mark.parametrize("trouble", [NoReply, NoResponders, BusUnreachable])
async def test_unanswered_request_fails_within_its_timeout(trouble: type[Exception]) -> None:
    started = asyncio.get_running_loop().time()
    with pytest.raises(trouble):
        await make_client(ScriptedBus(trouble)).read(READ, timeout_s=3.0)
    assert asyncio.get_running_loop().time() - started <= 3.0


async def test_refused_request_raises_with_the_reason() -> None:
    refused = Refused(reason=Reason.UNKNOWN_PORT, message="no such function")
    with pytest.raises(RefusedError, match="unknown_port: no such function") as caught:
        await make_client(ScriptedBus(refused)).read(READ)
    assert caught.value.refused is refused


async def test_unanswered_command_is_resent_with_the_same_sequence_number() -> None:
    bus = ScriptedBus(NoReply, NoReply, make_executed(3), make_executed(4))
    handle = LeaseHandle(LEASE)
    assert await make_client(bus).execute(handle, READ) == (3,)
    assert await make_client(bus).execute(handle, READ) == (4,)
    assert sequence_numbers(bus) == [1, 1, 1, 2]
    assert bus.requests[0][0] == "pcie.lab.fabric.coordinator.execute"


@pytest.mark.parametrize("reason", [Reason.STOPPING, Reason.NOT_OWNER])
async def test_a_fabric_that_is_being_restarted_is_waited_for(reason: Reason) -> None:
    transient = Refused(reason=reason, message="not now")
    bus = ScriptedBus(transient, NoResponders, make_executed(3))
    assert await make_client(bus).execute(LeaseHandle(LEASE), READ) == (3,)
    assert sequence_numbers(bus) == [1, 1, 1]
    with pytest.raises(RefusedError, match="not now"):
        await make_client(ScriptedBus(transient), Role.HOTPLUG).execute(LeaseHandle(LEASE), READ)


@pytest.mark.parametrize(
    "trouble", [NoResponders, Refused(reason=Reason.STOPPING, message="too many requests; ask again")]
)
async def test_retries_back_off_while_the_fabric_refuses_requests(trouble: ScriptStep) -> None:
    """Otherwise the clients' immediate retries would keep it overloaded."""

    bus = ScriptedBus(trouble)
    with pytest.raises((NoResponders, RefusedError)):
        await make_client(bus).read(READ, timeout_s=5.0)
    assert 5 < len(bus.requests) < 15


async def test_command_with_unknown_outcome_consumes_its_sequence_number() -> None:
    """It may still be executed, and another command with the same number would then get its reply."""

    bus = ScriptedBus(NoReply)
    handle = LeaseHandle(LEASE)
    with pytest.raises(NoReply):
        await make_client(bus, Role.HOTPLUG).execute(handle, READ)
    bus.script = [make_executed(4)]
    await make_client(bus).execute(handle, READ)
    assert set(sequence_numbers(bus)) == {1, 2}
    assert sequence_numbers(bus)[-1] == 2


async def test_taken_over_lease_continues_from_the_last_sequence_number() -> None:
    bus = ScriptedBus(fabric.TakenOver(lease=msgspec.structs.replace(LEASE, last_sequence=41)), make_executed())
    handle = await make_client(bus).take_over("l1")
    await make_client(bus).execute(handle, READ)
    assert sequence_numbers(bus) == [42]


async def test_commands_of_two_tasks_never_overtake_each_other() -> None:
    bus = ScriptedBus(NoReply, make_executed(1), make_executed(2))
    handle = LeaseHandle(LEASE)
    await asyncio.gather(make_client(bus).execute(handle, READ), make_client(bus).execute(handle, READ))
    assert sequence_numbers(bus) == [1, 1, 2]


@pytest.mark.parametrize("reason", [Reason.FENCED, Reason.UNKNOWN_LEASE])
async def test_p7_fenced_command_raises_and_marks_the_lease_as_lost(reason: Reason) -> None:
    handle = LeaseHandle(LEASE)
    with pytest.raises(FencedError, match=r"^lease l1: dead$"):
        await make_client(ScriptedBus(Refused(reason=reason, message="dead"))).execute(handle, READ)
    assert handle.lost.is_set()


async def test_another_refusal_does_not_lose_the_lease() -> None:
    handle = LeaseHandle(LEASE)
    with pytest.raises(RefusedError):
        await make_client(ScriptedBus(Refused(reason=Reason.NOT_MASKED, message="P1"))).execute(handle, READ)
    assert not handle.lost.is_set()


async def test_holder_sends_two_heartbeats_within_the_heartbeat_timeout() -> None:
    bus = ScriptedBus(fabric.HeartbeatAck())
    handle = LeaseHandle(LEASE)
    async with keep_alive(make_client(bus), handle):
        await asyncio.sleep(LEASE.heartbeat_timeout_s - 0.1)
    assert len(bus.requests) == 2
    await asyncio.sleep(LEASE.heartbeat_timeout_s)
    assert len(bus.requests) == 2
    assert not handle.lost.is_set()


async def test_p5_lease_in_doubt_is_checked_immediately() -> None:
    handle = LeaseHandle(LEASE)
    async with keep_alive(make_client(ScriptedBus(FENCED)), handle):
        await asyncio.sleep(0.1)
        started = asyncio.get_running_loop().time()
        handle.heartbeat_requested.set()
        await handle.lost.wait()
        assert asyncio.get_running_loop().time() == started


async def test_fenced_heartbeat_marks_the_lease_as_lost() -> None:
    handle = LeaseHandle(LEASE)
    async with keep_alive(make_client(ScriptedBus(FENCED)), handle):
        await handle.lost.wait()


async def test_disconnected_holder_gives_up_its_lease_within_the_timeout() -> None:
    loop = asyncio.get_running_loop()
    bus = ScriptedBus(NoReply)
    handle = LeaseHandle(LEASE)
    started = loop.time()
    async with keep_alive(make_client(bus, Role.HOTPLUG), handle):
        await handle.lost.wait()
    assert loop.time() - started <= LEASE.heartbeat_timeout_s


async def test_p7_disconnected_coordinator_keeps_its_lease_but_calls_no_driver() -> None:
    client = make_client(ScriptedBus(NoReply))
    handle = LeaseHandle(LEASE)
    async with keep_alive(client, handle):
        await asyncio.sleep(10 * LEASE.heartbeat_timeout_s)
        with pytest.raises(NoReply):
            await client.confirm_lease(handle)
    assert not handle.lost.is_set()


async def test_close_with_lost_reply_is_confirmed_from_the_retired_leases() -> None:
    retired = fabric.RetiredLease(lease=LEASE.ref)
    bus = ScriptedBus(NoReply, FENCED, fabric.LeaseList(leases=(), retired=(retired,)))
    assert await make_client(bus).close_lease(LeaseHandle(LEASE)) == fabric.Closed(lease=LEASE.ref, outcomes=())


async def test_close_of_a_preempted_lease_raises_fenced() -> None:
    other = LeaseRef(id="l2", port=str(PORT), priority="recovery", cause="dpc", holder="d")
    retired = (fabric.RetiredLease(lease=LEASE.ref, preempted_by="l2"), fabric.RetiredLease(lease=other))
    bus = ScriptedBus(FENCED, fabric.LeaseList(leases=(), retired=retired))
    with pytest.raises(FencedError):
        await make_client(bus).close_lease(LeaseHandle(LEASE))


async def test_open_lease_returns_a_refusal_instead_of_raising() -> None:
    refusal = Refused(reason=Reason.LEASE_CONFLICT, message="held", lease=LEASE.ref)
    command = fabric.Open(id="l9", port=PORT, priority=Priority.USER, cause="user_reset", holder="c")
    assert await make_client(ScriptedBus(refusal)).open_lease(command) is refusal


class SlowBus:
    """A bus that replies after one second and counts the requests in flight."""

    def __init__(self) -> None:
        self.request_count = self.in_flight = self.max_in_flight = 0

    async def request(self, _subject: str, message: Message, _reply: Any, *, timeout_s: float) -> Message:
        assert timeout_s > 0
        self.request_count, self.in_flight = self.request_count + 1, self.in_flight + 1
        self.max_in_flight = max(self.max_in_flight, self.in_flight)
        await asyncio.sleep(1)
        self.in_flight -= 1
        return fabric.HostTopology(topology=Topology()) if isinstance(message, fabric.GetTopology) else EMPTY_PORT_STATE


async def test_concurrent_port_state_reads_are_limited() -> None:
    bus = SlowBus()
    reader = FabricReader(cast("Bus", bus), "lab")
    await asyncio.gather(*(reader.read_port_state(PORT, READ) for _ in range(200)))
    assert bus.request_count == 200
    assert bus.max_in_flight == 8


async def test_concurrent_topology_reads_share_the_next_reply() -> None:
    bus = SlowBus()
    reader = FabricReader(cast("Bus", bus), "lab")
    first = asyncio.create_task(reader.read_topology())
    await asyncio.sleep(0.5)
    cancelled, *others = [asyncio.create_task(reader.read_topology()) for _ in range(100)]
    await asyncio.sleep(1)
    cancelled.cancel()
    await asyncio.gather(first, *others)
    assert bus.request_count == 3, "the first, the one that was cancelled, and one for all others"


async def test_p7_holder_confirms_its_lease_only_after_the_heartbeat_timeout() -> None:
    bus, handle = ScriptedBus(FENCED), LeaseHandle(LEASE)
    await make_client(bus).confirm_lease(handle)
    assert not bus.requests
    await asyncio.sleep(LEASE.heartbeat_timeout_s)
    with pytest.raises(FencedError):
        await make_client(bus).confirm_lease(handle)


def make_port_state(sent: str, ids: str) -> fabric.PortState:
    """Return a reply with one closed lease for each letter of `sent`."""
    retired = tuple(fabric.RetiredLease(lease=msgspec.structs.replace(LEASE.ref, id=letter)) for letter in sent)
    lease_list = fabric.LeaseList(leases=(), retired=retired)
    return fabric.PortState(values=(), related_leases=lease_list, retired_ids=tuple(ids))


async def read_retired_ids(reader: FabricReader) -> str:
    return "".join(retired.lease.id for retired in (await reader.read_port_state(PORT, ()))[1].retired)


async def test_closed_leases_are_fetched_once_and_callers_get_the_whole_list() -> None:
    bus = ScriptedBus(
        make_port_state("ba", "ba"), make_port_state("", "ba"), make_port_state("c", "cb"), make_port_state("", "cb")
    )
    reader = make_client(bus)
    assert [await read_retired_ids(reader) for _ in range(4)] == ["ba", "ba", "cb", "cb"]
    assert [request.known_retired for _, request in bus.requests] == [(), ("b", "a"), ("b", "a"), ("c", "b")]


class SlowFabricBus:
    """A fabric that shares one slow processor among its requests, and finishes even those that were given up."""

    def __init__(self, cpu_s):
        self.cpu_s, self.processor, self.tasks = cpu_s, asyncio.Lock(), []

    async def execute(self):
        for _ in range(10):
            async with self.processor:
                await asyncio.sleep(self.cpu_s / 10)

    async def request(self, subject, message, _reply, *, timeout_s):
        self.tasks.append(task := asyncio.create_task(self.execute()))
        if not (await asyncio.wait({task}, timeout=timeout_s))[0]:
            raise NoReply(subject)
        return EMPTY_PORT_STATE if isinstance(message, fabric.ReadPortState) else fabric.RegisterValues(values=(5,))


@pytest.mark.parametrize("cpu_s", [0.15, 0.3])
@pytest.mark.parametrize(
    "read", [lambda client: client.read(READ), lambda client: client.read_port_state(PORT, READ)], ids=["read", "look"]
)
async def test_a_slow_fabric_is_not_kept_busy_with_reads_that_were_given_up(read, cpu_s):
    bus = SlowFabricBus(cpu_s)
    client = make_client(bus)

    async def actor():
        answers = 0
        while answers < 10:
            with contextlib.suppress(NoReply):
                await read(client)
                answers += 1

    async with asyncio.timeout(300):
        await asyncio.gather(*(actor() for _ in range(12)))
    await asyncio.gather(*bus.tasks)
    assert len(bus.tasks) < 2 * 120  # some are given up until the reader has adapted


async def test_a_lost_read_is_soon_repeated_once_the_fabric_is_fast_again():
    values = fabric.RegisterValues(values=(5,))
    client = make_client(ScriptedBus(NoReply, NoReply, values, values, NoReply, values))
    for timeout_s in (5, 5, 1.5):
        assert await client.read(READ, timeout_s=timeout_s) == (5,)

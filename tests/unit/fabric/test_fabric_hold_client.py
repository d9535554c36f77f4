"""The client of a hold keeps its lease alive, authenticates with its key, and can do nothing else."""

import asyncio
import errno
import os
import secrets
import subprocess
from typing import Any

import pytest

from holdfast.services.fabric.ledger.state import FABRIC_HOLDER_NAME
from holdfast.services.fabric.ledger.storage import LedgerError
from holdfast.shared.keeper.sockets import LivenessAndStopSockets, LivenessProbe
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Message, Reason, Refused
from holdfast.shared.protocol.fabric import (
    ClientHeartbeat,
    Close,
    Heartbeat,
    HeartbeatAck,
    Lease,
    LeaseList,
    ListLeases,
    Open,
    Opened,
    Priority,
    RevokeClient,
    Role,
    TakenOver,
    TakeOver,
    hash_client_key,
)

from .fake_hardware import ENABLES, OTHER, FabricRig, run_ready_tasks

pytestmark = pytest.mark.virtual_time

KEY = secrets.token_hex()  # it names a socket, which parallel test runs must not share
HEARTBEAT_TIMEOUT_S, GRACE_S = 5.0, 5.0


async def open_hold(rig: FabricRig, port: Address = OTHER) -> Lease:
    request = Open(
        id="x-1",
        port=port,
        priority=Priority.HOLD,
        cause="hold",
        holder="one",
        heartbeat_timeout_s=HEARTBEAT_TIMEOUT_S,
        client_key_digest=hash_client_key(KEY),
    )
    reply = await rig.send(request)
    assert isinstance(reply, Opened)
    return reply.lease


async def send_client_heartbeat(rig: FabricRig, key: str = KEY, lease: str = "x-1") -> Any:
    return await rig.send(ClientHeartbeat(lease=lease, key=key), Role.OPERATOR)


async def listed_lease(rig: FabricRig) -> Lease:
    reply = await rig.send(ListLeases(), None)
    assert isinstance(reply, LeaseList)
    (lease,) = reply.leases
    return lease


async def test_holder_and_client_heartbeats_are_tracked_separately(rig: FabricRig) -> None:
    lease = await open_hold(rig)
    await asyncio.sleep(2.0)
    assert await send_client_heartbeat(rig) == HeartbeatAck()
    await asyncio.sleep(1.0)
    await rig.send(Heartbeat(token=lease.token))
    await asyncio.sleep(0.5)
    listed = await listed_lease(rig)
    assert (listed.heartbeat_age_s, listed.client_heartbeat_age_s) == pytest.approx((0.5, 1.5))


async def test_lease_list_hides_token_and_key_digest(rig: FabricRig) -> None:
    await open_hold(rig)
    listed = await listed_lease(rig)
    assert (listed.token, listed.client_key_digest) == (0, "")


@pytest.mark.parametrize("key", ["", "a guess", hash_client_key(KEY)], ids=["empty", "guessed", "digest"])
async def test_p7_without_the_key_an_operator_cannot_keep_a_lease_alive(rig: FabricRig, key: str) -> None:
    await open_hold(rig)
    await asyncio.sleep(2.0)
    reply = await send_client_heartbeat(rig, key)
    assert isinstance(reply, Refused)
    assert reply.reason is Reason.FENCED
    assert (await listed_lease(rig)).client_heartbeat_age_s == pytest.approx(2.0)


@pytest.mark.parametrize("key", ["", KEY], ids=["empty", "key"])
async def test_a_lease_that_is_no_hold_has_no_client(rig: FabricRig, key: str) -> None:
    await rig.send(Open(id="r-1", port=OTHER, priority=Priority.RECOVERY, cause="dpc", holder="one"))
    assert isinstance(await send_client_heartbeat(rig, key, "r-1"), Refused)


@pytest.mark.parametrize("restarts", [False, True])
async def test_p7_revoked_client_stays_refused(rig: FabricRig, *, restarts: bool) -> None:
    lease = await open_hold(rig)
    assert await rig.send(RevokeClient(token=lease.token)) == HeartbeatAck()
    if restarts:
        await rig.restart()
    await asyncio.sleep(1.0)
    reply = await send_client_heartbeat(rig)
    assert isinstance(reply, Refused)
    assert "is being closed" in reply.message
    assert (await listed_lease(rig)).client_heartbeat_age_s == pytest.approx(1.0)


async def test_client_continues_after_takeover_and_restart(rig: FabricRig) -> None:
    await open_hold(rig)
    assert isinstance(await rig.send(TakeOver(id="x-1", holder="two")), TakenOver)
    assert await send_client_heartbeat(rig) == HeartbeatAck()
    await rig.restart()
    assert await send_client_heartbeat(rig) == HeartbeatAck()


async def test_client_of_closed_lease_gets_the_reason(rig: FabricRig) -> None:
    lease = await open_hold(rig)
    await rig.send(Close(token=lease.token))
    reply = await send_client_heartbeat(rig)
    assert isinstance(reply, Refused)
    assert reply.reason is Reason.FENCED
    assert "closed" in reply.message


# --- Without a coordinator ---


async def start_fabric(rig: FabricRig) -> asyncio.Task[None]:
    running = asyncio.create_task(rig.fabric.run())
    await run_ready_tasks()
    return running


async def test_p2_hold_outlives_coordinator_until_client_heartbeats_stop(rig: FabricRig) -> None:
    running = await start_fabric(rig)
    await open_hold(rig)
    for _ in range(10):
        await asyncio.sleep(HEARTBEAT_TIMEOUT_S)
        assert await send_client_heartbeat(rig) == HeartbeatAck()
    assert rig.hardware.enables(OTHER) == 0
    await asyncio.sleep(HEARTBEAT_TIMEOUT_S + GRACE_S - 0.5)
    assert rig.fabric._executor.state.leases, "the guard of the program may not have fired yet"
    await asyncio.sleep(5.0)
    assert not rig.fabric._executor.state.leases
    assert rig.hardware.enables(OTHER) == ENABLES
    running.cancel()


async def test_p7_client_that_resumes_during_expiry_is_refused(rig: FabricRig) -> None:
    running = await start_fabric(rig)
    await open_hold(rig)
    replies: list[Message] = []

    async def send_heartbeats_during_expiry() -> None:
        while (lease_state := rig.fabric._executor.state.lease_by_id("x-1")) is not None:
            if lease_state.lease.holder == FABRIC_HOLDER_NAME:
                replies.append(await send_client_heartbeat(rig))
            await asyncio.sleep(0.01)

    await asyncio.wait_for(send_heartbeats_during_expiry(), 60.0)
    assert replies
    assert all(isinstance(reply, Refused) for reply in replies)
    running.cancel()


# --- The liveness socket ---


@pytest.fixture
def sockets(monkeypatch):
    monkeypatch.setattr("holdfast.shared.keeper.watch._SEARCH_WAIT_S", 100)  # real time, while the rest is virtual
    bound = LivenessAndStopSockets.bind(hash_client_key(KEY))
    yield bound
    bound.signal_hold_ended()


async def registered_hold(rig, timeout_s=300.0):
    lease = await open_hold(rig)
    assert (
        await rig.send(ClientHeartbeat(lease=lease.id, key=KEY, timeout_s=timeout_s), Role.OPERATOR) == HeartbeatAck()
    )
    return lease


async def is_open_after(rig, seconds):
    running = await start_fabric(rig)
    await asyncio.sleep(seconds)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    return bool(rig.fabric._executor.state.leases)


async def test_p7_a_restarted_fabric_keeps_the_mask_while_the_tool_has_the_socket(rig, sockets):
    await registered_hold(rig)
    assert await is_open_after(rig, 600)
    await rig.restart()
    assert await is_open_after(rig, 600)
    assert rig.hardware.enables(OTHER) == 0
    sockets.close()
    await rig.restart()
    assert not await is_open_after(rig, 20)
    assert rig.hardware.enables(OTHER) == ENABLES


async def test_p2_another_user_cannot_keep_the_hold_by_binding_its_address(rig, sockets, monkeypatch):  # noqa: ARG001
    await registered_hold(rig)
    assert await is_open_after(rig, 1)
    connect = LivenessProbe.__init__

    def as_another_user(probe, secret):
        connect(probe, secret)
        probe.uid += 1

    monkeypatch.setattr(LivenessProbe, "__init__", as_another_user)
    await rig.restart()
    assert not await is_open_after(rig, 20)


async def test_p2_a_break_stops_the_tool_and_ends_the_hold_even_if_the_tool_survives(rig, sockets):
    lease = await registered_hold(rig)
    assert not sockets.receive_stop_request()
    await rig.send(RevokeClient(token=lease.token))
    assert sockets.receive_stop_request()
    assert not await is_open_after(rig, 20)


@pytest.mark.parametrize(("seconds", "is_open"), [(290, True), (320, False)])
async def test_a_remote_client_keeps_its_timeout_across_a_restart_of_the_fabric(rig, seconds, is_open):
    await registered_hold(rig)
    await rig.restart()
    assert await is_open_after(rig, seconds) is is_open


@pytest.mark.parametrize("ending", ["orderly", "killed"])
async def test_process_with_the_key_keeps_only_a_hold_that_nothing_has_ended(rig, sockets, ending):
    """A Python block may leave a process running when it ends."""
    await registered_hold(rig)
    variables = {"HOLDFAST_LEASE_KEY": KEY, "HOLDFAST_LEASE_SESSION": str(os.getsid(0))}
    with subprocess.Popen(["/bin/cat"], env=variables, stdin=subprocess.PIPE):  # noqa: ASYNC220 - it starts at once
        (sockets.signal_hold_ended if ending == "orderly" else sockets.close)()
        assert await is_open_after(rig, 60) == (ending == "killed")


@pytest.mark.parametrize(
    ("tool", "is_writable", "is_left_open"),
    [("running", True, True), ("remote", True, True), ("remote", False, False), ("exited", True, False)],
)
async def test_p2_failed_fabric_leaves_only_a_live_hold_to_a_successor_that_can_write(
    rig, sockets, monkeypatch, tool, is_writable, is_left_open
):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    if tool == "remote":
        sockets.close()
    await registered_hold(rig)
    if tool == "exited":
        sockets.signal_hold_ended()
    monkeypatch.setattr(rig.ledger._storage, "sync", full)
    with pytest.raises(LedgerError):
        rig.ledger.sync()
    rig.ledger.is_disk_writable = is_writable
    await asyncio.wait_for(rig.fabric.drain_leases_after_ledger_failure(), 600)
    assert rig.hardware.enables(OTHER) == (0 if is_left_open else ENABLES)
    rig.fabric._hold_clients.close()

"""On a real host, a slow subtree delays neither heartbeats nor the other subtrees."""

import asyncio

import pytest

from holdfast.services.fabric.hardware.interface import FunctionsChanged, PortServiceBound
from holdfast.services.fabric.ledger.ledger import Ledger
from holdfast.services.fabric.ledger.storage import LedgerFile
from holdfast.services.fabric.locks import STUCK_LOCK_THRESHOLD_S
from holdfast.services.fabric.mailbox import RequestWithRole
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.fabric import (
    Close,
    Closed,
    GetTopology,
    Heartbeat,
    HeartbeatAck,
    LeaseList,
    ListLeases,
    Open,
    Opened,
    PortService,
    Priority,
    Role,
)
from holdfast.shared.protocol.requests import Injection

from .fake_hardware import CARD, DOWN, OTHER, ROOT, FabricRig, FakeRequest
from .kernel_host import KernelHost

pytestmark = pytest.mark.virtual_time


class SlowHost:
    """A running fabric whose hardware can be made slow, one function at a time."""

    def __init__(self, rig):
        self.rig, self.kernel, self.fabric = rig, rig.hardware.kernel, rig.fabric
        self.delays = {}  # function -> seconds for each access
        self.read = []
        read = rig.hardware.read

        async def slow_read(*spans):
            self.read += [span.address for span in spans]
            await asyncio.sleep(max((self.delays.get(span.address, 0.0) for span in spans), default=0.0))
            return await read(*spans)

        rig.hardware.read = slow_read

    def send(self, message, role=Role.COORDINATOR):
        request = FakeRequest(message)
        assert self.fabric.submit(RequestWithRole(request, role))
        return request

    async def send_and_wait(self, message, role=Role.COORDINATOR):
        return await wait_for_reply(self.send(message, role))


async def wait_for_reply(request):
    while request.answered is None:  # noqa: ASYNC110 - virtual time
        await asyncio.sleep(0.001)
    return request.answered


def make_reset_request(name, port):
    return Open(
        id=name, port=port, priority=Priority.USER, cause="user_reset", holder="test", heartbeat_timeout_s=3600.0
    )


@pytest.fixture
async def host(tmp_path):
    rig = await FabricRig(tmp_path / "ledger", KernelHost()).start()
    running = asyncio.create_task(rig.fabric.run())
    await asyncio.sleep(1)
    yield SlowHost(rig)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    rig.ledger.close()


async def test_a_slow_port_delays_neither_another_port_nor_queries_nor_heartbeats(host):
    first = (await host.send_and_wait(make_reset_request("u-1", ROOT))).lease
    host.delays[ROOT] = 2.0
    closing = host.send(Close(token=first.token))
    await asyncio.sleep(0.1)
    assert await host.send_and_wait(Heartbeat(token=first.token)) == HeartbeatAck()
    assert isinstance(await host.send_and_wait(ListLeases(), None), LeaseList)
    other = await host.send_and_wait(make_reset_request("u-2", OTHER))
    assert isinstance(await host.send_and_wait(Close(token=other.lease.token)), Closed)
    assert closing.answered is None
    assert isinstance(await wait_for_reply(closing), Closed)


async def test_p6_requests_within_one_subtree_stay_in_order(host):
    host.delays[ROOT] = 0.1
    first, second = host.send(make_reset_request("u-1", ROOT)), host.send(make_reset_request("u-2", CARD))
    assert isinstance(await wait_for_reply(first), Opened)
    assert (await wait_for_reply(second)).lease.id == "u-1"  # refused, naming the first


@pytest.mark.parametrize("delay_s", [0.0, 0.01, 0.013])
async def test_p7_concurrent_leases_get_different_tokens(host, delay_s):
    host.delays |= {ROOT: 0.01, OTHER: delay_s}
    replies = await asyncio.gather(
        host.send_and_wait(make_reset_request("u-1", ROOT)), host.send_and_wait(make_reset_request("u-2", OTHER))
    )
    assert len({reply.lease.token for reply in replies}) == 2


async def test_concurrent_enumerations_keep_each_others_results(host):
    """Each subtree's command works from a state that lacks the other's change."""
    gone = {function.address for root in (ROOT, OTHER) for function in host.rig.ledger.state.topology.descendants(root)}
    host.delays |= {ROOT: 0.01, OTHER: 0.01}
    for root in (ROOT, OTHER):
        await host.rig.hardware.change_card(Injection.REMOVE, root)
    assert host.fabric.on_hardware_event(FunctionsChanged(frozenset(gone)))
    await asyncio.sleep(5)
    state = host.rig.ledger.state
    assert gone.isdisjoint(function.address for function in state.topology)
    host.rig.ledger.close()
    host.rig.ledger = Ledger(LedgerFile(host.rig.path))
    assert host.rig.ledger.state.snapshots == state.snapshots


async def test_heartbeats_stop_being_answered_when_their_lock_is_stuck(host):
    stuck, other = [
        (await host.send_and_wait(make_reset_request(f"u-{port.token}", port))).lease for port in (ROOT, OTHER)
    ]
    host.delays[ROOT] = 3000.0
    host.send(Close(token=stuck.token))
    await asyncio.sleep(STUCK_LOCK_THRESHOLD_S + 1)
    unanswered = host.send(Heartbeat(token=stuck.token))
    assert await host.send_and_wait(Heartbeat(token=other.token)) == HeartbeatAck()
    await asyncio.sleep(1)
    assert unanswered.answered is None


async def test_p1_pciehp_bound_by_another_program_is_unbound_again_without_reading_other_ports(host):
    await host.send_and_wait(make_reset_request("u-1", OTHER))
    await host.kernel.bind_services(OTHER, PortService.HOTPLUG)
    host.read.clear()
    assert host.fabric.on_hardware_event(PortServiceBound(OTHER))
    await asyncio.sleep(1)
    assert PortService.HOTPLUG not in await host.kernel.bound_services(OTHER)
    assert ROOT not in host.read


async def test_the_topology_is_sent_only_in_part_or_if_it_has_changed(host):
    whole = await host.send_and_wait(GetTopology(), None)
    near = await host.send_and_wait(GetTopology(only_trees_of=(str(CARD),)), None)
    assert set(near.topology) == set(whole.topology.subtree(ROOT))
    assert (await host.send_and_wait(GetTopology(only_trees_of=("slot:1",)), None)).topology == whole.topology
    unchanged = await host.send_and_wait(GetTopology(cached_version=whole.version), None)
    assert (unchanged.version, unchanged.topology.functions) == (whole.version, ())
    host.fabric.on_hardware_event(FunctionsChanged(await host.rig.hardware.change_card(Injection.REMOVE, DOWN)))
    await asyncio.sleep(1)
    changed = await host.send_and_wait(GetTopology(cached_version=whole.version), None)
    assert changed.version != whole.version
    assert changed.topology.find(ROOT) is not None


async def test_duplicate_of_unmaskable_hold_gets_the_same_refusal(host):
    hold = Open(id="x-1", port=OTHER, priority=Priority.HOLD, cause="hold", holder="test", heartbeat_timeout_s=5.0)
    async with host.rig.hardware.pciehp_busy(OTHER):
        first, duplicate = await asyncio.gather(host.send_and_wait(hold), host.send_and_wait(hold))
    assert first.reason is duplicate.reason is Reason.LEASE_CONFLICT

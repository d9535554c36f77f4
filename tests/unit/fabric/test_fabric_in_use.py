"""Which uses block a reset, and how the fabric behaves while it checks for them."""

import asyncio
from pathlib import Path

import pytest

from holdfast.services.fabric.linux.device_nodes import _make_open_use
from holdfast.services.fabric.linux.uses import DiskClaims, HostUses, list_uses
from holdfast.services.fabric.mailbox import RequestWithRole
from holdfast.services.fabric.use_checks import UNCLAIMED_RESULT_TTL_S
from holdfast.shared.protocol import Reason
from holdfast.shared.protocol.fabric import (
    Heartbeat,
    HeartbeatAck,
    Intent,
    Open,
    Opened,
    Priority,
    Role,
    Use,
    UseKind,
)

from .fabric_requests import make_hold_request
from .fake_hardware import CARD, DOWN, NESTED, OTHER, FabricRig, FakeRequest
from .kernel_host import KernelHost

pytestmark = pytest.mark.virtual_time
SCAN_S = 30.0
JOB = Use(function=CARD, kind=UseKind.OPEN_IN_PROCESS, name="nvidia0")


def slow_down(kernel) -> list[object]:
    """Make each check take SCAN_S. Returns the list of checks that were started."""
    started, uses = [], kernel.find_device_uses

    async def slow_uses(functions, **options):
        started.append(functions)
        await asyncio.sleep(SCAN_S)
        return await uses(functions, **options)

    kernel.find_device_uses = slow_uses
    return started


@pytest.mark.parametrize(
    ("driver", "kind", "kernel_reset", "overrides", "admitted"),
    [
        ("nvme", UseKind.MOUNTED, CARD, (), True),
        ("nvme", UseKind.MOUNTED, None, (), False),
        ("nvme", UseKind.MOUNTED, None, ("it",), True),
        ("ahci", UseKind.MOUNTED, CARD, (), False),
        ("nvidia", UseKind.OPEN_IN_PROCESS, CARD, (), False),
        ("vfio-pci", UseKind.VFIO, CARD, (), False),
        ("ice", UseKind.NETWORK_INTERFACE, CARD, (), True),
        ("ice", UseKind.OPEN_IN_PROCESS, CARD, (), False),
        ("ahci", UseKind.MOUNTED, NESTED, (), True),
    ],
)
async def test_only_a_reset_that_breaks_a_use_needs_an_override(
    tmp_path: Path, driver: str, kind: UseKind, kernel_reset, overrides: tuple[str, ...], admitted: bool
) -> None:
    hardware = KernelHost()
    await hardware.bind_driver(CARD, driver)
    hardware.uses = (Use(function=CARD, kind=kind, name="it"),)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    reply = await rig.send(
        Open(
            id="u-1",
            port=DOWN,
            priority=Priority.USER,
            cause="user_reset",
            holder="c",
            overrides=overrides,
            intent=Intent(kernel_reset=kernel_reset),
        )
    )
    assert isinstance(reply, Opened) if admitted else reply.reason is Reason.IN_USE


async def test_slow_check_delays_no_heartbeat_and_its_requester_is_asked_to_retry(tmp_path: Path) -> None:
    hardware = KernelHost()
    started = slow_down(hardware.kernel)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    other = await rig.send(Open(id="r-1", port=OTHER, priority=Priority.RECOVERY, cause="dpc", holder="c"))
    request = FakeRequest(make_hold_request())
    await rig.fabric.receive(RequestWithRole(request, Role.COORDINATOR))

    assert await rig.send(Heartbeat(token=other.lease.token)) == HeartbeatAck()
    assert request.answered is None
    assert (await request.reply).reason is Reason.USE_CHECK_PENDING
    while not isinstance(reply := await rig.send(make_hold_request(id="x-2")), Opened):
        assert reply.reason is Reason.USE_CHECK_PENDING
        await asyncio.sleep(0.5)
    assert len(started) == 1


async def test_uncollected_check_result_expires(tmp_path: Path) -> None:
    hardware = KernelHost()
    started = slow_down(hardware.kernel)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    await rig.send(make_hold_request())
    await asyncio.sleep(SCAN_S + UNCLAIMED_RESULT_TTL_S)
    assert (await rig.send(make_hold_request())).reason is Reason.USE_CHECK_PENDING
    assert len(started) == 2
    await rig.fabric._executor.use_checks.stop()


async def test_request_that_expires_during_the_check_opens_no_lease(tmp_path: Path) -> None:
    rig = await FabricRig(tmp_path / "ledger", KernelHost()).start()
    request = FakeRequest(make_hold_request())
    await rig.fabric.receive(RequestWithRole(request, Role.COORDINATOR))
    request.is_expired = True
    await asyncio.sleep(1.0)
    assert not rig.ledger.state.leases


async def test_each_request_is_checked_anew_and_conflict_precedes_in_use(tmp_path: Path) -> None:
    hardware = KernelHost()
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    hardware.uses = (JOB,)
    assert (await rig.send(make_hold_request())).reason is Reason.IN_USE
    hardware.uses = ()
    assert isinstance(await rig.send(make_hold_request()), Opened)
    hardware.uses = (JOB,)
    assert (await rig.send(make_hold_request(id="x-2"))).reason is Reason.LEASE_CONFLICT


async def test_lease_names_the_overrides_that_matched_a_use(tmp_path: Path) -> None:
    hardware = KernelHost()
    hardware.uses = (JOB,)
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    refused = await rig.send(make_hold_request(overrides=("nvidia0", "nvidia1", "open", "network")))
    assert refused.reason is Reason.MALFORMED
    assert "--override nvidia1 --override network matches no use" in refused.message
    opened = await rig.send(make_hold_request(id="x-2", overrides=("nvidia0", "open")))
    assert opened.lease.used_overrides[-2:] == ("nvidia0", "open")


@pytest.mark.parametrize(("last_program", "admitted"), [("fio", True), ("nvme", False)])
async def test_nvme_cli_blocks_a_reset_by_the_kernel_among_many_processes(tmp_path, last_program, admitted):
    pids = range(100, 120)
    for pid in pids:
        (tmp_path / f"proc/{pid}").mkdir(parents=True)
        (tmp_path / f"proc/{pid}/comm").write_text(f"{last_program if pid == pids[-1] else 'fio'}\n")
    opened = _make_open_use(tmp_path, "nvme0n1", frozenset({CARD}), dict.fromkeys(pids, False))
    hardware = KernelHost()
    await hardware.bind_driver(CARD, "nvme")
    hardware.uses = list_uses(HostUses(devices=(opened,)), DiskClaims(), frozenset({CARD}))
    rig = await FabricRig(tmp_path / "ledger", hardware).start()
    intent = Intent(kernel_reset=CARD)
    reply = await rig.send(
        Open(id="u-1", port=DOWN, priority=Priority.USER, cause="user_reset", holder="c", intent=intent)
    )
    assert isinstance(reply, Opened) is admitted

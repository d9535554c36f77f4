"""Several ports under one command: all or none are held, and two holds never deadlock."""

import asyncio
import random
from collections.abc import Sequence
from typing import Final

import pytest

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import HoldClient, HoldOptions, RecoveryEventBuffer, Session, ports_to_hold
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Priority
from holdfast.shared.settings.target import BusTarget
from tests.integration.bench import Bench, simulated_stack_fixture
from tests.integration.campaign import some_of
from tests.simulated import simulated
from tests.topologies import slot

pytestmark = simulated("module")

CARDS: Final = tuple(f"0000:{number:02x}:00.0" for number in (1, 2, 3, 4))
WAIT_S: Final = 600.0  # longer than all other holds together

bench = simulated_stack_fixture("".join(map(slot, (1, 2, 3, 4))))


async def held_ports(bench: Bench) -> dict[str, str]:
    """Return the port of each hold, by lease."""
    return {lease.id: str(lease.port) for lease in (await bench.leases()).leases if lease.priority is Priority.HOLD}


async def hold(bench: Bench, cards: Sequence[str], wait_s: float = WAIT_S) -> None:
    """Hold these cards briefly, and assert that this client holds all of them."""
    session = Session(bench.bus, BusTarget("memory", bench.host))
    ports = ports_to_hold(cards, *await session.resolve_all(cards))
    async with RecoveryEventBuffer(session) as steps:
        client = HoldClient(session, steps)
        await client.acquire(ports, HoldOptions(wait_s=wait_s))
        own_leases = {lease: str(port) for lease, port in client.leases.items()}
        assert own_leases.items() <= (await held_ports(bench)).items(), "a half hold"
        assert set(own_leases.values()) == set(map(str, ports))
        outcomes = await client.release()
    assert {verdict for outcome in outcomes for verdict in outcome.verdicts.values()} == {"kept"}


@pytest.mark.parametrize("seed", some_of(range(50), 0))
@pytest.mark.parametrize(
    "rounds", [pytest.param(2, marks=pytest.mark.smoke), pytest.param(20, marks=pytest.mark.system)]
)
async def test_holds_on_overlapping_sets_never_deadlock(bench: Bench, seed: int, rounds: int) -> None:
    rng = random.Random(seed)  # noqa: S311 - reproducibility, not secrecy
    for _ in range(rounds):
        sets = [rng.sample(CARDS, rng.randint(2, len(CARDS))) for _ in range(2)]
        await asyncio.gather(*(hold(bench, cards) for cards in sets))
    assert not await held_ports(bench)


async def test_no_port_is_held_if_one_is_taken(bench: Bench) -> None:
    session = Session(bench.bus, BusTarget("memory", bench.host))
    async with RecoveryEventBuffer(session) as steps:
        other = HoldClient(session, steps)
        await other.acquire((Address.parse("00:03.0"),))
        with pytest.raises(Failure, match=r"hold 0000:00:03\.0: .*") as failed:
            await hold(bench, CARDS, wait_s=0.0)
        assert failed.value.code is ExitCode.HELD
        assert await held_ports(bench) == {lease: str(port) for lease, port in other.leases.items()}
        await other.release()

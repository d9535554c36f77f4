"""Rolling forward on the simulator restores every software-configured register after any reset (P3).

This covers every kind of hardware in everything.toml, in virtual time, with the code that the coordinator and the
fabric run.
"""

import asyncio
from typing import Final

import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import FunctionResult, Lease, Scope
from holdfast.shared.recovery import roll_forward
from tests.unit.machine.everything_bench import (
    BRIDGE,
    BRIDGE_PORT,
    COLLECTED,
    COMPLETING_PORT,
    NIC,
    NIC_PORT,
    NO_LINK_REPORTING_PORT,
    OUT_OF_BAND_PORT,
    SCSI,
    VIRTUAL,
    EverythingBench,
)

from .recovery_bench import BOUNDS, EffectRunner, ResetAction, advanced_flr, bus_reset, contain, flr, lease

SWITCH_PORT = Address.parse("00:08.0")
LONG_S = 2.0

CASES: Final[tuple[tuple[str, ResetAction, Address, Scope], ...]] = (
    ("containment over ARI and SR-IOV", contain, NIC_PORT, Scope.LINK_RESET),
    ("bus reset over ARI and SR-IOV", bus_reset, NIC_PORT, Scope.LINK_RESET),
    ("FLR of a physical function", flr, NIC, Scope.NO_MASK),
    ("FLR of a virtual function", flr, VIRTUAL[2], Scope.NO_MASK),
    ("reset of a conventional bus", bus_reset, BRIDGE, Scope.LINK_RESET),
    ("reset above a conventional bus", bus_reset, BRIDGE_PORT, Scope.LINK_RESET),
    ("FLR by Advanced Features", advanced_flr, SCSI, Scope.NO_MASK),
    ("FLR of an integrated endpoint", flr, COLLECTED, Scope.NO_MASK),
    ("bus reset of a port that does not report its link", bus_reset, NO_LINK_REPORTING_PORT, Scope.LINK_RESET),
    ("containment above eight nested slots", contain, SWITCH_PORT, Scope.LINK_RESET),
    ("bus reset with presence out of band", bus_reset, OUT_OF_BAND_PORT, Scope.LINK_RESET),
    ("bus reset with Command Completed", bus_reset, COMPLETING_PORT, Scope.LINK_RESET),
)


@pytest.mark.parametrize(("strike", "where", "reach"), [case[1:] for case in CASES], ids=[case[0] for case in CASES])
@pytest.mark.virtual_time
@pytest.mark.sampled
async def test_p3_every_function_is_restored(strike: ResetAction, where: Address, reach: Scope) -> None:
    bench = EverythingBench()
    topology = bench.topology()
    port = topology.get(where) if reach is Scope.LINK_RESET else topology.lease_port(where) or topology.get(where)
    saved_lease = lease(bench, port.address, reach)
    before = {item.address: saved_register_values(bench, saved_lease, item.address) for item in saved_lease.functions}
    strike(bench, where)
    assert {
        item.address: saved_register_values(bench, saved_lease, item.address) for item in saved_lease.functions
    } != before

    runner = EffectRunner(bench, topology)
    verified = await runner.run(roll_forward(saved_lease, topology, BOUNDS))
    assert {str(item.function): item.result for item in verified.outcomes} == {
        str(item.address): FunctionResult.RECOVERED for item in saved_lease.functions
    }
    after = {item.address: saved_register_values(bench, saved_lease, item.address) for item in saved_lease.functions}
    assert after == before

    await asyncio.sleep(LONG_S)
    second_run = EffectRunner(bench, topology)
    await second_run.run(roll_forward(saved_lease, topology, BOUNDS))
    assert second_run.writes == [], "a run over a healthy domain writes nothing"


def saved_register_values(bench: EverythingBench, saved_lease: Lease, address: Address) -> list[bytes]:
    """Return the current values of the registers that the lease has saved."""
    saved = next(item for item in saved_lease.functions if item.address == address)
    return [bench.machine.read(address, item.offset, item.width) for item in saved.registers]

"""Less common faults, as they show in the registers and interrupts."""

import asyncio
import math
from typing import Any

import pytest

from holdfast.services.machine.machine import Machine
from holdfast.services.machine.topology.loader import parse_topology, replace_spec_fields
from holdfast.services.machine.topology.specs import InvalidHardwareError
from holdfast.services.machine.topology.validation import validate_function
from holdfast.shared.pcie import Address, errors
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.requests import Inject, Injection
from tests.unit.machine.machine_bench import DISK, LONG_S, NESTED, PORT, TRAINING_S, MachineBench

pytestmark = pytest.mark.virtual_time

ROOT = r.RootErrorStatus
ROOT_BITS = 0x7F
RP_PIO = {str(bit.name).lower(): bit for bit in r.RpPio}
HEADER = (0x04000001, 0x0000000F, 0x01000000, 0x0)


@pytest.mark.parametrize("name", sorted(RP_PIO))
async def test_each_rp_pio_error_contains_and_is_logged_with_its_request(bench: MachineBench, name: str) -> None:
    bench.inject(Injection.DPC, PORT, reason="rp_pio", names=(name,), header=HEADER)
    status = bench.get(PORT, r.DPC_STATUS)
    assert errors.dpc_reason(status) is r.DpcReason.RP_PIO
    assert bench.get(PORT, r.RP_PIO_STATUS) == RP_PIO[name]
    assert 1 << ((status & r.DPC_RP_PIO_FIRST_ERROR) >> r.DPC_RP_PIO_FIRST_ERROR_SHIFT) == RP_PIO[name]
    assert tuple(bench.get(PORT, register) for register in r.RP_PIO_HEADER_LOG) == HEADER
    assert bench.take_vectors() == [0, 2]
    assert not bench.link_active()


async def test_a_nonfatal_message_triggers_10b_and_is_swallowed() -> None:
    bench = MachineBench(dpc_trigger="nonfatal")
    bench.inject(Injection.ERROR, DISK, names=("CmpltTO",))
    assert errors.dpc_reason(bench.get(PORT, r.DPC_STATUS)) is r.DpcReason.ERR_NONFATAL
    assert bench.get(PORT, r.DPC_SOURCE) == DISK.requester_id
    assert bench.get(PORT, r.ROOT_ERROR_STATUS) & ROOT_BITS == 0


async def test_a_poisoned_tlp_is_nonfatal_where_it_is_received() -> None:
    bench = MachineBench(dpc=False)
    bench.inject(Injection.ERROR, DISK, names=("TLP",), header=HEADER)
    assert bench.get(DISK, r.UNCORRECTABLE_STATUS) == r.Uncorrectable.POISONED_TLP
    assert bench.get(DISK, r.DEVICE_STATUS) & r.DeviceStatus.NONFATAL_DETECTED
    assert bench.get(PORT, r.ROOT_ERROR_STATUS) & ROOT_BITS == ROOT.UNCORRECTABLE_RECEIVED | ROOT.NONFATAL_RECEIVED


async def test_a_poisoned_tlp_at_the_root_port_is_its_own_and_contains(bench: MachineBench) -> None:
    bench.inject(Injection.ERROR, PORT, names=("TLP",), header=HEADER)
    assert errors.dpc_reason(bench.get(PORT, r.DPC_STATUS)) is r.DpcReason.UNCORRECTABLE
    assert bench.get(PORT, r.UNCORRECTABLE_STATUS) == r.Uncorrectable.POISONED_TLP


@pytest.mark.parametrize(
    ("name", "received"),
    [
        ("CorrIntErr", ROOT.CORRECTABLE_RECEIVED),
        ("UncorrIntErr", ROOT.UNCORRECTABLE_RECEIVED | ROOT.FIRST_FATAL | ROOT.FATAL_RECEIVED),
    ],
)
async def test_internal_errors_are_reported(name: str, received: ROOT) -> None:
    bench = MachineBench(dpc=False)
    bench.inject(Injection.ERROR, DISK, names=(name,))
    assert bench.get(PORT, r.ROOT_ERROR_STATUS) & ROOT_BITS == received


async def test_reports_both_quirk_contains_and_forwards_the_message() -> None:
    bench = MachineBench(quirks=["reports_both"])
    bench.inject(Injection.ERROR, DISK, names=("MalfTLP",))
    assert errors.dpc_reason(bench.get(PORT, r.DPC_STATUS)) is r.DpcReason.ERR_FATAL
    assert bench.get(PORT, r.ROOT_ERROR_STATUS) & ROOT.FATAL_RECEIVED
    assert bench.get(PORT, r.ERROR_SOURCE) >> 16 == DISK.requester_id
    assert sorted(bench.take_vectors()) == [0, 1, 2]


async def test_reports_both_quirk_applies_to_the_ports_own_errors() -> None:
    bench = MachineBench(quirks=["reports_both"])
    bench.inject(Injection.ERROR, PORT, names=("DLP",))
    assert errors.dpc_reason(bench.get(PORT, r.DPC_STATUS)) is r.DpcReason.UNCORRECTABLE
    assert bench.get(PORT, r.ERROR_SOURCE) >> 16 == PORT.requester_id
    assert sorted(bench.take_vectors()) == [0, 1, 2]


async def test_scenario_31_stale_status_is_latched_and_nothing_was_sent() -> None:
    bench = MachineBench(stale=["MalfTLP", "BadTLP"])
    assert bench.get(PORT, r.UNCORRECTABLE_STATUS) == r.Uncorrectable.MALFORMED_TLP
    assert bench.get(PORT, r.CORRECTABLE_STATUS) == r.Correctable.BAD_TLP
    assert bench.get(PORT, r.DEVICE_STATUS) & r.DeviceStatus.FATAL_DETECTED
    assert bench.get(PORT, r.ROOT_ERROR_STATUS) & ROOT_BITS == 0
    assert bench.get(PORT, r.DPC_STATUS) == 0
    assert bench.take_vectors() == []


@pytest.mark.parametrize(
    ("fields", "match"),
    [
        ({"stale": ["Nonsense"]}, "01:00.0: stale: unknown AER error .Nonsense"),
        ({"stale": ["MalfTLP"], "aer": False}, "01:00.0: stale names AER errors, and the function has no aer"),
        ({"quirks": ["reports_both"]}, "01:00.0: reports_both is a quirk of ports with dpc"),
        ({"quirks": ["sleeps"]}, "unknown value `sleeps`"),
    ],
)
def test_impossible_topology_is_refused(fields: dict[str, Any], match: str) -> None:
    disk = parse_topology(
        '[[function]]\naddress="00:01.0"\nkind="root_port"\nbus=[1,1]\nvendor=1\ndevice=1\n'
        '[[function]]\naddress="01:00.0"\nkind="endpoint"\nvendor=1\ndevice=1\n'
    ).functions[1]
    with pytest.raises(InvalidHardwareError, match=match):
        validate_function(replace_spec_fields(disk, fields))


async def test_lost_interrupts_never_arrive_and_the_next_does(bench: MachineBench) -> None:
    bench.inject(Injection.INTERRUPT_LOST, PORT, service="dpc", count=2)
    for expected in ([], [], [2]):
        bench.inject(Injection.DPC, PORT, reason="uncorrectable")
        assert [vector for vector in bench.take_vectors() if vector == 2] == expected
        bench.put(PORT, r.DPC_STATUS, r.DpcStatus.TRIGGER | r.DpcStatus.INTERRUPT)
        await asyncio.sleep(LONG_S)


async def count_link_ups(bench: MachineBench, seconds: float) -> int:
    """Count how often the nested link comes up within `seconds`."""
    count, was_up = 0, bench.link_active(NESTED)
    for _ in range(int(seconds / 0.001)):
        await asyncio.sleep(0.001)
        up = bench.link_active(NESTED)
        count += up and not was_up
        was_up = up
    return count


async def retrain(bench: MachineBench) -> None:
    bench.set_bits(NESTED, r.LINK_CONTROL, r.LinkControl.LINK_DISABLE, on=True)
    bench.set_bits(NESTED, r.LINK_CONTROL, r.LinkControl.LINK_DISABLE, on=False)


async def test_unstable_link_drops_count_times_and_then_stays_up() -> None:
    bench = MachineBench(dpc=False)
    bench.inject(Injection.UNSTABLE_LINK, NESTED, for_s=0.006, count=3)
    assert await count_link_ups(bench, LONG_S) == 0, "it drops from the next training on"
    assert bench.link_active(NESTED)
    await retrain(bench)
    assert await count_link_ups(bench, LONG_S) == 4
    assert bench.link_active(NESTED)
    await retrain(bench)
    assert await count_link_ups(bench, LONG_S) == 1


async def test_permanently_unstable_link_is_fixed_by_link_up_or_swap() -> None:
    bench = MachineBench(dpc=False)
    for cure in (Injection.LINK_UP, Injection.SWAP):
        bench.inject(Injection.UNSTABLE_LINK, NESTED, count=0)
        await retrain(bench)
        assert await count_link_ups(bench, LONG_S) > LONG_S / (TRAINING_S + 0.02)
        bench.inject(cure, NESTED)
        await asyncio.sleep(0.1)
        assert bench.link_active(NESTED)
        assert await count_link_ups(bench, LONG_S) == 0


async def test_retraining_cancels_a_scheduled_drop() -> None:
    bench = MachineBench(dpc=False)
    bench.inject(Injection.UNSTABLE_LINK, NESTED, for_s=0.5, count=1)
    for _ in range(3):
        await retrain(bench)
        await asyncio.sleep(0.1)
    assert await count_link_ups(bench, 0.3) == 0, "what was planned for the link that went down does not hit the next"
    assert await count_link_ups(bench, LONG_S) == 1


async def test_unstable_link_causes_surprise_down_and_dpc(bench: MachineBench) -> None:
    bench.inject(Injection.UNSTABLE_LINK, PORT)
    bench.set_bits(PORT, r.LINK_CONTROL, r.LinkControl.LINK_DISABLE, on=True)
    bench.set_bits(PORT, r.LINK_CONTROL, r.LinkControl.LINK_DISABLE, on=False)
    await asyncio.sleep(LONG_S)
    assert bench.get(PORT, r.UNCORRECTABLE_STATUS) == r.Uncorrectable.SURPRISE_DOWN
    assert bench.get(PORT, r.DPC_STATUS) & r.DpcStatus.TRIGGER


@pytest.mark.parametrize(
    ("what", "fields", "match"),
    [
        (Injection.INTERRUPT_LOST, {}, "interrupt_lost needs a service: hotplug, aer, dpc"),
        (Injection.INTERRUPT_LOST, {"service": "dpc", "count": 0}, "a count of at least 1"),
        (Injection.UNSTABLE_LINK, {"count": -1}, "a count of at least 1"),
        (Injection.UNSTABLE_LINK, {"for_s": -0.5}, "for_s must be .* not -0.5"),
        (Injection.LINK_FLAP, {"for_s": math.nan}, "for_s must be"),
        (Injection.BUTTON, {"after_s": -math.inf}, "after_s must be"),
        (Injection.DPC, {"reason": "rp_pio", "names": ("tape_timeout",)}, "unknown rp_pio error"),
        (Injection.ERROR, {"names": ("NoSuch",)}, "unknown AER error .NoSuch"),
    ],
)
async def test_impossible_injection_is_refused(
    bench: MachineBench, what: Injection, fields: dict[str, Any], match: str
) -> None:
    with pytest.raises(InvalidHardwareError, match=match):
        bench.inject(what, PORT, **fields)


async def test_an_endpoint_raises_no_interrupts_to_lose(bench: MachineBench) -> None:
    with pytest.raises(InvalidHardwareError, match="needs a port or an event collector"):
        bench.inject(Injection.INTERRUPT_LOST, DISK, service="aer")


COLLECTOR, SOUND, CRYPTO = (Address.parse(text) for text in ("00:1e.0", "00:1f.0", "00:1d.0"))
INTEGRATED = """
[[function]]
address = "00:1e.0"
kind = "event_collector"
vendor = 0x8086
device = 1
collects = ["00:1f.0"]
vectors = { aer = 3 }

[[function]]
address = "00:1f.0"
kind = "integrated_endpoint"
vendor = 0x8086
device = 2

[[function]]
address = "00:1d.0"
kind = "integrated_endpoint"
vendor = 0x8086
device = 3
"""


async def test_an_integrated_endpoint_reports_to_its_event_collector() -> None:
    machine, raised = Machine(parse_topology(INTEGRATED)), list[tuple[Address, int]]()
    machine.add_interrupt_listener(lambda port, vector: raised.append((port, vector)))
    collector = machine.board.find_function(COLLECTOR)
    assert collector is not None

    machine.inject(Inject(what=Injection.ERROR, target=CRYPTO, names=("MalfTLP",)))
    assert not raised, "nobody collects its messages"
    machine.inject(Inject(what=Injection.ERROR, target=SOUND, names=("MalfTLP",)))
    assert raised == [(COLLECTOR, 3)]
    assert collector.get_register(r.ROOT_ERROR_STATUS) & ROOT.FATAL_RECEIVED
    assert collector.get_register(r.ERROR_SOURCE) >> 16 == SOUND.requester_id

    machine.inject(Inject(what=Injection.INTERRUPT_LOST, target=COLLECTOR, service="aer"))
    collector.set_register(r.ROOT_ERROR_STATUS, 0)
    machine.board.settle_and_raise_interrupts()
    machine.inject(Inject(what=Injection.ERROR, target=COLLECTOR, names=("UncorrIntErr",)))
    assert collector.get_register(r.ERROR_SOURCE) >> 16 == COLLECTOR.requester_id, "its own errors, too"
    assert len(raised) == 1, "and that message was lost"

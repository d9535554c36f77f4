"""Every injection has its effect, or its reply says why not. The expected effects are those of PCIe §6.2 and §6.7."""

import asyncio
import contextlib
from typing import NamedTuple

import pytest

from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol import Refused, from_builtins
from holdfast.shared.protocol.requests import Injection, InjectReply, InjectRequest
from tests.integration.bench import Bench, SimulatedTestStack
from tests.simulated import simulated
from tests.topologies import card, function, port

pytestmark = simulated()

FATAL_BY_DEFAULT = {"DLP", "SDES", "FCP", "RxOF", "MalfTLP", "UncorrIntErr"}  # §7.8.4.4
MASKED = "NonFatalErr"  # §7.8.4.6; the simulated firmware unmasks all others
CORRECTABLE = [bit.kernel_name for bit in r.Correctable]
AER, DPC, SILENT = ("aer_fatal", "aer_nonfatal"), ("dpc", "dpc"), (None, None)
FULL_SLOT = {"power_controller": True, "button": True, "mrl": True}


class Target(NamedTuple):
    """A function in a tree of its own. `causes`: of the recovery from its fatal and its non-fatal errors."""

    address: str
    topology: str
    causes: tuple
    has_aer: bool = True


def make_switch(bus, **fields):
    upstream = function(f"0000:{bus:02x}:00.0", "upstream_port", bus=[bus + 1, bus + 2])
    downstream = function(f"0000:{bus + 1:02x}:00.0", "downstream_port", bus=[bus + 2, bus + 2], **fields)
    return port(bus, last=bus + 2) + upstream + downstream + card(bus + 2)


INTEGRATED = function("0000:00:1d.0", "integrated_endpoint", flr=True)
TARGETS = {
    "card": Target("01:00.0", port(1, slot={"number": 1}) + card(1), AER),
    "root port": Target("00:02.0", port(2) + card(2), AER),
    "card below DPC": Target("03:00.0", port(3, dpc=True, slot={"number": 3, **FULL_SLOT}) + card(3), ("dpc", AER[1])),
    "card below DPC for ERR_NONFATAL": Target("04:00.0", port(4, dpc=True, dpc_trigger="nonfatal") + card(4), DPC),
    "card below disabled DPC": Target("05:00.0", port(5, dpc=True, dpc_trigger="off") + card(5), AER),
    "root port with DPC": Target("00:06.0", port(6, dpc=True, slot={"number": 6}) + card(6), DPC),
    "card without AER": Target("07:00.0", port(7) + card(7, aer=False), AER, has_aer=False),
    "card below a port without AER": Target("08:00.0", port(8, aer=False) + card(8), SILENT),
    "upstream port": Target("09:00.0", make_switch(9), AER),
    "downstream port": Target("0d:00.0", make_switch(12, slot={"number": 12}), AER),
    "card below a switch": Target("11:00.0", make_switch(15, dpc=True, slot={"number": 15}), ("dpc", AER[1])),
    "integrated endpoint": Target(
        "00:1d.0", INTEGRATED + function("0000:00:1e.0", "event_collector", collects=["0000:00:1d.0"]), AER
    ),
    "integrated endpoint without a collector": Target(
        "00:1f.0", function("0000:00:1f.0", "integrated_endpoint"), SILENT
    ),
}
SLOTS = {
    "empty slot": Target("00:14.0", port(20, dpc=True, slot={"number": 20}) + card(20, present=False), DPC),
    "slot of acpiphp": Target("15:00.0", port(21, slot={"number": 21, "acpiphp": True}) + card(21), AER),
}
FIELDS = {
    Injection.ERROR: {"names": ["CmpltTO"]},
    Injection.MRL: {"state": True},
    Injection.SWAP: {"card": {"0": {"device": 0x4242}}},
    Injection.DEGRADED_LINK: {"speed": 1},
    Injection.DRIVER: {"driver": {"name": "nvme", "dead": True}},
    Injection.INTERRUPT: {"service": "aer"},
}


@contextlib.asynccontextmanager
async def start(targets, prefix=""):
    topology = prefix + "".join(target.topology for target in targets.values())
    async with Bench(SimulatedTestStack(asyncio.get_running_loop(), topology)) as bench:
        await asyncio.sleep(2)
        yield bench


async def inject_everywhere(bench, targets, **fields):
    """Return for each target what the reply explains, and the events of its tree."""
    topology, seen, notes = await bench.topology(), len(bench.events()), {}
    for name, target in targets.items():
        request = from_builtins({"target": target.address, **fields}, InjectRequest)
        reply = await bench.request("pcie.lab.inject", request, InjectReply)
        notes[name] = reply.message if isinstance(reply, Refused) else reply.note
    await asyncio.sleep(6)

    def select(target):
        root = topology.path_to_root(Address.parse(target.address))[-1]
        return [event for event in bench.events()[seen:] if topology.path_to_root(event.port)[-1] == root]

    return {name: (notes[name], select(target)) for name, target in targets.items()}


def expect_effect(target, name, severity):
    if target.causes is SILENT or name == MASKED or (name in CORRECTABLE and not target.has_aer):
        return []
    is_fatal = severity == "fatal" if severity else name in FATAL_BY_DEFAULT
    return ["corrected" if name in CORRECTABLE else target.causes[not is_fatal]]


def list_effects(events):
    effects = {"recovery.started", "error.correctable"}
    return [event.cause or "corrected" for event in events if event.what in effects]


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(bit.kernel_name, marks=[pytest.mark.smoke] * (bit.kernel_name == "CmpltTO"))
        for bit in (*r.Uncorrectable, *r.Correctable)
    ],
)
async def test_each_error_has_the_effect_of_its_severity(name):
    other, usual = ("nonfatal", "fatal") if name in FATAL_BY_DEFAULT else ("fatal", "nonfatal")
    async with start(TARGETS) as bench:
        for severity in (other, None, usual):  # a severity lasts for one error
            results = await inject_everywhere(bench, TARGETS, what="error", names=[name], severity=severity)
            expected = {kind: expect_effect(target, name, severity) for kind, target in TARGETS.items()}
            assert {kind: list_effects(events) for kind, (_, events) in results.items()} == expected, severity
            for kind, (note, _) in results.items():
                assert bool(note) == (not expected[kind] or bool(severity and name in CORRECTABLE)), (kind, note)


@pytest.mark.parametrize("prefix", ["", "firmware_first = true\n"], ids=["native", "firmware_first"])
@pytest.mark.parametrize("what", sorted({*Injection} - {Injection.INTERRUPT_DELAY, Injection.INTERRUPT_LOST}))
async def test_each_event_is_noticed_or_explained(what, prefix):
    targets = TARGETS | SLOTS
    async with start(targets, prefix) as bench:
        drivers = bench.stack.simulated_host.machine.board.drivers
        for attempt in ("first", "repeated"):
            results = await inject_everywhere(bench, targets, what=what, **FIELDS.get(what, {}))
            topology = await bench.topology()
            failed = {str(item)[5:] for card in drivers.read_states().failed for item in topology.path_to_root(card)}
            silent = [kind for kind, result in results.items() if not (any(result) or targets[kind].address in failed)]
            assert not silent, attempt


@pytest.mark.parametrize("what", [Injection.INTERRUPT_DELAY, Injection.INTERRUPT_LOST])
async def test_an_interrupt_that_a_function_cannot_raise_is_explained(what):
    async with start(TARGETS) as bench:
        results = await inject_everywhere(bench, TARGETS, what=what, service="dpc", for_s=1)
        assert all(note for note, _ in results.values())
        assert [kind for kind, (note, _) in results.items() if "share a vector" in note] == ["root port with DPC"]


@pytest.mark.smoke
async def test_err_fatal_from_a_known_sender_is_recovered_whatever_its_severity_register_says(monkeypatch):
    monkeypatch.setattr("holdfast.services.machine.functions.errors._program_severity", lambda *_: None)
    targets = {"card": TARGETS["card"]}
    async with start(targets) as bench:
        results = await inject_everywhere(bench, targets, what="error", names=["CmpltTO"], severity="fatal")
        assert list_effects(results["card"][1]) == ["aer_fatal"]

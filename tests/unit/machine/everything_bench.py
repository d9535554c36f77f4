"""A bench with one of every kind of hardware, built from the everything.toml that ships in the wheel."""

from holdfast.services.fabric.hardware.interface import ConfigSpan, ConfigWrite
from holdfast.services.fabric.hardware.simulator_client import SimulatorClient
from holdfast.services.fabric.ledger.discovery import build_topology, take_snapshots
from holdfast.services.machine.machine import Machine
from holdfast.services.machine.topology.loader import load_topology
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.pcie import Address, Topology
from holdfast.shared.pcie import registers as r

from .machine_bench import MachineBench

FILE = DATA_DIRECTORY / "everything.toml"

A = Address.parse
BRIDGE_PORT, BRIDGE = A("00:01.0"), A("01:00.0")
ETHERNET, SCSI, SERIAL = A("02:00.0"), A("02:01.0"), A("02:1f.0")
COLLECTOR, COLLECTED, OTHER_COLLECTED = A("00:0b.0"), A("00:0c.0"), A("00:0d.0")
NIC_PORT, NIC, SECOND_NIC, NIC_8 = A("00:02.0"), A("10:00.0"), A("10:00.1"), A("10:01.0")
VIRTUAL = tuple(A(f"10:02.{n}") for n in range(8))
NO_LINK_REPORTING_PORT, HBA = A("00:03.0"), A("18:00.0")
NO_COMPLETION_PORT, NO_COMPLETION_DISK = A("00:05.0"), A("28:00.0")
COMPLETING_PORT = A("00:06.0")
OUT_OF_BAND_PORT = A("00:07.0")
LONG_S = 1.0


class EverythingBench(MachineBench):
    """The machine of everything.toml."""

    def __init__(self) -> None:
        self.power_on(load_topology(FILE))

    def topology(self) -> Topology:
        """Return the topology that the fabric would discover now."""
        return build_topology(
            take_snapshots({address: self.image(address) for address in self.machine.enumerate_addresses()})
        )

    def is_present(self, address: Address) -> bool:
        """Return whether a function responds. This also works for a VF, whose IDs read as all ones."""
        return self.machine.read(address, r.REVISION_AND_CLASS.offset, 4) != b"\xff\xff\xff\xff"


class DirectClient(SimulatorClient):
    """The fabric's client for the simulator, without the socket in between."""

    def __init__(self, machine: Machine) -> None:
        super().__init__("")
        self._machine = machine

    async def read(self, *spans: ConfigSpan) -> tuple[bytes, ...]:
        return tuple(self._machine.read(*span) for span in spans)

    async def write(self, *writes: ConfigWrite) -> None:
        for address, offset, data, _ in writes:
            self._machine.write(address, offset, data)

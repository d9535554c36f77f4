"""Run in the guest without any service: reset the subtree of a port, recover it, and print the registers that differ.

    python -m tests.guest.restore_check 0000:00:08.0

QEMU's devices define the registers and which of them a reset clears.
"""

import asyncio
import os
import sys
from pathlib import Path
from typing import Final

from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.fabric import Scope
from holdfast.shared.recovery import LinkAndReadyTimeouts, roll_forward
from tests.conformance.dump_bench import differences
from tests.conformance.recovery_bench import EffectRunner, bus_reset, lease
from tests.unit.machine.everything_bench import EverythingBench

_DEVICES: Final = Path("/sys/bus/pci/devices")
# An emulated processor on a busy machine.
_SLOW_TIMEOUTS: Final = LinkAndReadyTimeouts(link_timeout_s=60.0, ready_timeout_s=60.0)


class SysfsConfigSpace:
    """Config space access through sysfs, with the interface of the simulator."""

    def enumerate(self) -> tuple[Address, ...]:
        return tuple(sorted(Address.parse(item.name) for item in _DEVICES.iterdir()))

    def read(self, address: Address, offset: int, length: int) -> bytes:
        with (_DEVICES / str(address) / "config").open("rb", buffering=0) as config:
            return os.pread(config.fileno(), length, offset).ljust(length, b"\0")

    def write(self, address: Address, offset: int, data: bytes) -> None:
        with (_DEVICES / str(address) / "config").open("wb", buffering=0) as config:
            os.pwrite(config.fileno(), data, offset)


class SysfsHost(EverythingBench):
    """This host, with the interface of the simulator's test fixture."""

    def __init__(self) -> None:
        self.machine = SysfsConfigSpace()  # type: ignore[assignment]
        self._capabilities = {item.address: item.capabilities for item in self.topology()}

    def images(self) -> dict[Address, bytes]:
        return {address: self.image(address) for address in self.machine.enumerate_addresses()}


async def main(port: Address) -> None:
    host = SysfsHost()
    topology, reset_lease, before = host.topology(), lease(host, port, Scope.LINK_RESET), host.images()
    memory = host.get(port, r.PREFETCHABLE_BASE_UPPER) << 32
    bus_reset(host, port)
    verified = await EffectRunner(host, topology).run(roll_forward(reset_lease, topology, _SLOW_TIMEOUTS))
    outcomes = (f"{item.function} {item.result}" for item in verified.outcomes)
    lines = (f"memory from {memory:#x}", *outcomes, *differences(before, host.images()))
    sys.stdout.write("".join(f"{line}\n" for line in lines))


if __name__ == "__main__":
    asyncio.run(main(Address.parse(sys.argv[1])))

"""`python -m tests.soak.polling` measures the CPU cost of polling for interrupts on ports taken over from the kernel.

The sysfs files are copies on a tmpfs. A real config space access takes about a microsecond longer.
"""

import asyncio
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import uvloop

from holdfast.services.fabric.hardware.registers import RegisterAccessor
from holdfast.services.fabric.ledger.discovery import classify_by_response
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware
from holdfast.services.fabric.locks import FabricLocks
from holdfast.services.fabric.polling import InterruptPoller
from holdfast.services.machine.machine import Machine
from holdfast.services.machine.topology.loader import parse_topology
from holdfast.shared.pcie import Address, Function
from holdfast.shared.pcie.registers import CONFIG_SPACE_SIZE, SLOT_STATUS, SlotStatus
from holdfast.shared.protocol.fabric import Mode
from tests.topologies import slot

PORTS: Final = (1, 24, 64)
SECONDS: Final = 5.0


@asynccontextmanager
async def polling_host(files: Path, count: int, mode: Mode) -> AsyncIterator[tuple[InterruptPoller, Path, Function]]:
    """Write the files of a host with `count` ports. Yield its poller, and one port with its config file."""
    machine = Machine(parse_topology(slot(1)))
    port = machine.enumerate_addresses()[0]
    image = machine.read(port, 0, CONFIG_SPACE_SIZE)
    addresses = [Address(0, 0, number // 8 + 1, number % 8) for number in range(count)]
    for address in addresses:
        device_dir = files / f"sys/bus/pci/devices/{address}"
        device_dir.mkdir(parents=True)
        (device_dir / "config").write_bytes(image)
    hardware = LinuxHardware(mode, lambda: True, files, tuple(addresses))
    registers = RegisterAccessor(hardware)
    snapshots = classify_by_response(await registers.read_config_images(tuple(addresses))).snapshots
    state = FabricState(snapshots=snapshots, owned_ports=tuple(addresses), mode=mode)

    async def ignore(*_: Any) -> None:
        """Discard the notification."""

    locks = FabricLocks(lambda: state.topology)
    executor: Any = SimpleNamespace(locks=locks, host_info_changed=asyncio.Event(), state=state)
    yield InterruptPoller(executor, hardware, ignore, ignore), device_dir / "config", snapshots[-1].function


def latch(config: Path, port: Function) -> None:
    """Latch a change at a port, which makes the fabric poll faster for a second."""
    image = bytearray(config.read_bytes())
    image[port.register_offset(SLOT_STATUS)] |= int(SlotStatus.PRESENCE_CHANGED)
    config.write_bytes(image)


async def cpu_share(polling: InterruptPoller) -> float:
    """Return the CPU time of polling as a fraction of the elapsed time."""
    connected = asyncio.Event()
    connected.set()
    started, cpu_started = time.perf_counter(), time.process_time()
    task = asyncio.create_task(polling.run(connected))
    await asyncio.sleep(SECONDS)
    task.cancel()
    return (time.process_time() - cpu_started) / (time.perf_counter() - started)


async def measure() -> None:
    """Print a line for each number of ports."""
    sys.stdout.write("MODE    PORTS    IDLE    BUSY\n")
    for mode, count in product((Mode.PROTECT, Mode.OWN), PORTS):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as files:
            async with polling_host(Path(files), count, mode) as (polling, config, port):
                idle = await cpu_share(polling)
                latch(config, port)
                busy = await cpu_share(polling)
        sys.stdout.write(f"{mode:7} {count:5} {idle:7.2%} {busy:7.2%}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    uvloop.run(measure())

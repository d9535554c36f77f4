"""The kinds of hardware that a fabric can run on, each with a card in a slot that a test can pull and reseat."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from typing import Any, Final

import pytest

from holdfast.services.fabric.hardware.interface import ConfigSpan, Hardware
from holdfast.services.fabric.hardware.simulator_client import SimulatorClient
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware, find_startup_obstacle
from holdfast.services.laboratory.simulation.hardware import SimulatedHardware
from holdfast.services.laboratory.simulation.loop import SimulatedLoop
from holdfast.services.laboratory.simulation.simulate import run_in_virtual_time
from holdfast.services.machine.machine import Machine
from holdfast.services.machine.server import MachineServer
from holdfast.services.machine.topology.loader import parse_topology
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Mode
from holdfast.shared.protocol.requests import Inject, Injection
from tests.topologies import card, port
from tests.unit.fabric.linux_tree import PCIEHP, LinuxTree

PORT, CARD = Address.parse("00:08.0"), Address.parse("01:00.0")  # as in the guest of tests/guest
MAY_CHANGE: Final = "MAY_CHANGE_THIS_HOST"  # set in a guest
BOOT = "this one"


class HardwareUnderTest:
    """Hardware, and the physical actions on it. A test that needs an unavailable action is skipped."""

    def __init__(
        self,
        hardware: Hardware,
        pull: Callable[[], None] | None = None,
        seat: Callable[[], None] | None = None,
        *,
        may_change: bool = True,
    ) -> None:
        self.hardware = hardware
        self._pull = pull
        self._seat = seat
        self._may_change = may_change

    def writable_slot(self) -> tuple[Address, Address]:
        """Return a port with a slot and the card in it, or skip the test if nothing may be written."""
        if not self._may_change:
            pytest.skip("not applicable: nothing is changed on the machine that these tests run on")
        return PORT, CARD

    async def read(self, address: Address, offset: int, length: int) -> bytes:
        (data,) = await self.hardware.read(ConfigSpan(address, offset, length))
        return data

    def pull(self) -> None:
        if self._pull is None:
            pytest.skip("not applicable: no card can be pulled from this slot")
        self._pull()

    def seat(self) -> None:
        assert self._seat is not None
        self._seat()


HardwareCheck = Callable[[HardwareUnderTest], Coroutine[Any, Any, None]]


def _machine() -> Machine:
    return Machine(parse_topology(port(8, slot={"number": 1}, bus=[1, 1]) + card(1)), boot_id=BOOT)


def _machine_testbed(machine: Machine, hardware: Hardware) -> HardwareUnderTest:
    return HardwareUnderTest(
        hardware,
        lambda: machine.inject(Inject(what=Injection.REMOVE, target=PORT)),
        lambda: machine.inject(Inject(what=Injection.INSERT, target=PORT)),
    )


@contextlib.asynccontextmanager
async def machine_over_socket(path: Path) -> AsyncIterator[HardwareUnderTest]:
    """Yield the simulator, reached through its socket."""
    machine = _machine()
    server = MachineServer(machine, path)
    await server.start()
    try:
        yield _machine_testbed(machine, SimulatorClient(str(path)))
    finally:
        await server.close()


@contextlib.asynccontextmanager
async def fake_linux_host(tree: LinuxTree) -> AsyncIterator[HardwareUnderTest]:
    """Yield a fake sysfs tree that contains the simulator's config spaces."""
    machine = _machine()
    images = {address: machine.read(address, 0, reg.CONFIG_SPACE_SIZE) for address in machine.enumerate_addresses()}

    def seat() -> None:
        tree.add(CARD, images[CARD], above=PORT, driver="nvme")

    tree.add(PORT, images[PORT], driver="pcieport")
    tree.add_service(PORT, PCIEHP)
    seat()
    yield HardwareUnderTest(LinuxHardware(Mode.GUARD, lambda: False, tree.root), lambda: tree.remove(CARD), seat)


@contextlib.asynccontextmanager
async def this_host() -> AsyncIterator[HardwareUnderTest]:
    """Yield the host that runs the tests. It is only read, unless the environment allows changes."""
    may_change = MAY_CHANGE in os.environ
    if why := find_startup_obstacle(Mode.OBSERVE):
        pytest.skip(f"not applicable: {why}")
    mode = Mode.GUARD if may_change else Mode.OBSERVE
    yield HardwareUnderTest(LinuxHardware(mode, lambda: False), may_change=may_change)


def run_in_simulation(check: HardwareCheck) -> None:
    """Run a check on the simulator, as a simulated fabric reaches it."""

    async def work(loop: SimulatedLoop) -> None:
        machine = _machine()
        await check(
            _machine_testbed(
                machine, SimulatedHardware(machine, loop.create_node("board"), loop, lambda *_: None, lambda: None)
            )
        )

    # The checks read undefined registers and young links on purpose.
    run_in_virtual_time(work, on_line=lambda *_: None)


async def until(condition: Callable[[], Coroutine[Any, Any, bool]]) -> None:
    """Wait for a link to train, or to go down."""
    for _ in range(3000):
        if await condition():
            return
        await asyncio.sleep(0.01)
    raise AssertionError(f"{condition.__name__}: not after 30 s")

"""A simulated host with one card that hangs and one neighbour, and the checks of its hardware afterwards."""

import asyncio
import contextlib
from typing import Final, NamedTuple

from holdfast.services.laboratory.simulation.invariants.final_state import read_function_state, read_slot_enables
from holdfast.services.laboratory.simulation.invariants.health import list_working_functions
from holdfast.services.laboratory.simulation.invariants.kernel import check_slot_owners
from holdfast.services.machine.functions.hang import Cure
from holdfast.shared.client import HostClient, read_host
from holdfast.shared.health import Health
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol import from_builtins
from holdfast.shared.protocol.fabric import Mode, Use
from holdfast.shared.protocol.requests import Inject
from holdfast.shared.runtime import MemoryBus
from holdfast.shared.settings.target import BusTarget
from tests.integration.bench import Bench, SimulatedTestStack
from tests.topologies import card, function, port

CARD: Final = "0000:03:00.0"
NEIGHBOUR: Final = "0000:04:00.0"
MODES: Final = (Mode.OWN, Mode.GUARD, Mode.PROTECT)
SETTLE_S: Final = 15.0  # longer than hotplug and pciehp take to give up on a card
POWERED: Final = {"number": 3, "power_controller": True}


class Seat(NamedTuple):
    """Where the card sits."""

    topology: str
    port: str = "0000:00:03.0"
    has_power_controller: bool = False


def on_root_port(extra="", card_fields=(), **fields):
    """Return a topology with the card below one root port, and the neighbour below another."""
    own = port(3, dpc=True, **fields) + card(3, **{"flr": True, **dict(card_fields)}) + extra
    return own + port(4, dpc=True, slot={"number": 4}) + card(4)


_BELOW_SWITCH: Final = (
    port(1, last=4, dpc=True)
    + function("0000:01:00.0", "upstream_port", bus=[2, 4])
    + function("0000:02:00.0", "downstream_port", bus=[3, 3], dpc=True, slot=POWERED)
    + card(3, flr=True)
    + function("0000:02:01.0", "downstream_port", bus=[4, 4], dpc=True, slot={"number": 4})
    + card(4)
)
SEATS: Final = {
    "no_slot": Seat(on_root_port()),
    "in_band": Seat(on_root_port(slot={"number": 3})),
    "pins": Seat(on_root_port(slot={"number": 3, "out_of_band_presence": True})),
    "power": Seat(on_root_port(slot=POWERED), has_power_controller=True),
    "switch": Seat(_BELOW_SWITCH, "0000:02:00.0", has_power_controller=True),
    "functions": Seat(on_root_port(card("0000:03:00.1", "igb", flr=True), slot=POWERED), has_power_controller=True),
    "firmware_first": Seat("firmware_first = true\n" + on_root_port(slot=POWERED), has_power_controller=True),
}


class Rig:
    """A running host. `steps` lists what has reached the card, as the simulated hardware saw it."""

    def __init__(self, seat, mode, *, protects_drives=True, ignores_own_resets=False, **environment):
        self.seat, self.mode = seat, mode
        self.loop = asyncio.get_running_loop()
        self.stack = SimulatedTestStack(self.loop, seat.topology, environment)
        self.host = self.stack.simulated_host
        traits = {"protects_drives": protects_drives, "ignores_own_resets": ignores_own_resets}
        self.kernel = None if mode is Mode.OWN else self.host.enable_kernel_model(mode, **traits)
        self.bench = Bench(self.stack)
        self.port = self.find(seat.port).port
        self.root_port = str(self.port.function.topmost_function.address)
        self.steps: list[Cure] = []
        apply_cure = self.port.apply_cure

        def record_step(step, function=None):
            self.steps.append(step)
            apply_cure(step, function)

        self.port.apply_cure = record_step

    def find(self, address):
        return self.host.machine.board.find_function(Address.parse(address))

    def connect(self):
        return HostClient(MemoryBus(self.stack.server), BusTarget("memory", self.stack.host))

    def inject(self, what, target=CARD, **fields):
        self.host.inject(from_builtins({"what": what, "target": target, **fields}, Inject))

    def add_use(self, **fields):
        """Make the kernel model report a use of the card. Return a list, from which it can be removed."""
        self.kernel.uses.append(Use(function=Address.parse(CARD), **fields))
        return self.kernel.uses

    async def hang(self, reason, until):
        """Hang the card, and let hotplug do what it does by itself."""
        self.inject("hang", reason=reason, until=until)
        await asyncio.sleep(SETTLE_S)
        self.steps.clear()

    def remember_state(self):
        self._enables = read_slot_enables(self.host.machine)
        self._neighbour = self._read_neighbour()
        self._functions = [child.address for child in self.port.function.children if child.exists]

    def _read_neighbour(self):
        neighbour = self.find(NEIGHBOUR)
        binds = self.kernel and self.kernel.devices.bind_count_by_address[neighbour.address]
        events = [event.what for event in self.bench.events(port=neighbour.parent.address)]
        return neighbour, neighbour.config_space.reset_count, read_function_state(neighbour), binds, events

    def _list_working(self):
        return list_working_functions(self.host.machine, self.kernel)

    @property
    def is_powered(self):
        return self.port.slot is None or self.port.slot.is_powered

    @property
    def card_works(self):
        """Whether every function responds, has its BAR, and has a driver that runs."""
        works = self._list_working()
        return self.find(self.seat.port).port.hang is None and all(
            works.get(address) and self._has_driver(address) and self.find(str(address)).get_register(r.BAR[0]) >> 4
            for address in self._functions
        )

    def _has_driver(self, address):
        return self.kernel is not None or self.host.machine.board.drivers.bound_drivers[address] is not None

    async def list_problems(self):
        """Return what `status` and `doctor` report about the ports."""
        ports = (await read_host(self.connect())).assess().ports
        problems = [entry.assessment.reason for entry in ports if entry.assessment.health is not Health.HEALTHY]
        return problems + [delay.description for delay in (await self.bench.leases()).delays or ()]

    async def assert_nothing_is_left_behind(self):
        await self.assert_nothing_is_masked()
        self.assert_neighbour_is_untouched()

    async def assert_nothing_is_masked(self):
        assert all(lease.is_passive for lease in (await self.bench.leases()).leases)  # those record pciehp's work
        assert not self.port.function.is_secondary_bus_in_reset
        if self.kernel is None:
            assert read_slot_enables(self.host.machine) == self._enables
        else:
            assert not list(check_slot_owners(self.kernel, await self.bench.topology(), self.mode))

    def assert_neighbour_is_untouched(self):
        assert self._read_neighbour() == self._neighbour
        assert self._list_working()[Address.parse(NEIGHBOUR)]


@contextlib.asynccontextmanager
async def start_rig(seat, mode, prepare=lambda _: None, **environment):
    """Start a host, and wait until it is quiet. `prepare` gets the rig before the services start."""
    rig = Rig(SEATS[seat] if isinstance(seat, str) else seat, mode, **environment)
    prepare(rig)
    async with rig.bench:
        await asyncio.sleep(2)
        rig.remember_state()
        yield rig

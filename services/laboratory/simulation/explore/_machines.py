"""Machines drawn from a seed: nesting, slots and soldered ports, conventional bridges, slow devices, all sorts of drivers."""

import random
from collections.abc import Iterable
from typing import Any, Final, TypeAlias

from shared.pcie import Address

Table: TypeAlias = dict[str, Any]  # one [[function]] of a topology file

_ROOTS_MAX: Final = 3
_PORTS_MAX: Final = 3  # below a switch
_READY_S: Final = (0.01, 0.01, 0.5)
SLOW_S: Final = 7.0  # a card that needs so long is found by a later look, when it was seated while all was running
_DRIVERS: Final[tuple[Table | None, ...]] = (
    {"name": "nvme"},
    {"name": "nvme"},
    {"name": "mlx5_core", "delay_s": 0.3},
    {"name": "xocl", "delay_s": 4.0},  # longer than Linux waits for it
    {"name": "igb", "error_detected": "can_recover"},
    {"name": "old", "callbacks": False},
    None,
)


def draw_machine(dice: random.Random) -> tuple[Table, ...]:
    """Return the tables of a machine."""
    machine = _MachineBuilder(dice)
    for number in range(dice.randint(1, _ROOTS_MAX)):
        machine.root(number + 1)
    return tuple(machine.tables)


def buses_below(port: Address, machine: Iterable[Table]) -> tuple[int, int]:
    """Return the first and the last bus below a port."""
    first, last = next(table["bus"] for table in machine if table["address"] == str(port))
    return first, last


def chance(dice: random.Random, probability: float) -> bool:
    """Say yes so often."""
    return dice.random() < probability


class _MachineBuilder:
    def __init__(self, dice: random.Random) -> None:
        self.tables: list[Table] = []
        self._dice = dice
        self._bus = 0
        self._ready_s = dice.choice((_READY_S, _READY_S, (*_READY_S, SLOW_S)))

    def root(self, number: int) -> None:
        """Add a root port, and what is below it."""
        port = self._port(f"0000:00:{number:02x}.0", "root_port")
        bus = self._next_bus()
        below = self._dice.choice(("card", "two", "two", "switch", "switch", "bridge"))
        match below:
            case "switch":
                self._switch(bus)
            case "bridge":
                self._bridge(bus)
            case _:
                self._card(bus, functions=1 + (below == "two"), slow=True)
        port["bus"] = [bus, self._bus]

    def _next_bus(self) -> int:
        self._bus += 1
        return self._bus

    def _port(self, address: str, kind: str) -> Table:
        dice = self._dice
        table: Table = {
            "address": address,
            "kind": kind,
            "vendor": 0x8086,
            "device": 0x6F04,
            "dpc": chance(dice, 0.7),
        }
        if chance(dice, 0.8):
            controller = chance(dice, 0.4)
            table["slot"] = {
                "number": len(self.tables) + 1,
                "power_controller": controller,
                "button": controller and chance(dice, 0.5),
                "command_completed": chance(dice, 0.3),
                "out_of_band_presence": chance(dice, 0.3),
            }
        if chance(dice, 0.3):
            table["vectors"] = {"hotplug": 0, "aer": 1, "dpc": 2}
        self.tables.append(table)
        return table

    def _switch(self, bus: int) -> None:
        upstream: Table = {
            "address": f"0000:{bus:02x}:00.0",
            "kind": "upstream_port",
            "vendor": 0x10B5,
            "device": 0x9765,
            "serial": bus,
        }
        self.tables.append(upstream)
        inside = self._next_bus()
        for number in range(self._dice.randint(1, _PORTS_MAX)):
            port = self._port(f"0000:{inside:02x}:{number:02x}.0", "downstream_port")
            below = self._next_bus()
            self._card(below, slow="slot" in port)  # without a slot, nothing looks for a card that is late
            port["bus"] = [below, below]
        upstream["bus"] = [inside, self._bus]

    def _bridge(self, bus: int) -> None:
        """Add a conventional bus: its function has no errors of its own, and no extended config space."""
        bridge: Table = {"address": f"0000:{bus:02x}:00.0", "kind": "pci_bridge", "vendor": 0x10B5, "device": 0x8112}
        self.tables.append(bridge)
        below = self._next_bus()
        bridge["bus"] = [below, below]
        self.tables.append(
            {"address": f"0000:{below:02x}:00.0", "kind": "conventional", "vendor": 0x1102, "device": 2, "aer": False}
        )
        self._card(bus, first=1)

    def _card(self, bus: int, *, functions: int = 1, first: int = 0, slow: bool = False) -> None:
        """Add functions that are ready together: hotplug takes a card as it is when its first function answers."""
        dice = self._dice
        ready_s = dice.choice(self._ready_s) if slow else _READY_S[0]
        driver = dice.choice(_DRIVERS)
        for number in range(first, first + functions):
            card: Table = {
                "address": f"0000:{bus:02x}:00.{number}",
                "kind": "endpoint",
                "vendor": 0x144D,
                "device": 0xA824,
                "class": 0x010802,
                "serial": 0x1000 + bus * 8 + number,
                "bars": [0x4000],
                "flr": chance(dice, 0.3),
                "ready_s": ready_s,
            }
            if driver is not None:
                card["driver"] = driver
            self.tables.append(card)

"""Scripted hardware for roll-forward tests: config spaces, a clock that `Pause` advances, and links that train."""

from collections.abc import Callable
from typing import Any

from holdfast.shared.decisions.effects import Effect
from holdfast.shared.pcie import (
    NO_ANSWER,
    Address,
    RegisterValue,
    SimulatedConfigSpace,
    Topology,
    list_restore_writes,
    parse_function,
)
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.config_access import AnnounceRestore, EmitEvent, Pause, RunOperations
from holdfast.shared.protocol.events import EventData
from holdfast.shared.protocol.fabric import (
    Lease,
    Operation,
    Priority,
    Role,
    SavedFunction,
    SavedRegister,
    SavedSlot,
    Scope,
    Verb,
)
from holdfast.shared.protocol.procedures import RollForwardResult
from holdfast.shared.recovery import LinkAndReadyTimeouts, roll_forward
from tests.effect_runner import run_logic
from tests.unit.fabric.fake_hardware import (
    ACTIVE,
    CARD,
    DOWN,
    DPC_STATUS,
    ENABLES,
    ERROR_MASK,
    HOTPLUG,
    LINK_CONTROL,
    LINK_STATUS,
    NESTED,
    PRESENT,
    ROOT,
    SLOT_CONTROL,
    SLOT_STATUS,
    SURPRISE_DOWN,
    UP,
    make_config_space,
)

BRIDGE_CONTROL = reg.BRIDGE_CONTROL.offset
COMMAND = reg.COMMAND.offset
BAR0 = reg.BAR[0].offset
TRIGGER = int(reg.DpcStatus.TRIGGER)
BUSY = int(reg.DpcStatus.RP_BUSY)
SBR = int(reg.BridgeControl.SECONDARY_BUS_RESET)
MANAGED = int(reg.LinkStatus.BANDWIDTH_MANAGED)
RETRAIN = int(reg.LinkControl.RETRAIN_LINK)
DISABLE = int(reg.LinkControl.LINK_DISABLE)
OUT_OF_BAND = int(reg.SlotControl.IN_BAND_PRESENCE_DISABLE)
BAR_VALUE, COMMAND_VALUE = 0xFE00_0000, 0x0006


class ScriptedHardware:
    """A healthy tree with a lease on 00:01.0.

    00:01.0 slot -- 01:00.0 switch -- 02:00.0 slot -- 03:00.0 and 03:00.1
    """

    def __init__(self) -> None:
        kinds = reg.DeviceType
        self.spaces: dict[Address, SimulatedConfigSpace] = {
            ROOT: make_config_space(kinds.ROOT_PORT, bus=(1, 3), slot=HOTPLUG),
            UP: make_config_space(kinds.UPSTREAM_PORT, bus=(2, 3), serial=0x11),
            DOWN: make_config_space(kinds.DOWNSTREAM_PORT, bus=(3, 3), slot=HOTPLUG),
            CARD: make_config_space(kinds.ENDPOINT, serial=0x22),
            NESTED: make_config_space(kinds.ENDPOINT, serial=0x23),
        }
        for address, config in self.spaces.items():
            config.set_as_hardware(COMMAND, 2, COMMAND_VALUE)
            if address in {CARD, NESTED}:
                config.add_register(reg.Register("BAR 0", BAR0, 4, "", rw=0xFFFF_FFFF), 0)
                config.set_as_hardware(BAR0, 4, BAR_VALUE)
        parents = {UP: ROOT, DOWN: UP, CARD: DOWN, NESTED: DOWN}
        functions = []
        for address, config in sorted(self.spaces.items()):
            function = parse_function(address, config.to_bytes(), parents.get(address))
            assert function is not None
            functions.append(function)
        self.topology = Topology(functions=tuple(functions))
        self.images = {address: config.to_bytes() for address, config in self.spaces.items()}
        self.now = 0.0
        self.link_up_s = 0.03  # from release to link active
        self.ready_s: dict[Address, float] = {}  # time from a reset until the function responds
        self.link_drop_after_s: dict[Address, float] = {}  # per port: uptime after which its link drops, each time
        self.training_results: dict[Address, list[int]] = {}  # per port: Link Status of its next trainings
        self.stuck: set[Address] = set()  # ports whose link does not come up
        self.empty: set[Address] = set()  # ports whose card is gone
        self.unreachable: set[Address] = set()  # ports cut off by a fault above them
        self.writes: list[Operation] = []
        self.batches: list[list[Operation]] = []
        self.events: list[EmitEvent] = []
        self.scheduled: list[tuple[float, Callable[[], None]]] = []
        self._up_at: dict[Address, float] = {ROOT: 0.0, DOWN: 0.0}
        self._ready_at: dict[Address, float] = {}
        for port in (ROOT, DOWN):
            self.set(port, SLOT_CONTROL, self.get(port, SLOT_CONTROL) & ~ENABLES)
            self.set(port, ERROR_MASK, SURPRISE_DOWN, 4)

    # --- The lease ---

    def lease(
        self, *, priority: Priority = Priority.RECOVERY, scope: Scope = Scope.LINK_RESET, error_status: int | None = 0
    ) -> Lease:
        functions = tuple(
            SavedFunction(
                address=function.address,
                identity=function.identity,
                registers=tuple(
                    SavedRegister(*row) for row in list_restore_writes(function, self.images[function.address])
                ),
                uncorrectable_status=error_status,
                correctable_status=error_status,
            )
            for function in self.topology
        )
        slots = tuple(SavedSlot(port=port, enables=ENABLES, surprise_down_masked=False) for port in (ROOT, DOWN))
        return Lease(
            id="r-1",
            token=1,
            port=ROOT,
            priority=priority,
            scope=scope,
            role=Role.COORDINATOR,
            cause="dpc",
            holder="test",
            heartbeat_timeout_s=5.0,
            slots=slots if scope is not Scope.NO_MASK else (),
            functions=functions,
        )

    # --- Hardware ---

    def get(self, address: Address, offset: int, width: int = 2) -> int:
        return self.spaces[address].read(offset, width)

    def set(self, address: Address, offset: int, value: int, width: int = 2) -> None:
        self.spaces[address].set_as_hardware(offset, width, value)

    def take_down(self, port: Address) -> None:
        """Take the link below `port` down, which is a hot reset of everything below it."""
        self.set(port, LINK_STATUS, self.get(port, LINK_STATUS) & MANAGED)
        self._up_at.pop(port, None)
        for function in self.topology.descendants(port):
            config = self.spaces[function.address]
            config.hot_reset()
            self._ready_at.pop(function.address, None)
            if function.is_port:
                config.set_as_hardware(LINK_STATUS, 2, 0)
                self._up_at.pop(function.address, None)

    def break_link(self, port: Address) -> None:
        """Take the link down and keep it from coming up again."""
        self.stuck.add(port)
        self.take_down(port)

    def trigger_dpc(self, port: Address) -> None:
        self.set(port, DPC_STATUS, TRIGGER)
        self.take_down(port)

    def pull_card(self, port: Address) -> None:
        self.empty.add(port)
        self.take_down(port)
        self.set(port, SLOT_STATUS, self.get(port, SLOT_STATUS) & ~PRESENT)

    def swap_card(self, address: Address, *, serial: int) -> None:
        kind = self.topology.get(address).kind
        self.spaces[address] = make_config_space(kind, serial=serial)

    def is_reachable(self, address: Address) -> bool:
        if address in self.unreachable:
            return False
        parent = self.topology.get(address).parent
        if parent is None:
            return True
        if not self.is_reachable(parent):
            return False
        bridge = self.topology.get(parent)
        if self.get(parent, reg.SECONDARY_BUS.offset, 1) != bridge.secondary_bus:
            return False
        if not bridge.is_port:
            return True
        return bool(self.get(parent, LINK_STATUS) & ACTIVE) and self.now >= self._ready_at.get(address, 0.0)

    def _update_links(self) -> None:
        """Run the scheduled actions that are due, and bring up links that nothing holds down."""
        for when, action in [item for item in self.scheduled if item[0] <= self.now]:
            self.scheduled.remove((when, action))
            action()
        for port in (ROOT, DOWN):
            is_held_down = (
                self.get(port, BRIDGE_CONTROL) & SBR
                or self.get(port, LINK_CONTROL) & DISABLE
                or self.get(port, DPC_STATUS) & TRIGGER
                or port in self.stuck | self.empty
                or not self.is_reachable(port)
            )
            if is_held_down:
                self._up_at.pop(port, None)
                if self.get(port, LINK_STATUS) & ACTIVE:
                    self.take_down(port)
                continue
            up_at = self._up_at.setdefault(port, self.now + self.link_up_s)
            if port in self.link_drop_after_s and self.now >= up_at + self.link_drop_after_s[port]:
                self.set(port, LINK_STATUS, MANAGED)
                self.take_down(port)
                continue
            if self.now >= self._up_at[port] and not self.get(port, LINK_STATUS) & ACTIVE:
                self.set(port, LINK_STATUS, ACTIVE | MANAGED | self._next_training_result(port))
                for child in self.topology.children(port):
                    self._ready_at[child.address] = self.now + self.ready_s.get(child.address, 0.0)

    def _next_training_result(self, port: Address) -> int:
        results = self.training_results.get(port, [0])
        return results.pop(0) if len(results) > 1 else results[0]

    def _access(self, operation: Operation) -> RegisterValue:
        self._update_links()
        address, offset, width = operation.function, operation.offset, operation.width
        if not self.is_reachable(address):
            return NO_ANSWER
        config = self.spaces[address]
        value = config.read(offset, width)
        if operation.verb is Verb.READ:
            return value
        new = operation.value
        if operation.verb is Verb.READ_MODIFY_WRITE:
            new = value & ~operation.mask | operation.value & operation.mask
        self.writes.append(operation)
        config.write_as_software(offset, width, new)
        if offset == LINK_CONTROL and new & RETRAIN and self.get(address, LINK_STATUS) & ACTIVE:
            self.set(address, LINK_STATUS, ACTIVE | self._next_training_result(address))
        self._update_links()
        return new

    # --- Running the logic ---

    def emitted[F: EventData](self, kind: type[F]) -> list[F]:
        return [event.data for event in self.events if isinstance(event.data, kind)]

    def handle_effect(self, effect: Effect[Any]) -> object:
        match effect:
            case RunOperations():
                self.batches.append(list(effect.operations))
                return tuple(self._access(operation) for operation in effect.operations)
            case Pause():
                self.now += effect.seconds
                self._update_links()
                return self.now
            case AnnounceRestore():
                return None
            case EmitEvent():
                self.events.append(effect)
                return None
        raise AssertionError(f"{effect} is no effect of the recovery logic")

    def run_roll_forward(
        self, lease: Lease | None = None, bounds: LinkAndReadyTimeouts | None = None
    ) -> RollForwardResult:
        return run_logic(
            roll_forward(lease or self.lease(), self.topology, bounds or LinkAndReadyTimeouts(ready_timeout_s=5.0)),
            self.handle_effect,
        )

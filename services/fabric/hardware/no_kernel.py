"""The `Kernel` of a host that has none: the simulator, on which Holdfast drives every port."""

# ruff: noqa: ARG002, D102 - the protocol names and documents the parameters

from collections.abc import Collection, Iterable, Mapping

from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.handover.reading import Symptom
from holdfast.shared.handover.slot_choice import SlotChoice
from holdfast.shared.health_rules.cards import Card
from holdfast.shared.pcie import Address, Function, Identity, Incarnation, Topology
from holdfast.shared.protocol.fabric import HostSupport, KernelActivity, KernelDelay, PortService, Use
from holdfast.shared.recovery.injection import AerError

from .interface import ServiceProgress, SlotName, SuspendPreparation, WatchdogStatus


class NoKernel:
    """No driver is bound, nothing is in use, and every change is complete at once."""

    async def bound_services(self, port: Address) -> PortService:
        return PortService(0)

    async def unbound_services(self, port: Address) -> PortService:
        return PortService(0)

    async def unbind_services(self, port: Address, services: PortService) -> None:
        pass

    async def bind_services(self, port: Address, services: PortService, card: Collection[Function] = ()) -> None:
        pass

    async def hand_over(
        self,
        port: Address,
        action: HandOverAction,
        card: Collection[Function],
        *,
        wait: bool = True,
        symptom: Symptom | None = None,
        incarnations: Collection[Incarnation] = (),
    ) -> None:
        pass

    def has_kept_card(self, port: Address) -> bool:
        return False

    def has_running_recovery(self) -> bool:
        return False

    async def remove_function(self, function: Address, incarnation: Incarnation | None = None) -> bool:
        return True

    async def rescan(self, port: Address) -> bool:
        return True

    async def get_recovery_activity(
        self, ports: Collection[Address], topology: Topology
    ) -> Mapping[Address, KernelActivity]:
        return dict.fromkeys(ports, KernelActivity.IDLE)

    def get_failed_recovery_age(self, port: Address, topology: Topology) -> float | None:
        return None

    def find_last_reset(self, port: Address, topology: Topology) -> float | None:
        return None

    def ignored_ports(self) -> frozenset[Address]:
        return frozenset()

    def is_naming_devices(self) -> bool:
        return False

    def has_driver(self, function: Address) -> bool:
        return False

    def read_inodes(self, functions: Iterable[Address]) -> dict[Address, int]:
        return {}

    def read_enumerated_identity(self, function: Address) -> Identity | None:
        return None

    def read_drivers(self, functions: Iterable[Address]) -> dict[Address, str]:
        return {}

    def filter_passthrough(self, functions: Iterable[Address]) -> tuple[Address, ...]:
        return ()

    async def find_resetting_drivers(self, functions: Iterable[Address]) -> Mapping[Address, tuple[str, bool]]:
        return {}

    def read_slot_names(self) -> Mapping[Address, SlotName]:
        return {}

    async def choose_slots(self, slots: Collection[Address], topology: Topology) -> Mapping[Address, SlotChoice]:
        return {}

    async def get_mode_support(self, topology: Topology) -> HostSupport | None:
        return None

    def is_watchdog_handing_over(self, port: Address) -> bool:
        return False

    def find_watchdog_removal(self, port: Address) -> str | None:
        return None

    def forget_watchdog_removal(self, port: Address) -> None:
        pass

    def mark_removed_card(self, port: Address, *, is_removed: bool) -> None:
        pass

    def lock_misnamed_slot(self, port: Address) -> None:
        pass

    async def watch_suspends(self, preparing: SuspendPreparation) -> None:
        pass

    def has_resumed_since_unbind(self, port: Address) -> bool:
        return False

    def arm_pciehp_watchdog(
        self,
        slots: Mapping[Address, Collection[Function]],
        timeout_s: float,
        leased: Collection[Address],
        progress: ServiceProgress,
    ) -> WatchdogStatus:
        return WatchdogStatus()

    def blocked_functions(self) -> frozenset[Address]:
        return frozenset()

    def pending_change_ages(self) -> Mapping[Address, float]:
        return {}

    async def find_slow_operations(self, kernel_operations: Mapping[Address, float]) -> tuple[KernelDelay, ...]:
        return ()

    async def find_device_uses(self, functions: Iterable[Address], *, keeps_claims: bool = False) -> tuple[Use, ...]:
        return ()

    def list_claimed_functions(self) -> frozenset[Address]:
        return frozenset()

    async def release_disk_claims(self, needed: frozenset[Address]) -> None:
        pass

    def read_binding(self, function: Address) -> int:
        return 0

    async def read_remembered_cards(self) -> tuple[Card, ...]:
        return ()

    async def find_former_members(self, functions: Iterable[Address]) -> dict[str, str]:
        return {}

    async def read_device_names(self) -> dict[str, tuple[Address, ...]]:
        return {}

    def can_inject_errors(self) -> bool:
        return False

    def inject_error(self, error: AerError) -> str:
        return "this host has no kernel"

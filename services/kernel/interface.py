"""The kernel service's view of its host: events come in, and driver calls go out.

The implementations are Linux (`linux_host`) and the simulation's model of it. `tests/conformance/kernel` holds both to
one contract.
"""

from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from datetime import datetime
from typing import Protocol

from holdfast.shared.health.device_state import DeviceFacts
from holdfast.shared.health_rules.cards import Card, Evidence
from holdfast.shared.health_rules.device_states import FunctionReading
from holdfast.shared.health_rules.findings import AuditFinding
from holdfast.shared.linux import RemovalBlocker, Uevent
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.requests import DriverCall, DriverReply


class KernelStream[T](Protocol):
    """Messages that the kernel queues, in order, until they are read or its buffer overflows."""

    def read(self) -> Sequence[T]:
        """Return some of the oldest messages without blocking; none only if none is queued. Raises OSError."""

    async def wait(self) -> None:
        """Wait until a message may be queued. Raises OSError."""

    def close(self) -> None:
        """Release the stream."""


class DriverBinder(Protocol):
    """Executes driver calls. Its record of the drivers that it has unbound outlives the service."""

    @property
    def unbound_functions(self) -> tuple[Address, ...]:
        """The functions whose driver was unbound and has not been rebound."""

    @property
    def stopped_functions(self) -> tuple[Address, ...]:
        """Those of them that had a driver, and that the kernel has not enumerated again since."""

    @property
    def busy_functions(self) -> tuple[Address, ...]:
        """The functions with a call that the kernel is still executing, and that a process may be blocking."""

    async def handle_call(self, call: DriverCall) -> DriverReply:
        """Execute the equivalent of one callback. A driver that hangs or rejects its device votes DISCONNECT."""

    async def read_device(self, function: Address) -> DeviceFacts | None:
        """Return the kernel's state of a function for an operation; None while the kernel blocks its config space."""


class HostKernel(Protocol):
    """The kernel of one host. Every query may raise HostUnreadableError."""

    @property
    def drivers(self) -> DriverBinder:
        """The drivers of its functions."""

    @property
    def boot_id(self) -> str:
        """A text that differs for each boot."""

    def uptime_s(self) -> float:
        """Return the time on a clock that is close to the one in the log and the trace."""

    def open_log(self) -> KernelStream[str]:
        """Return the lines of /dev/kmsg, from the oldest record that the kernel still has. Raises OSError."""

    def explain_log_error(self, error: OSError) -> str:
        """Return the likely cause of an error from `open_log` or its stream, and the remedy."""

    def open_uevents(self) -> KernelStream[Uevent]:
        """Return the uevents from now on. Raises OSError."""

    def open_trace(self) -> KernelStream[str]:
        """Return the lines of the AER and link tracepoints from now on. Raises OSError, SysfsError."""

    def find_recovery_port(self, function: Address) -> Address | None:
        """Return the port that the kernel recovers after an error of this function; None if that is gone."""

    def list_endpoints(self, top: Address | None = None) -> tuple[Address, ...]:
        """Return the functions at and below `top` that are no bridges; with None, all that a recovery can reach."""

    async def is_recovering(self) -> bool | None:
        """Return whether a thread may be running a recovery; None if the threads cannot be inspected."""

    def list_functions(self) -> tuple[Address, ...]:
        """Return the functions that the kernel has enumerated."""

    def find_slot_name(self, port: Address) -> str | None:
        """Return the name of a port's slot in /sys/bus/pci/slots; None while it has no entry."""

    def has_pciehp(self, port: Address) -> bool:
        """Return whether pciehp is bound to a port."""

    def has_function(self, function: Address) -> bool:
        """Return whether the kernel has enumerated this function."""

    def has_watchdog_removed_card(self, port: Address) -> bool:
        """Return whether the fabric's watchdog has begun to remove a slot's card, and no other has replaced it yet."""

    def driver_name(self, function: Address) -> str | None:
        """Return the name of the driver that is bound to a function."""

    def binding_id(self, function: Address) -> int:
        """Return a number that changes whenever a driver is bound to a function; 0 if none is bound."""

    def command_line(self) -> str:
        """Return the kernel's command line."""

    def is_booting(self) -> bool:
        """Return whether drivers may still be starting the devices of this boot."""

    async def read_card_functions(self, busy: AbstractSet[Address]) -> tuple[FunctionReading, ...]:
        """Return the functions of the cards, without the state of those below `busy`. Raises CallTimeoutError."""

    async def update_inventory(
        self, functions: Sequence[FunctionReading], evidence: Evidence
    ) -> tuple[AuditFinding, ...]:
        """Bring the list of cards up to date, and return its findings. Raises CallTimeoutError."""

    def list_cards(self) -> tuple[Card, ...]:
        """Return the list of cards as of its last update."""

    def load_state(self, name: str) -> bytes | None:
        """Return what `store_state` has stored, usually in this boot; None if nothing. Raises OSError."""

    def state_stored_at(self, name: str, /) -> datetime | None:
        """Return when that was stored; None if it was not, or if the time is unknown."""

    def store_state(self, name: str, content: bytes) -> bool:
        """Store data atomically, for the next instance of the service. Log a failure, and return False."""

    def find_controller(self, name: str, /) -> Address | None:
        """Return the function that its driver calls `nvme1` or the like in the log; None if there is none."""

    def is_suspended(self, function: Address) -> bool:
        """Return whether a config read would have to wake this function."""

    def find_removal_blocker(self, port: Address) -> RemovalBlocker | None:
        """Return what blocks pciehp's removal of the card in this slot, or None if none is running."""

    def shares_interrupt(self, port: Address) -> bool:
        """Return whether pciehp drives another port on the same interrupt, so `find_removal_blocker` only infers."""

    def find_vfio_drivers(self, port: Address) -> dict[Address, str]:
        """Return the functions below a port that have a VFIO driver, each with its name."""

    async def describe_vfio_users(self, functions: Iterable[Address]) -> tuple[str, ...]:
        """Return a description of each process that has one of these functions open."""

    async def unbind_vfio_driver(self, function: Address, driver: str) -> None:
        """Unbind a VFIO driver. This returns only when its user has released the device. Raises SysfsError."""

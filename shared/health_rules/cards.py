"""The records of the list of cards, and the evidence from which `inventory` updates them."""

from collections.abc import Collection, Hashable
from typing import Final

import msgspec

from holdfast.shared.pcie import Address, Identity, class_name

from .failures import Sign

KERNEL_REPORTER: Final = "kernel"  # the service, which does not read the messages of drivers


class UnreadableCards(msgspec.Struct, frozen=True):
    """The list of cards cannot be read, so any card may be missing."""

    why: str


class Card(msgspec.Struct, frozen=True, omit_defaults=True):
    """A remembered card, as its first function was last seen. The ids are 0 if it was lost before it was listed."""

    path: tuple[Address, ...]
    boot_id: str
    vendor: int = 0
    device: int = 0
    class_code: int = 0
    failed_by: str = ""  # the reporter that has called it failed in that boot
    unstarted: tuple[int, ...] = ()  # the functions that a driver has failed to start, and none has started since
    accepted: tuple[int, ...] = ()  # such functions that an operator does not need
    is_excused: bool = False  # it is absent on purpose, and is listed only so that its return replaces no other card
    names: tuple[tuple[str, int], ...] = ()  # that it has had in that boot, each with the number of its function
    # Release 0.6.0 drops the following fields when it writes the list.
    signs: tuple[tuple[int, Sign], ...] = ()  # of the failures in that boot that are not over, by function
    serial: int | None = None  # as last read
    inode: int | None = None  # while it has `unstarted` or `accepted` functions
    outlasts_acknowledgement: bool = False  # it has a failure besides the acknowledged one in the log
    detached_at: float | None = None  # the uptime since which every reading has found an interface detached
    is_switched_off: bool = False  # that is its excuse

    @property
    def address(self) -> Address:
        """Its last address."""
        return self.path[-1]

    def has_function(self, address: Address) -> bool:
        """Return whether an address is that of one of its functions. On a root bus, each function is a card."""
        return self.address.shares_device(address) if len(self.path) > 1 else self.address == address

    @property
    def place(self) -> Hashable:
        """Its position in the tree, without the bus numbers that the firmware or the kernel assigns to bridges."""
        return self.path[0], *((hop.device, hop.function) for hop in self.path[1:])

    @property
    def identity(self) -> Identity:
        """Its model and class."""
        return Identity(self.vendor, self.device, self.class_code, revision=0, subsystem=0)

    def function_address(self, number: int) -> Address:
        """Return the last address of one of its functions."""
        return Address(self.address.domain, self.address.bus, self.address.device, number)

    @property
    def description(self) -> str:
        """Its kind and model."""
        kind = "NVSwitch" if self.identity.is_nvswitch else class_name(self.class_code)
        return f"{kind} [{self.vendor:04x}:{self.device:04x}]" if self.vendor else "card"


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """A reporter's data for this boot, apart from the functions that the kernel lists."""

    reporter: str
    overrules: bool = False  # it has asked the other reporter, so a card that it does not call failed is not
    failed: Collection[Address] = ()  # functions and ports
    lost: Collection[tuple[Address, ...]] = ()  # the paths of those failed functions that the kernel does not list
    failed_probes: Collection[Address] = ()
    unbound: Collection[Address] = ()  # Holdfast has taken their drivers, and has not given them back
    switched_off: Collection[Address] = ()  # ports that Holdfast keeps off on request, also after a reboot
    powered_off: Collection[Address] = ()  # ports whose slot is off, and about which nothing is reported
    acknowledged: Collection[Address] = ()  # functions and ports whose logged failure an operator has acknowledged
    command_line: str = ""  # of the kernel
    is_booting: bool = False
    uptime_s: float | None = None
    logged_names: Collection[tuple[str, Address]] = ()  # names that sysfs does not have

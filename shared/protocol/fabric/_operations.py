"""Register operations, and the preconditions for executing them."""

from enum import StrEnum
from typing import Final

import msgspec

from holdfast.shared.pcie import Address


class Verb(StrEnum):
    """The kind of an operation."""

    READ = "read"
    WRITE = "write"
    READ_MODIFY_WRITE = (
        "modify"  # value = (read & ~mask) | (value & mask); RW1C bits outside the mask are written as zero
    )
    # Enumerate the functions below a bridge. The result is their number, or no answer while one is not ready.
    ENUMERATE = "enumerate"
    INCARNATION = "incarnation"  # of the kernel's device; 0 if it has none, or if there is no kernel
    # Operations on the host's kernel, at a port. Their values are PortService bits.
    BOUND_SERVICES = "driven"  # list the port services that have a driver
    UNBOUND_SERVICES = "undriven"  # list the port services that could have a driver, but have none
    UNBIND = "unbind"  # unbind the kernel's drivers from these services
    BIND = "bind"  # rebind them
    BIND_AND_COMPARE = "compare"  # rebind pciehp, and have the card enumerated again if the topology has another one
    BIND_AND_REPLACE = "replace"  # rebind pciehp, and have it enumerate the slot's card again
    BIND_AND_REPLACE_NEW = "replace_new"  # the same for a card that the kernel has enumerated since the lease opened
    # Remove a function that is gone or was replaced. No answer: a driver has not finished unbinding.
    REMOVE = "forget"
    RESCAN = "rescan"  # rescan the bus below the port; 0 while the scan is running


# These need no lease.
READ_ONLY_VERBS: Final = frozenset({Verb.READ, Verb.INCARNATION, Verb.BOUND_SERVICES, Verb.UNBOUND_SERVICES})
WRITE_VERBS: Final = frozenset({Verb.WRITE, Verb.READ_MODIFY_WRITE})
KERNEL_VERBS: Final = frozenset(
    {
        Verb.INCARNATION,
        Verb.BOUND_SERVICES,
        Verb.UNBOUND_SERVICES,
        Verb.UNBIND,
        Verb.BIND,
        Verb.BIND_AND_COMPARE,
        Verb.BIND_AND_REPLACE,
        Verb.BIND_AND_REPLACE_NEW,
        Verb.REMOVE,
        Verb.RESCAN,
    }
)


class Operation(msgspec.Struct, frozen=True, kw_only=True):
    """One register access. `offset` is absolute in the function's config space, `width` 1, 2 or 4 bytes."""

    verb: Verb
    function: Address
    offset: int = 0
    width: int = 4
    value: int = 0
    mask: int = 0


class Precondition(msgspec.Struct, frozen=True, kw_only=True):
    """Preconditions on a port, checked atomically with the command. None accepts either value."""

    port: Address
    present: bool | None = None
    link_active: bool | None = None

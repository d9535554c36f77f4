"""Register accesses, and the conditions under which they are done."""

from enum import StrEnum
from typing import Final

import msgspec

from shared.pcie import Address


class Verb(StrEnum):
    """What one operation does."""

    READ = "read"
    WRITE = "write"
    MODIFY = "modify"  # value = (read & ~mask) | (value & mask); RW1C bits outside the mask are written as zero
    # Find the functions behind a bridge again. The answer is their number; none while one of them is not ready yet.
    ENUMERATE = "enumerate"
    # Of the host's kernel, at a port; values are bits of PortService. Only the fabric itself does these.
    DRIVEN = "driven"  # which services the kernel drives now
    UNDRIVEN = "undriven"  # which it could drive, and has no driver bound to
    UNBIND = "unbind"  # take its drivers off these services
    BIND = "bind"  # give them back
    # Have it remove a function that has gone, or is another now. No answer: a driver has not let go of it yet.
    FORGET = "forget"
    RESCAN = "rescan"  # have it look for functions behind the port; 0 while it is at that


QUESTIONS: Final = frozenset({Verb.READ, Verb.DRIVEN, Verb.UNDRIVEN})  # they change nothing, and need no lease
WRITES: Final = frozenset({Verb.WRITE, Verb.MODIFY})
OF_THE_KERNEL: Final = frozenset({Verb.DRIVEN, Verb.UNDRIVEN, Verb.UNBIND, Verb.BIND, Verb.FORGET, Verb.RESCAN})


class Operation(msgspec.Struct, frozen=True, kw_only=True):
    """One register access. `offset` is absolute in the function's config space, `width` 1, 2 or 4 bytes."""

    verb: Verb
    function: Address
    offset: int = 0
    width: int = 4
    value: int = 0
    mask: int = 0


class Condition(msgspec.Struct, frozen=True, kw_only=True):
    """Preconditions on a port, checked atomically with the command. None accepts either value."""

    port: Address
    present: bool | None = None
    link_active: bool | None = None

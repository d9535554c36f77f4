"""Find the cards that were swapped during one of the kernel's recoveries.

The old driver resumes on the other card, so the kernel logs a success
(test_a_protected_drive_that_was_swapped_is_reported_as_replaced).
"""

import contextlib
from collections.abc import Collection

from holdfast.shared.pcie import Address, Function
from holdfast.shared.protocol.identity_reads import decode_identity, identity_read_ops
from holdfast.shared.runtime import BusError, timeouts
from holdfast.shared.runtime.ports import FabricReader, RefusedError


async def read_known_functions(fabric: FabricReader, functions: Collection[Address]) -> list[Function]:
    """Return these functions as they were before the recovery; none if the fabric does not respond at once."""
    with contextlib.suppress(BusError, RefusedError):
        topology = await fabric.read_topology(timeout_s=timeouts.FABRIC_ATTEMPT_TIMEOUT_S)
        return [item for item in filter(None, map(topology.find, functions)) if item.physical_function is None]
    return []


async def find_swapped_functions(fabric: FabricReader, known: Collection[Function], lease: str) -> list[Address]:
    """Return the functions at whose address another card responds. `lease`: that of the recovery."""
    swapped = []
    with contextlib.suppress(BusError, RefusedError):  # hotplug or pciehp still replaces such a card
        for function in known:
            reads = identity_read_ops(function)
            values = await fabric.read(reads, owner_of=lease, timeout_s=timeouts.FABRIC_ATTEMPT_TIMEOUT_S)
            found = decode_identity(function, values)
            # New firmware may also have moved the serial number.
            if found is None or (found.serial is None) != (function.identity.serial is None):
                continue
            if found != function.identity and not function.identity.has_other_firmware(found):
                swapped.append(function.address)
    return swapped

"""Decide which kernel devices a write must find unchanged (P12). No I/O.

A write that stops, resets or restores a device names it. One that masks a port, or undoes a mask or a reset, names
none: those bits belong to the hardware, and survive an enumeration.
"""

from collections.abc import Mapping
from typing import Final

from holdfast.shared.pcie import Address, Fence, Function, Incarnation, Topology
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Operation, Verb

from .register_bits import rw1c_bits_at, written_bits

_LINK_DOWN_BITS: Final = (
    (reg.BRIDGE_CONTROL, int(reg.BridgeControl.SECONDARY_BUS_RESET)),
    (reg.LINK_CONTROL, int(reg.LinkControl.LINK_DISABLE)),
    (reg.DPC_CONTROL, int(reg.DpcControl.SOFTWARE_TRIGGER)),
    (reg.SLOT_CONTROL, int(reg.SlotControl.POWER_OFF)),
)


def make_fence(write: Operation, topology: Topology, expected: Mapping[Address, Incarnation]) -> Fence:
    """Return the fence of a write. `expected` has the incarnations of the open leases."""
    reached = _list_reached(topology.get(write.function), write, topology) if expected else ()
    # A virtual function is a new device whenever it is enabled, so its physical function stands for it.
    addresses = dict.fromkeys(function.physical_function or function.address for function in reached)
    return tuple((address, expected[address]) for address in addresses if address in expected)


def _list_reached(function: Function, write: Operation, topology: Topology) -> tuple[Function, ...]:
    if not function.kind.is_bridge:
        return (function,)
    if write.verb is Verb.WRITE:
        clears_status = rw1c_bits_at(function, write.offset, write.width)
        return () if clears_status else (function,)  # otherwise it is part of a restore
    if any(written_bits(write, function, register).bits_written_as_one(bit) for register, bit in _LINK_DOWN_BITS):
        return tuple(topology.subtree(function.address))
    return ()

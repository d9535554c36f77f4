"""Build snapshots and the topology from an enumeration, and merge them with the earlier ones. No I/O.

A function that stops responding is not dropped: if it is contained, in reset or slow, it comes back, and is restored
from its snapshot. It is dropped when hotplug has its bus enumerated under a slot operation, or when a fabric starts, no
lease covers it and nothing holds its link down.
"""

from collections.abc import Collection, Iterable, Mapping

import msgspec

from holdfast.shared.pcie import (
    Address,
    Capabilities,
    Function,
    Identity,
    Topology,
    is_same_device,
    parse_topology,
    read_from_image,
)
from holdfast.shared.pcie.registers import (
    COMMAND,
    LINK_STATUS,
    RRS_VENDOR_ID,
    SLOT_STATUS,
    VENDOR_ID,
    Command,
    DeviceType,
    LinkStatus,
    SlotStatus,
)

from .snapshot import FunctionSnapshot, take_snapshot


class EnumerationResult(msgspec.Struct, frozen=True):
    """The result of a walk over the buses."""

    snapshots: tuple[FunctionSnapshot, ...]  # of the functions that respond
    not_ready_functions: frozenset[Address]  # present, but responding with RRS
    unresponsive_functions: frozenset[Address] = frozenset()  # known to the kernel, but reading all ones
    silent_endpoints: Mapping[Address, Identity] = {}  # those of them whose IDs the kernel still has


def classify_by_response(images: Mapping[Address, bytes], acpiphp: Collection[Address] = ()) -> EnumerationResult:
    """Sort functions into those that respond, those that are not ready (§2.3.1: RRS), and those that are silent."""
    vendors = {address: read_from_image(image, Capabilities(), VENDOR_ID) for address, image in images.items()}
    not_ready = frozenset(address for address, vendor in vendors.items() if vendor == RRS_VENDOR_ID)
    snapshots = take_snapshots(images, acpiphp)
    responding = not_ready | {snapshot.function.address for snapshot in snapshots}
    return EnumerationResult(snapshots, not_ready, frozenset(images.keys() - responding))


def take_snapshots(images: Mapping[Address, bytes], acpiphp: Collection[Address] = ()) -> tuple[FunctionSnapshot, ...]:
    """Take a snapshot of every function that responds."""
    topology = parse_topology(images)
    occupied = {port for port in acpiphp if topology.children(port)}
    functions = (
        _without_implausible_slot_status(candidate, images[candidate.address])
        if candidate.address in occupied
        else candidate
        for candidate in topology
    )
    return tuple(take_snapshot(function, images[function.address]) for function in functions)


def _without_implausible_slot_status(port: Function, image: bytes) -> Function:
    """Disregard the slot and link status of a port that shows no card and no link although its device responds.

    QEMU 7.2 does not maintain these bits under ACPI hotplug, so every hold would end with the device reported as lost.
    """
    link, slot = (read_from_image(image, port.capabilities, status) or 0 for status in (LINK_STATUS, SLOT_STATUS))
    if port.slot_capabilities is None or link & LinkStatus.LINK_ACTIVE or slot & SlotStatus.PRESENCE:
        return port
    return msgspec.structs.replace(port, slot_capabilities=None, link_active_reporting=False)


def make_stand_in(address: Address, identity: Identity, port: Address, known: Function | None) -> FunctionSnapshot:
    """Return a snapshot without registers for a function that reads all ones, so that it can be leased and reset.

    Nothing can be restored from it, so the kernel service has the function enumerated again after the reset.
    """
    if known is None or msgspec.structs.replace(known.identity, serial=None) != identity:
        known = Function(address, DeviceType.ENDPOINT, identity, Capabilities(), parent=port)
    return FunctionSnapshot(known)


def build_topology(snapshots: Iterable[FunctionSnapshot]) -> Topology:
    """Return the tree of the snapshots' functions, in address order."""
    return Topology(tuple(sorted((snapshot.function for snapshot in snapshots), key=lambda function: function.address)))


def merge_snapshots(
    before: tuple[FunctionSnapshot, ...],
    discovered: tuple[FunctionSnapshot, ...],
    *,
    keep: frozenset[Address],
    drop: frozenset[Address],
) -> tuple[FunctionSnapshot, ...]:
    """Return the snapshots after an enumeration.

    `keep`: functions whose registers are unreliable now, because a lease covers them; their old snapshots are kept.
    `drop`: functions that are removed unless they were found.
    """
    old = {snapshot.function.address: snapshot for snapshot in before}
    new = {snapshot.function.address: snapshot for snapshot in discovered}
    merged = {address: snapshot for address, snapshot in old.items() if address not in drop}
    replaced = [
        current.function for address, current in new.items() if _has_other_identity(merged.get(address), current)
    ]
    merged |= {
        address: _choose_snapshot(replaced, merged.get(address), snapshot)
        for address, snapshot in new.items()
        if address not in keep or address not in old
    }
    merged |= {address: snapshot for address, snapshot in old.items() if address in keep}
    return tuple(merged[address] for address in sorted(merged))


def _has_other_identity(before: FunctionSnapshot | None, current: FunctionSnapshot) -> bool:
    return before is not None and before.function.identity != current.function.identity


def _choose_snapshot(
    replaced: Iterable[Function], before: FunctionSnapshot | None, current: FunctionSnapshot
) -> FunctionSnapshot:
    """Return the current snapshot, or the previous one if another party has reset the function.

    After a reset a function decodes no memory, and a bridge has no bus numbers. If that were saved as the intended
    configuration, no recovery would set it up again. `replaced`: functions whose identity has changed; all functions of
    their cards count as new.
    """
    if before is None or any(is_same_device(current.function, other) for other in replaced):
        return current
    was_reset = _has_memory_space_enabled(before) and not _has_memory_space_enabled(current)
    return msgspec.structs.replace(before, link=current.link) if was_reset else current


def _has_memory_space_enabled(snapshot: FunctionSnapshot) -> bool:
    return bool((snapshot.saved_value_of(COMMAND) or 0) & Command.MEMORY_SPACE)

"""Find the processes that have a device open, from their descriptors in /proc (proc(5)).

Only root sees all processes. All functions raise HostUnreadableError.
"""

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from holdfast.shared.pcie import Address

from ._sysfs import PciSysfs, link_target_name, list_directory, raise_if_local_error, read_text

_DELETED_VFIO_NODE: Final = "a VFIO device that is being removed"
_DELETED_VFIO_NODE_PATTERN: Final = re.compile(r"vfio/devices/vfio\d+ \(deleted\)")
_NVIDIA_MINOR_PATTERN: Final = re.compile(r"^Device Minor:\s*(\d+)$", re.MULTILINE)


def vfio_nodes(files: PciSysfs, function: Address) -> Iterator[str]:
    """Yield the nodes below /dev through which VFIO opens a function: its group and its device node."""
    directory = files.function_directory(function)
    if (group := link_target_name(directory / "iommu_group")) is not None:
        yield from (f"vfio/{group}", f"vfio/noiommu-{group}")
    yield from (f"vfio/devices/{name}" for name in list_directory(directory / "vfio-dev"))


def describe_vfio_users(files: PciSysfs, functions: Iterable[Address]) -> tuple[str, ...]:
    """Describe the processes that can block an unbind of these functions: "vfio/9 is open in python (312)"."""
    nodes = frozenset(node for function in functions for node in _blocking_nodes(files, function))
    return tuple(f"{node} is open in {program}" for node, program in find_open_nodes(files.root, nodes))


def describe_vfio_users_by_slot(files: PciSysfs, slots: Iterable[Address]) -> dict[Address, tuple[str, ...]]:
    """Return `describe_vfio_users` for the functions below each slot, from one scan of /proc."""
    nodes = {
        slot: {node for function in files.list_subtree(slot) for node in _blocking_nodes(files, function)}
        for slot in slots
    }
    opened = tuple(find_open_nodes(files.root, frozenset().union(*nodes.values())))
    return {
        slot: tuple(f"{node} is open in {program}" for node, program in opened if node in slot_nodes)
        for slot, slot_nodes in nodes.items()
    }


def _blocking_nodes(files: PciSysfs, function: Address) -> Iterator[str]:
    yield from vfio_nodes(files, function)
    # VFIO deletes a device's own node before it waits for the user, so nothing shows whose node that was.
    if files.driver_name(function) is None and (files.function_directory(function) / "iommu_group").is_symlink():
        yield _DELETED_VFIO_NODE
    information = read_text(files.root / f"proc/driver/nvidia/gpus/{function}/information")
    if minor := _NVIDIA_MINOR_PATTERN.search(information or ""):
        yield f"nvidia{minor[1]}"


def find_open_nodes(root: Path, nodes: frozenset[str]) -> Iterator[tuple[str, str]]:
    """Yield (node, process) for each of these /dev nodes that a process has open."""
    processes = root / "proc"
    for process in (name for name in list_directory(processes) if nodes and name.isdecimal()):
        descriptors = processes / process / "fd"
        open_by_process = {_node_of_descriptor(f"{descriptors}/{name}") for name in list_directory(descriptors)}
        for node in sorted(nodes & open_by_process):
            yield node, f"{read_text(processes / process / 'comm')} ({process})"


def _node_of_descriptor(descriptor: str) -> str:
    try:
        node = os.readlink(descriptor).removeprefix("/dev/")  # noqa: PTH115 - pathlib would triple the time
    except OSError as error:
        raise_if_local_error(error, Path(descriptor))
        return ""
    return _DELETED_VFIO_NODE if _DELETED_VFIO_NODE_PATTERN.fullmatch(node) else node

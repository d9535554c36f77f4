"""List the functions of a host's cards, each with the kernel's state."""

import itertools
import re
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import Final

from holdfast.shared.device_state import judge_device
from holdfast.shared.evaluator.device_states import BOOT_S, FunctionReading
from holdfast.shared.pcie import Address, Identity

from ._device_facts import read_device_facts
from ._sysfs import link_target_name, list_directory, parse_address_or_none, read_text, resolve_links

_PLACEHOLDER_IDS: Final = (0x1000, 0x02B2)  # a Broadcom switch shows this endpoint at a port without a link
_VF_DEVICE_FILE: Final = "sriov_vf_device"
_IDENTITY_FILES: Final = ("vendor", "device", "class")  # the kernel's copies, which are valid for a dead card too
_NAMED_CLASSES: Final = frozenset({"net", "block", "nvme", "infiniband"})
_NVME_DISK_REGEX: Final = re.compile(r"(nvme\d+)(?:c\d+)?(n\d+)")  # nvme0c3n1 is one path of the disk nvme0n1


def read_card_functions(tree: Path, busy: AbstractSet[Address] = frozenset()) -> tuple[FunctionReading, ...]:
    """Read a directory like /sys/bus/pci/devices. Raises HostUnreadableError. It may block, as `read_device_facts` does.

    Bridges, virtual functions, devices outside the chassis and the other parts of the chipset are left out. The state of a
    function at or below one that is `busy` is not read.
    """
    functions = []
    for name in list_directory(tree):
        directory, address = tree / name, parse_address_or_none(name)
        if address is None or link_target_name(directory / "physfn") or (identity := _read_identity(directory)) is None:
            continue
        above = map(parse_address_or_none, reversed(resolve_links(directory).parent.parts))
        path = (*reversed([bridge for bridge in itertools.takewhile(bool, above) if bridge]), address)
        if _is_card(directory, identity, path):
            facts = read_device_facts(directory) if busy.isdisjoint(path) else None
            state = None if facts is None else judge_device(facts)
            has_driver = link_target_name(directory / "driver") is not None
            is_registered, names = bool(facts and facts.exported), tuple(_list_names(directory))
            functions.append(FunctionReading(path, identity, has_driver, state, is_registered, names))
    return tuple(functions)


def _list_names(directory: Path) -> Iterator[str]:
    """Yield the names of a function's devices. This only lists directories, so it calls no driver."""
    for entry in list_directory(directory):
        if entry.startswith("virtio"):
            yield from _list_names(directory / entry)
        for name in list_directory(directory / entry) if entry in _NAMED_CLASSES else ():
            yield name
            disks = map(_NVME_DISK_REGEX.fullmatch, list_directory(directory / entry / name) if entry == "nvme" else ())
            yield from (disk[1] + disk[2] for disk in disks if disk)


def _is_card(directory: Path, identity: Identity, path: tuple[Address, ...]) -> bool:
    if not (identity.is_essential or (len(path) > 1 and not identity.is_bridge)):
        return False
    if (identity.vendor, identity.device) == _PLACEHOLDER_IDS or read_text(directory / "removable") == "removable":
        return False
    # The kernel deletes the link `physfn` before it removes a virtual function.
    parent, is_first = resolve_links(directory).parent, (path[-1].device, path[-1].function) == (0, 0)
    siblings = () if is_first or len(path) == 1 or read_text(directory / _VF_DEVICE_FILE) else list_directory(parent)
    return all(read_text(parent / name / _VF_DEVICE_FILE) != f"{identity.device:x}" for name in siblings if ":" in name)


def is_booting(uptime_file: Path) -> bool:
    """Return whether the host has just started; False if that is unknown."""
    try:
        return float(uptime_file.read_text().partition(" ")[0]) < BOOT_S
    except (OSError, ValueError):
        return False


def _read_identity(directory: Path) -> Identity | None:
    try:
        vendor, device, class_code = (int(read_text(directory / name) or "", 16) for name in _IDENTITY_FILES)
    except ValueError:  # it was removed meanwhile
        return None
    return Identity(vendor, device, class_code, revision=0, subsystem=0)

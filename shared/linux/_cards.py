"""List the functions of a host's cards, each with the kernel's state."""

import itertools
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import Final

from holdfast.shared.device_state import judge_device
from holdfast.shared.evaluator.device_states import BOOT_S, FunctionReading
from holdfast.shared.pcie import Address, Identity

from ._device_facts import read_device_facts
from ._sysfs import link_target_name, list_directory, parse_address_or_none, read_text, resolve_links

_IDENTITY_FILES: Final = ("vendor", "device", "class")  # the kernel's copies, which are valid for a dead card too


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
        is_card = identity.is_essential or (len(path) > 1 and not identity.is_bridge)
        if is_card and read_text(directory / "removable") != "removable":
            state = judge_device(read_device_facts(directory)) if busy.isdisjoint(path) else None
            functions.append(FunctionReading(path, identity, link_target_name(directory / "driver") is not None, state))
    return tuple(functions)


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

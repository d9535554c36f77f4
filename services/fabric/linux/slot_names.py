"""Remember the name that each slot had in /sys/bus/pci/slots before pciehp was first unbound from it.

Linux names a slot after its number when pciehp is bound. If that name is in use, it takes the first free one of 5-1,
5-2 and so on (drivers/pci/slot.c, make_slot_name). So slots that share a number can exchange their names while both
lack pciehp. Number 0 names no bay, and is not tracked.

The names are kept in the run directory, so that they outlast the fabric but not the boot.
"""

import contextlib
import itertools
from collections import Counter
from pathlib import Path
from typing import Final

import msgspec
import structlog

from holdfast.services.fabric.hardware.interface import SlotName
from holdfast.shared.files.atomic_file import replace_file
from holdfast.shared.files.file_format import FILE_FORMAT, read_stored
from holdfast.shared.handover.slot import SysfsSlot
from holdfast.shared.linux import PciSysfs, list_directory, parse_address_or_none, read_text
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import PortService

from .port_services import read_services

_SLOTS_DIR: Final = "sys/bus/pci/slots"
_FILE_NAME: Final = "slot-names.json"

_log = structlog.get_logger()


class _StoredNames(msgspec.Struct):
    names: dict[str, str]  # by port
    format: int = FILE_FORMAT


class SlotNameRecords:
    """The first names of one host's slots. Methods raise HostUnreadableError."""

    def __init__(self, files: PciSysfs, run_dir: Path | None) -> None:
        """Load the records. Without `run_dir` they are kept in memory only."""
        self._files = files
        self._file = None if run_dir is None else run_dir / _FILE_NAME
        self._first_names = {} if self._file is None else _load_names(self._file)

    def record(self, port: Address) -> str:
        """Record a slot before pciehp is unbound from it. Return its first name; an empty string if it has none."""
        if port not in self._read_current_names({_number_of(self._first_names.get(port, ""))} - {0}):
            others = {other: name for other, name in self._first_names.items() if other != port}
            current = self._read_current_names({*map(_number_of, list_directory(self._files.root / _SLOTS_DIR))} - {0})
            number = _number_of(current.get(port, ""))
            twins = {other: name for other, name in current.items() if _number_of(name) == number}
            self._store(self._with_new_slots(others, twins))
        return self._first_names.get(port, "")

    def read_contested_names(self) -> dict[Address, SlotName]:
        """Return the slots whose number is shared, or whose name has changed. Record those that are new."""
        if not self._first_names:
            return {}
        names = {port: name for port, name in self._first_names.items() if self._files.device_inode(port) is not None}
        current = self._read_current_names({*map(_number_of, names.values())})
        # A record can also be outdated: the port has another number, or the owner of a lower name has been removed.
        for port, name in current.items():
            is_vacated = name not in names.values() and SlotName.rank_of(name) < SlotName.rank_of(names.get(port, ""))
            if is_vacated or _number_of(name) != _number_of(names.get(port, name)):
                del names[port]
        self._store(names := self._with_new_slots(names, current))
        sharers = Counter(map(_number_of, names.values()))
        return {
            port: SlotName(first=name, current=current.get(port), has_pciehp=self._has_pciehp(port))
            for port, name in names.items()
            if sharers[_number_of(name)] > 1 or current.get(port, name) != name
        }

    def set_writable(self, port: Address, *, is_writable: bool) -> None:
        """Set the mode of a slot's `power` and `attention` files. sysfs enforces it even against root."""
        entry = SysfsSlot(self._files.root, str(port)).find_entry() if port in self._first_names else None
        if entry is not None:
            for name in ("power", "attention"):
                with contextlib.suppress(OSError):  # a slot need not have the second
                    (entry / name).chmod(0o644 if is_writable else 0o444)

    def _with_new_slots(self, names: dict[Address, str], current: dict[Address, str]) -> dict[Address, str]:
        """Add pciehp's other slots. One that has taken a recorded name gets the name that Linux alone would give it."""
        names = dict(names)
        for port, name in sorted(current.items(), key=lambda item: SlotName.rank_of(item[1])):
            if port not in names and self._has_pciehp(port):
                used = {*names.values(), *(theirs for other, theirs in current.items() if other not in {port, *names})}
                candidates = itertools.chain((name,), (f"{_number_of(name)}-{rank}" for rank in itertools.count(1)))
                names[port] = next(candidate for candidate in candidates if candidate not in used)
        return names

    def _read_current_names(self, numbers: set[int]) -> dict[Address, str]:
        """Return the names that begin with one of these numbers, by port."""
        root = self._files.root
        current = {}
        for name in (name for name in list_directory(root / _SLOTS_DIR) if _number_of(name) in numbers):
            bus, _, device = (read_text(root / _SLOTS_DIR / name / "address") or "").rpartition(":")
            # /sys/class/pci_bus/BUS links to PORT/pci_bus/BUS.
            port = parse_address_or_none((root / "sys/class/pci_bus" / bus).resolve().parent.parent.name)
            if port is not None and device == "00":
                current[port] = name
        return current

    def _has_pciehp(self, port: Address) -> bool:
        return PortService.HOTPLUG in read_services(self._files, port, bound=True)

    def _store(self, names: dict[Address, str]) -> None:
        if names == self._first_names:
            return
        self._first_names = names
        try:
            if self._file is not None:
                stored = _StoredNames({str(port): name for port, name in names.items()})
                replace_file(self._file, msgspec.json.encode(stored))
        except OSError as error:  # this process still knows the names
            _log.warning("cannot store the names of the slots", file=str(self._file), why=error.strerror)


def _number_of(name: str) -> int:
    """Return the slot number in a name such as 5 or 5-1; 0 for any other name."""
    number, _, rank = name.partition("-")
    return int(number) if number.isdecimal() and (rank.isdecimal() or name == number) else 0


def _load_names(file: Path) -> dict[Address, str]:
    try:
        stored = msgspec.json.decode(read_stored(file, set_aside=True), type=_StoredNames)
        return {Address.parse(port): name for port, name in stored.names.items() if _number_of(name)}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        _log.warning("cannot read the names of the slots; they keep their present ones", file=str(file), why=str(error))
        return {}

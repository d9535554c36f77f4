"""Compare a function with what Linux has read at its enumeration, and never reads again. No I/O.

A firmware or FPGA image may change that layout under the same IDs. The kernel supplies the old sizes of the BARs,
because a function that is decoding cannot be sized. The lease supplies the rest.
"""

from collections.abc import Iterator, Mapping, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

import msgspec

from holdfast.services.fabric.hardware.interface import Resources
from holdfast.shared.pcie import Function
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.bars import ROM_ADDRESS_BITS, Bar, decode_bars
from holdfast.shared.protocol.fabric import SavedFunction

# BARs are numbered as in the `resource` file of sysfs.
ROM: Final = 6
FIRST_VF_BAR: Final = 7
_PAGE: Final = 0x1000
_RESIZABLE_BAR_INDEX: Final = 0x7  # §7.8.6.3
_UNITS: Final = ("bytes", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB")
# The read-only fields that the kernel caches. Their names are stored.
MULTI_FUNCTION: Final = "Multi-Function Device"
_PAYLOAD, _TOTAL_VFS = "Max_Payload_Size Supported", "TotalVFs"
FIXED_FIELDS: Final[Mapping[str, tuple[reg.Register, int]]] = {
    MULTI_FUNCTION: (reg.HEADER_TYPE, int(reg.HeaderType.MULTI_FUNCTION)),
    "Interrupt Pin": (reg.INTERRUPT_PIN, 0xFF),
    _PAYLOAD: (reg.DEVICE_CAPABILITIES, 0x7),
    "FLR Capability": (reg.DEVICE_CAPABILITIES, 0x1000_0000),
    _TOTAL_VFS: (reg.TOTAL_VFS, 0xFFFF),
    "VF Device ID": (reg.VF_DEVICE_ID, 0xFFFF),
}


class Impact(IntEnum):
    """The effect of a difference on the kernel's view of a card."""

    DOUBTFUL = 0  # an unchanged card can show it too, so it counts only beside another change
    USABLE = 1  # a bound driver can continue
    STALE = 2


class Difference(NamedTuple):
    """One change of a function."""

    text: str
    impact: Impact


def list_bar_registers(function: Function) -> tuple[int, ...]:
    """Return the offsets of an endpoint's BARs, in the order of their numbers."""
    return tuple(
        map(function.register_offset, filter(function.has_register, (*reg.BAR, reg.EXPANSION_ROM, *reg.VF_BAR)))
    )


def decode_all_bars(function: Function, values: Mapping[int, int]) -> dict[int, Bar]:
    """Return an endpoint's BARs by number, from register values by offset."""
    dwords = [values.get(offset, 0) for offset in list_bar_registers(function)]
    virtual = {FIRST_VF_BAR + index: bar for index, bar in decode_bars(dwords[FIRST_VF_BAR:]).items()}
    return decode_bars(dwords[:ROM]) | {ROM: Bar(dwords[ROM] & ROM_ADDRESS_BITS)} | virtual


def list_addresses(bars: Mapping[int, Bar]) -> set[tuple[int, int]]:
    """Return the number and the address of each ordinary BAR that has one."""
    return {(index, bar.address) for index, bar in bars.items() if index < ROM and bar.address}


def list_unassigned(
    bars: Mapping[int, Bar], sizes: Sequence[int], ranges: Mapping[int, tuple[int, int]]
) -> Iterator[str]:
    """Yield the needed BARs that have no address. A new function has no `sizes`, but type bits may show its BARs."""
    for index in sorted(bars.keys() & ranges.keys()):
        is_ordinary, (start, known_size) = index < ROM and not bars[index].is_io, ranges[index]
        size = sum(sizes[index : index + 1]) or known_size * is_ordinary
        if not start and (size or (is_ordinary and bars[index].type_bits)):
            yield _name_bar(index) + f" ({_format_size(size)})" * bool(size)


def _format_size(size: int) -> str:
    """Return a size in the largest unit that divides it."""
    power = max((size & -size).bit_length() - 1, 0) // 10
    return f"{size >> 10 * power} {_UNITS[power]}" if size else "none"


class EnumeratedLayout:
    """A function as the kernel knows it."""

    def __init__(self, function: Function, saved: SavedFunction, resources: Resources) -> None:
        self._function, self._resources, self._fields = function, resources, dict(saved.fixed_fields or ())
        self._values = {register.offset: register.value for register in saved.registers}
        self.bars = decode_all_bars(function, self._values)
        has_vfs = (self._find_saved(reg.SRIOV_CONTROL) or 0) & reg.SriovControl.VF_ENABLE
        self._vf_impact = Impact.STALE if has_vfs else Impact.USABLE

    def _find_saved(self, register: reg.Register) -> int | None:
        function = self._function
        return self._values.get(function.register_offset(register)) if function.has_register(register) else None

    def compare_registers(
        self, function: Function, fields: Mapping[str, int], bars: Mapping[int, Bar]
    ) -> Iterator[Difference]:
        """Yield the differences that reads alone can show."""
        old, new = (msgspec.structs.asdict(item.capabilities) for item in (self._function, function))
        # The kernel searches for the serial number each time.
        changed = {name: bool(old[name]) and name != "serial_number" for name in old if old[name] != new[name]}
        if changed:
            text = f"capabilities added, moved or removed: {', '.join(changed)}"
            yield Difference(text, Impact.STALE if any(changed.values()) else Impact.USABLE)
        for name, value in fields.items():
            if (before := self._fields.get(name, value)) != value:
                impact = Impact.STALE if name == _PAYLOAD and value < before else Impact.USABLE
                is_of_vfs = FIXED_FIELDS[name][0].capability == reg.TOTAL_VFS.capability
                yield Difference(f"{name} from {before} to {value}", self._vf_impact if is_of_vfs else impact)
        for index in sorted(bars.keys() & self.bars.keys()):
            if bars[index].type_bits != self.bars[index].type_bits:
                yield Difference(f"the type of {_name_bar(index)}", self._find_impact(index))

    def compare_addresses(self, bars: Mapping[int, Bar]) -> Iterator[Difference]:
        """Yield the BARs that a tool or the kernel has restored, and that have dropped bits of their address."""
        for index, (start, _) in self._resources.ranges.items():
            if index < ROM and index in bars.keys() & self.bars.keys() and start == self.bars[index].address:
                address = bars[index].address
                if 0 < start - address < (address & -address):
                    yield Difference(f"{_name_bar(index)} has become too large for its address", Impact.STALE)

    def compare_assignments(self) -> Iterator[Difference]:
        """Yield a difference if the kernel has assigned other addresses than the saved ones."""
        assigned = {index: Bar(start) for index, (start, _) in self._resources.ranges.items()}
        if list_addresses(assigned) != list_addresses(self.bars):
            yield Difference("the addresses of its BARs, in an enumeration before its last reset", Impact.STALE)

    def list_needed_sizes(self, masks: Mapping[int, Bar]) -> tuple[int, ...]:
        """Return by number the sizes of the memory BARs, and of those VF BARs for which the kernel had room."""
        ranges = self._resources.ranges
        needed = {*range(ROM), *(index for index in ranges if index >= FIRST_VF_BAR and ranges[index][0])}
        sizes = {index: bar.size for index, bar in masks.items() if index in needed and not bar.is_io}
        return tuple(sizes.get(index, 0) for index in range(FIRST_VF_BAR + len(reg.VF_BAR)))

    def compare_sizes(self, masks: Mapping[int, Bar]) -> Iterator[Difference]:
        """Yield the BARs that have another size. `masks`: as read after all ones were written."""
        resizable = {  # a reset returns these to their default size, and the restore undoes that
            first + (control & _RESIZABLE_BAR_INDEX)
            for first, rows in ((0, reg.RESIZABLE_BAR_CONTROL), (FIRST_VF_BAR, reg.VF_RESIZABLE_BAR_CONTROL))
            for control in map(self._find_saved, rows)
            if control is not None
        }
        for index in sorted(masks.keys() & self._resources.ranges.keys() - resizable):
            old, new = self._resources.ranges[index][1], masks[index].size
            if index >= FIRST_VF_BAR:
                if not (total := self._fields.get(_TOTAL_VFS)):
                    continue
                old, new = old // total, new and max(new, (self._find_saved(reg.SYSTEM_PAGE_SIZE) or 1) * _PAGE)
            if new != old and (impact := self._rate_size(index, old, new)) is not None:
                yield Difference(f"{_name_bar(index)} from {_format_size(old)} to {_format_size(new)}", impact)

    def _rate_size(self, index: int, old: int, new: int) -> Impact | None:
        """Return the impact of another size. The kernel forgets a BAR that does not fit, and may pad a small one."""
        bar, is_smaller = self.bars.get(index, Bar(0)), 0 < new < old
        if not old and any(bar):
            has_worked = (self._find_saved(reg.COMMAND) or 0) & reg.Command.BUS_MASTER
            return None if has_worked or bar.is_io or index >= ROM else Impact.USABLE  # it may fit now
        if (is_smaller and (old <= _PAGE or self._resources.may_be_padded)) or (not old and index >= ROM):
            return Impact.DOUBTFUL
        return Impact.USABLE if is_smaller and index < ROM else self._find_impact(index)

    def _find_impact(self, index: int) -> Impact:
        return Impact.STALE if index < ROM else Impact.USABLE if index == ROM else self._vf_impact


def _name_bar(index: int) -> str:
    return f"BAR {index}" if index < ROM else "the ROM" if index == ROM else f"VF BAR {index - FIRST_VF_BAR}"

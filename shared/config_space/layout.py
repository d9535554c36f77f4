"""The parts of config space that a function defines: its header and its capabilities. No I/O.

Some chips lock up at a read of any other address (Linux pci_read_config). The sizes are those of PCIe r6.2 §7 and of
the PCI Code and ID Assignment Specification. Of a capability that is not listed, only the header is read.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import pairwise
from typing import Final, NamedTuple

HEADER_SIZE: Final = 0x40
EXTENDED_START: Final = 0x100
CONFIG_SPACE_SIZE: Final = 0x1000
DWORD_BYTES: Final = 4

# An extended capability has this bit in its ID here, which keeps the two ranges of IDs apart.
EXTENDED: Final = 0x1_0000
POWER: Final = 0x01
PCI_X: Final = 0x07
EXPRESS: Final = 0x10
ADVANCED_FEATURES: Final = 0x13
SERIAL_NUMBER: Final = EXTENDED | 0x03
ATS: Final = EXTENDED | 0x0F
DPC: Final = EXTENDED | 0x1D

# §7.5.3.2: Device/Port Type
_ROOT_PORT: Final = 0x4
_PORTS_WITH_LINK_BELOW: Final = frozenset({_ROOT_PORT, 0x6, 0x8})
_INTEGRATED_ENDPOINT: Final = 0x9
_EVENT_COLLECTOR: Final = 0xA
_SLOT_IMPLEMENTED: Final = 0x100
_LINK_CAPABILITIES: Final = 0x0C
_REPORTS_LINK_ACTIVE: Final = 0x10_0000


class Capability(NamedTuple):
    """One entry of a capability list."""

    identifier: int
    offset: int
    header: int  # its first dword
    detail: int = 0  # the dword at `detail_offset`

    @property
    def detail_offset(self) -> int | None:
        """The address of the second dword on which its size depends, if there is one."""
        relative = _DETAIL_OFFSETS.get(self.identifier)
        if relative is None or self.offset + relative >= CONFIG_SPACE_SIZE:
            return None
        has_no_link = self.identifier == EXPRESS and _field(self.header, 23, 20) >= _INTEGRATED_ENDPOINT
        return None if has_no_link else self.offset + relative


class Layout:
    """The capabilities of a function, and what its link needs of them."""

    def __init__(self, capabilities: list[Capability], *, is_bridge: bool) -> None:
        self.is_bridge = is_bridge
        self.offsets = {item.identifier: item.offset for item in reversed(capabilities)}  # of the first with each ID
        express = next((item for item in capabilities if item.identifier == EXPRESS), Capability(EXPRESS, 0, 0))
        self.port_type = _field(express.header, 23, 20)
        self.lanes = _field(express.detail, 9, 4)
        self.is_root_port = is_bridge and self.port_type == _ROOT_PORT
        self.has_link = is_bridge and self.port_type in _PORTS_WITH_LINK_BELOW
        self.has_slot = self.has_link and bool(express.header >> 16 & _SLOT_IMPLEMENTED)
        self.reports_link = self.has_link and bool(express.detail & _REPORTS_LINK_ACTIVE)
        self._ranges = _merge_ranges(self._list_ranges(capabilities))

    def _list_ranges(self, capabilities: list[Capability]) -> Iterator[tuple[int, int]]:
        yield 0, HEADER_SIZE
        end = Capability(0, CONFIG_SPACE_SIZE, 0)
        for capability, following in pairwise([*sorted(capabilities, key=lambda item: item.offset), end]):
            size = _SIZES.get(capability.identifier, DWORD_BYTES)
            if not isinstance(size, int):
                size = max(size(capability, self), DWORD_BYTES)
            limit = following.offset if capability.identifier & EXTENDED else min(following.offset, EXTENDED_START)
            yield capability.offset, min(capability.offset + size + -size % DWORD_BYTES, limit)

    def clip(self, offset: int, length: int) -> list[tuple[int, int]]:
        """Return the offset and the length of each defined part of a range."""
        end = offset + length
        for start, stop in self._ranges:
            if start <= offset < end <= stop:  # a register, which is by far the most common
                return [(offset, length)]
        parts = ((max(start, offset), min(stop, end)) for start, stop in self._ranges if start < end and offset < stop)
        return [(start, stop - start) for start, stop in parts]


def _merge_ranges(ranges: Iterator[tuple[int, int]]) -> list[tuple[int, int]]:
    merged: list[tuple[int, int]] = []
    for start, stop in ranges:
        if merged and merged[-1][1] == start:
            merged[-1] = (merged[-1][0], stop)
        else:
            merged.append((start, stop))
    return merged


def _field(dword: int, high: int, low: int) -> int:
    return (dword >> low) & ((1 << (high - low + 1)) - 1)


def _msi_size(capability: Capability, _layout: Layout) -> int:
    upper_address = 4 if _field(capability.header, 23, 23) else 0
    mask_and_pending = 8 if _field(capability.header, 24, 24) else 0
    return 0x0C + upper_address + mask_and_pending


def _express_size(capability: Capability, layout: Layout) -> int:
    """Version 1 ends after the last register that the type of the function has."""
    if _field(capability.header, 19, 16) > 1:
        return 0x3C
    if layout.has_link or layout.port_type == _EVENT_COLLECTOR:
        return 0x24
    return 0x0C if layout.port_type == _INTEGRATED_ENDPOINT else 0x14


def _aer_size(_capability: Capability, layout: Layout) -> int:
    return 0x38 if layout.port_type in {_ROOT_PORT, _EVENT_COLLECTOR} else 0x2C


def _virtual_channel_size(capability: Capability, _layout: Layout) -> int:
    return 0x10 + 0x0C * (1 + _field(capability.detail, 2, 0))


def _acs_size(capability: Capability, _layout: Layout) -> int:
    has_egress_vector = _field(capability.detail, 5, 5)
    egress_bits = _field(capability.detail, 15, 8) or 256
    return 8 + (egress_bits + 7) // 8 if has_egress_vector else 8


def _resizable_bar_size(capability: Capability, _layout: Layout) -> int:
    return 4 + 8 * _field(capability.detail, 7, 5)


def _tph_size(capability: Capability, _layout: Layout) -> int:
    has_tag_table = _field(capability.detail, 10, 9) == 1
    return 0x0C + 2 * (1 + _field(capability.detail, 26, 16)) if has_tag_table else 0x0C


def _dpc_size(capability: Capability, _layout: Layout) -> int:
    """Count at least 4 dwords of RP PIO log: some Intel ports report none (Linux dpc_log_size)."""
    has_rp_extensions = _field(capability.detail, 5, 5)
    return 0x20 + DWORD_BYTES * max(_field(capability.detail, 11, 8), 4) if has_rp_extensions else 0x0C


def _vendor_specific_size(capability: Capability, _layout: Layout) -> int:
    return _field(capability.detail, 31, 20)


_SIZES: Final[Mapping[int, int | Callable[[Capability, Layout], int]]] = {
    POWER: 0x08,
    0x02: 0x0C,  # AGP
    0x03: 0x08,  # Vital Product Data
    0x05: _msi_size,
    PCI_X: lambda _, layout: 0x10 if layout.is_bridge else 0x08,
    0x09: lambda capability, _: _field(capability.header, 23, 16),  # vendor-specific
    0x0C: 0x08,  # Standard Hot-Plug Controller
    0x0D: 0x08,  # Subsystem IDs of a bridge
    0x0F: 0x14,  # AMD IOMMU
    EXPRESS: _express_size,
    0x11: 0x0C,  # MSI-X
    0x12: 0x08,  # SATA
    ADVANCED_FEATURES: 0x06,
    0x14: lambda capability, _: 4 + 0x0C * _field(capability.header, 21, 16),  # Enhanced Allocation, at least
    EXTENDED | 0x01: _aer_size,
    EXTENDED | 0x02: _virtual_channel_size,
    SERIAL_NUMBER: 0x0C,
    EXTENDED | 0x04: 0x10,  # Power Budgeting
    EXTENDED | 0x05: lambda capability, _: 0x10 + 0x10 * _field(capability.detail, 15, 8),  # Link Declaration
    EXTENDED | 0x06: 0x0C,  # Internal Link Control
    EXTENDED | 0x07: lambda capability, _: 0x0C if _field(capability.header, 19, 16) > 1 else 0x08,  # Event Collector
    EXTENDED | 0x08: _virtual_channel_size,  # of a multi-function device
    EXTENDED | 0x09: _virtual_channel_size,
    EXTENDED | 0x0A: 0x14,  # RCRB Header
    EXTENDED | 0x0B: _vendor_specific_size,
    EXTENDED | 0x0D: _acs_size,
    EXTENDED | 0x0E: 0x08,  # ARI
    ATS: 0x08,
    EXTENDED | 0x10: 0x40,  # SR-IOV
    EXTENDED | 0x12: lambda _, layout: 0x30 if layout.is_bridge else 0x28,  # Multicast
    EXTENDED | 0x13: 0x10,  # Page Requests
    EXTENDED | 0x15: _resizable_bar_size,
    EXTENDED | 0x16: lambda capability, _: 0x11 + _field(capability.detail, 4, 0),  # Dynamic Power Allocation
    EXTENDED | 0x17: _tph_size,
    EXTENDED | 0x18: 0x08,  # Latency Tolerance Reporting
    EXTENDED | 0x19: lambda _, layout: 0x0C + 2 * layout.lanes,  # Secondary PCI Express
    EXTENDED | 0x1A: 0x10,  # Protocol Multiplexing
    EXTENDED | 0x1B: 0x08,  # PASID
    EXTENDED | 0x1C: 0x08,  # LN Requester
    DPC: _dpc_size,
    EXTENDED | 0x1E: 0x10,  # L1 PM Substates
    EXTENDED | 0x1F: 0x0C,  # Precision Time Measurement
    EXTENDED | 0x21: 0x10,  # FRS Queuing
    EXTENDED | 0x22: 0x0C,  # Readiness Time Reporting
    EXTENDED | 0x23: _vendor_specific_size,  # designated
    EXTENDED | 0x24: _resizable_bar_size,  # of virtual functions
    EXTENDED | 0x25: 0x0C,  # Data Link Feature
    EXTENDED | 0x26: lambda _, layout: 0x20 + layout.lanes,  # Physical Layer 16.0 GT/s
    EXTENDED | 0x27: lambda _, layout: 0x08 + 4 * layout.lanes,  # Lane Margining
    EXTENDED | 0x28: 0x20,  # Hierarchy ID
    EXTENDED | 0x29: 0x10,  # Native PCIe Enclosure Management
    EXTENDED | 0x2A: lambda _, layout: 0x20 + layout.lanes,  # Physical Layer 32.0 GT/s
    EXTENDED | 0x2B: 0x14,  # Alternate Protocol
    EXTENDED | 0x2C: 0x14,  # System Firmware Intermediary
    EXTENDED | 0x2D: 0x1C,  # Shadow Functions
    EXTENDED | 0x2E: 0x10,  # Data Object Exchange, without its mailboxes
    EXTENDED | 0x2F: 0x10,  # Device 3
    EXTENDED | 0x30: 0x0C,  # Integrity and Data Encryption, without its streams
    EXTENDED | 0x31: lambda _, layout: 0x10 + layout.lanes,  # Physical Layer 64.0 GT/s
}
# Where the capabilities of variable size say how long they are.
_DETAIL_OFFSETS: Final[Mapping[int, int]] = {
    EXPRESS: _LINK_CAPABILITIES,
    **{EXTENDED | identifier: 4 for identifier in (0x02, 0x05, 0x08, 0x09, 0x0B, 0x0D, 0x16, 0x17, 0x1D, 0x23)},
    **{EXTENDED | identifier: 8 for identifier in (0x15, 0x24)},
}

"""Parse a 4 KiB config space image: identity, capabilities, and the registers to restore after a reset.

These are pure functions. An image may hold anything, so a capability list that loops or leaves the space simply ends.
"""

from collections.abc import Iterator, Mapping
from functools import lru_cache
from itertools import chain
from typing import Final, NamedTuple

import msgspec

from . import registers as reg
from ._address import Address
from ._answer import all_ones
from ._cxl import find_cxl_port_dvsec
from ._identity import Identity
from ._topology import Capabilities, Function, InterruptVectors, Topology

_CAPABILITY_POINTER_MASK: Final = 0xFC  # §7.5.1.1.11: the two low bits are reserved
_EXTENDED_NEXT_SHIFT: Final = 20  # §7.6.3
_EXTENDED_NEXT_MASK: Final = 0xFFC
_EXTENDED_ID_MASK: Final = 0xFFFF
_ABSENT_VENDOR_IDS: Final = frozenset({0x0000, reg.RRS_VENDOR_ID, reg.NO_VENDOR})  # §2.3.2, §7.5.1.1.1
_EXTENDED_LIST_END_HEADERS: Final = frozenset({0, 0xFFFF_FFFF})

_DEVICES_PER_BUS: Final = 32
_LAST_REQUESTER_ID: Final = 0xFFFF

# Bits that trigger an action when written. A restore must not trigger any.
NEVER_RESTORED_BITS: Final[dict[reg.Register, int]] = {
    reg.BRIDGE_CONTROL: reg.BridgeControl.SECONDARY_BUS_RESET,
    reg.DEVICE_CONTROL: reg.DeviceControl.INITIATE_FLR,
    reg.LINK_CONTROL: reg.LinkControl.LINK_DISABLE | reg.LinkControl.RETRAIN_LINK,
    reg.DPC_CONTROL: reg.DpcControl.SOFTWARE_TRIGGER,
}
_RESIZABLE_BAR_CONTROLS: Final = (
    reg.RESIZABLE_BAR_CONTROL,
    reg.VF_RESIZABLE_BAR_CONTROL,
)  # the first of each has the count
_TYPES_WITHOUT_LINK: Final = frozenset(
    {reg.DeviceType.ROOT_COMPLEX_ENDPOINT, reg.DeviceType.ROOT_COMPLEX_EVENT_COLLECTOR}
)


def read_from_image(image: bytes, capabilities: Capabilities, register: reg.Register) -> int | None:
    """Return a register's value, or None if the function lacks it or the image is too short."""
    base = capabilities.base_offset(register)
    data = b"" if base is None else image[base + register.offset :][: register.width]
    return int.from_bytes(data, "little") if len(data) == register.width else None


class _ImageRegisters:
    """The register values of an image, indexed by register. A register that the function lacks reads as 0."""

    def __init__(self, image: bytes, capabilities: Capabilities) -> None:
        self._image = image
        self._capabilities = capabilities

    def __getitem__(self, register: reg.Register) -> int:
        return read_from_image(self._image, self._capabilities, register) or 0


def parse_topology(images: Mapping[Address, bytes]) -> Topology:
    """Build the topology of all responding functions. A function's parent is the bridge to its bus.

    Virtual functions do not identify themselves, so they are located through their physical function.
    """
    functions = {
        address: function for address, image in images.items() if (function := parse_function(address, image, None))
    }
    bridges = {
        (port.address.domain, port.secondary_bus): port.address for port in functions.values() if port.secondary_bus
    }
    integrated = tuple(
        device.address for device in functions.values() if device.kind is reg.DeviceType.ROOT_COMPLEX_ENDPOINT
    )
    by_address = {
        address: msgspec.structs.replace(
            function,
            parent=bridges.get((address.domain, address.bus)),
            associated_endpoints=tuple(
                device for device in integrated if any(map(device.shares_device, function.associated_endpoints))
            ),
        )
        for address, function in functions.items()
    }
    for physical in tuple(by_address.values()):
        image = images[physical.address]
        for address in enabled_vf_addresses(physical, image):
            virtual = parse_virtual_function(address, images[address], physical, image) if address in images else None
            if virtual is not None:
                by_address[address] = virtual
    return Topology(tuple(by_address[address] for address in sorted(by_address)))


@lru_cache(maxsize=1024)  # most images are unchanged since the last scan
def parse_function(address: Address, image: bytes, parent: Address | None) -> Function | None:
    """Parse a function from its image. Return None if it does not respond, or is not ready yet (RRS)."""
    caps = parse_capabilities(image)
    if _ImageRegisters(image, caps)[reg.VENDOR_ID] in _ABSENT_VENDOR_IDS:
        return None
    return _build_function(address, image, parent, caps, parse_identity(image, caps))


def parse_virtual_function(
    address: Address, image: bytes, physical: Function, physical_image: bytes
) -> Function | None:
    """Parse a virtual function from its image. Return None if it does not respond.

    Its vendor and device id come from the physical function, because its own read as FFFFh (§9.3.4.1.1).
    """
    caps = parse_capabilities(image)
    if _ImageRegisters(image, caps)[reg.REVISION_AND_CLASS] == all_ones(reg.REVISION_AND_CLASS.width):
        return None
    device = _ImageRegisters(physical_image, physical.capabilities)[reg.VF_DEVICE_ID]
    identity = msgspec.structs.replace(parse_identity(image, caps), vendor=physical.identity.vendor, device=device)
    virtual = _build_function(address, image, physical.parent, caps, identity)
    return msgspec.structs.replace(virtual, physical_function=physical.address)


def enabled_vf_addresses(physical: Function, image: bytes) -> tuple[Address, ...]:
    """Return the addresses of the virtual functions that `physical` has enabled (§9.3.3)."""
    values = _ImageRegisters(image, physical.capabilities)
    if not values[reg.SRIOV_CONTROL] & reg.SriovControl.VF_ENABLE:
        return ()
    first = physical.address.requester_id + values[reg.FIRST_VF_OFFSET]
    ids = (first + values[reg.VF_STRIDE] * n for n in range(min(values[reg.NUM_VFS], values[reg.TOTAL_VFS])))
    return tuple(
        physical.address.with_requester_id(requester_id) for requester_id in ids if requester_id <= _LAST_REQUESTER_ID
    )


def _build_function(
    address: Address, image: bytes, parent: Address | None, caps: Capabilities, identity: Identity
) -> Function:
    values = _ImageRegisters(image, caps)
    kind = _device_type(values, caps)
    has_slot = kind.is_downstream_port and bool(values[reg.EXPRESS_CAPABILITIES] & reg.EXPRESS_SLOT_IMPLEMENTED)
    slot = values[reg.SLOT_CAPABILITIES] if has_slot else 0
    in_band_disable = values[reg.SLOT_CAPABILITIES_2] & reg.SlotCapabilities2.IN_BAND_PRESENCE_DISABLE_SUPPORTED
    reporting = values[reg.LINK_CAPABILITIES] & reg.LinkCapabilities.LINK_ACTIVE_REPORTING
    return Function(
        address=address,
        kind=kind,
        identity=identity,
        capabilities=caps,
        parent=parent,
        secondary_bus=values[reg.SECONDARY_BUS] if kind.is_bridge else 0,
        subordinate_bus=values[reg.SUBORDINATE_BUS] if kind.is_bridge else 0,
        slot_capabilities=reg.SlotCapabilities(slot & ((1 << reg.SLOT_NUMBER_SHIFT) - 1)) if has_slot else None,
        slot_number=slot >> reg.SLOT_NUMBER_SHIFT,
        can_disable_in_band_presence=has_slot and bool(in_band_disable),
        vectors=InterruptVectors(
            hotplug=(values[reg.EXPRESS_CAPABILITIES] & reg.EXPRESS_MESSAGE) >> reg.EXPRESS_MESSAGE_SHIFT,
            aer=values[reg.ROOT_ERROR_STATUS] >> reg.ROOT_ERROR_MESSAGE_SHIFT if kind.receives_errors else 0,
            dpc=values[reg.DPC_CAPABILITIES] & reg.DPC_MESSAGE,
        ),
        supports_flr=bool(values[reg.DEVICE_CAPABILITIES] & reg.DeviceCapabilities.FUNCTION_LEVEL_RESET),
        link_active_reporting=kind.is_downstream_port and bool(reporting),
        associated_endpoints=_collector_associated_devices(address, values[reg.ASSOCIATION_BITMAP]),
        cxl_dvsec_offset=(kind.is_downstream_port and find_cxl_port_dvsec(image, walk_extended_capabilities(image)))
        or msgspec.UNSET,
    )


def _collector_associated_devices(collector: Address, bitmap: int) -> tuple[Address, ...]:
    """Return function 0 of every device that reports errors to the collector, except its own (§7.9.10.2)."""
    devices = (device for device in range(_DEVICES_PER_BUS) if bitmap >> device & 1 and device != collector.device)
    return tuple(Address(collector.domain, collector.bus, device, 0) for device in devices)


def parse_capabilities(image: bytes) -> Capabilities:
    """Walk both capability lists, keeping the first of each id. Each field is named after its id."""
    offsets: dict[str, int] = {}
    for ids, entries in (
        (reg.CapabilityId, walk_capabilities(image)),
        (reg.ExtendedCapabilityId, walk_extended_capabilities(image)),
    ):
        names = {int(capability): capability.name.lower() for capability in ids}
        if ids is reg.ExtendedCapabilityId:
            names[reg.VIRTUAL_CHANNEL_BESIDE_MFVC] = names[reg.ExtendedCapabilityId.VIRTUAL_CHANNEL]
        for identifier, offset in entries:
            if identifier in names:
                offsets.setdefault(names[identifier], offset)
    return Capabilities(**offsets)


def parse_identity(image: bytes, caps: Capabilities) -> Identity:
    """Return the identity in an image. The subsystem is 0 for a bridge, whose header has none."""
    values = _ImageRegisters(image, caps)
    is_bridge = values[reg.HEADER_TYPE] & reg.HeaderType.BRIDGE
    return Identity(
        vendor=values[reg.VENDOR_ID],
        device=values[reg.DEVICE_ID],
        class_code=values[reg.REVISION_AND_CLASS] >> 8,
        revision=values[reg.REVISION_AND_CLASS] & 0xFF,
        subsystem=0 if is_bridge else values[reg.SUBSYSTEM],
        serial=values[reg.SERIAL_NUMBER_HIGH] << 32 | values[reg.SERIAL_NUMBER_LOW] if caps.serial_number else None,
    )


def list_restore_writes(function: Function, image: bytes) -> tuple[tuple[int, int, int], ...]:
    """Return (offset, width, value) for each register to restore after a reset, in the order of writing.

    The values come from the image, without the bits that trigger an action: resets, Link Disable and the DPC software
    trigger are never restored. The MSI-X table, if the image has it, comes last because memory decoding must be enabled
    first.
    """
    values = _ImageRegisters(image, function.capabilities)
    registers = [register for register in implemented_registers(function, image) if register.restore_phase]
    registers.sort(key=lambda register: (register.restore_phase, function.register_offset(register)))
    return (
        *(
            (function.register_offset(register), register.width, _restorable_bits(register, values[register]))
            for register in registers
        ),
        *_msi_x_restore_writes(image),
    )


def _msi_x_restore_writes(image: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield the writes for every MSI-X vector that has an address. The last of each unmasks it (§7.7.2.9)."""
    for entry in range(reg.CONFIG_SPACE_SIZE, len(image), reg.MSI_X_ENTRY_SIZE):
        address, *rest = (
            int.from_bytes(image[offset : offset + 4], "little") for offset in range(entry, entry + 16, 4)
        )
        if address not in {0, all_ones(4)}:
            yield from ((entry + 4 * n, 4, value) for n, value in enumerate((address, *rest)))


class MsiXTable(NamedTuple):
    """The location of a function's MSI-X table: `size` bytes at `offset` in a BAR."""

    bar: int
    offset: int
    size: int


def find_msi_x_table(image: bytes) -> MsiXTable | None:
    """Return the location of the MSI-X table, or None if MSI-X is off or the memory is not accessible."""
    values = _ImageRegisters(image, parse_capabilities(image))
    control = values[reg.MSI_X_CONTROL]
    table_location = values[reg.MSI_X_TABLE]
    is_accessible = values[reg.COMMAND] & reg.Command.MEMORY_SPACE and not values[reg.PM_CONTROL] & reg.PM_POWER_STATE
    if not control & reg.MSI_X_ENABLE or not is_accessible:
        return None
    size = ((control & reg.MSI_X_LAST_ENTRY) + 1) * reg.MSI_X_ENTRY_SIZE
    return MsiXTable(table_location & reg.MSI_X_BAR, table_location & ~reg.MSI_X_BAR, size)


def _restorable_bits(register: reg.Register, value: int) -> int:
    writable = register.rw or value  # a BAR's writable bits depend on its size; writing the others is harmless
    if any(register in controls for controls in _RESIZABLE_BAR_CONTROLS):  # read-only, but they name the BARs
        writable |= reg.RESIZABLE_BAR_INDEX | reg.RESIZABLE_BARS
    return value & writable & ~NEVER_RESTORED_BITS.get(register, 0)


def implemented_registers(function: Function, image: bytes) -> Iterator[reg.Register]:
    """Yield every writable register of this function, along with the read-only ones between them."""
    values = _ImageRegisters(image, function.capabilities)
    is_root = function.kind.receives_errors
    tables = (
        reg.TYPE1_HEADER_REGISTERS if function.kind.is_bridge else reg.TYPE0_HEADER_REGISTERS,
        reg.POWER_MANAGEMENT_REGISTERS,
        _msi_registers(values[reg.MSI_CONTROL]),
        reg.EXPRESS_REGISTERS,
        reg.AER_ROOT_REGISTERS if is_root else reg.AER_REGISTERS,
        reg.DPC_ROOT_REGISTERS
        if values[reg.DPC_CAPABILITIES] & reg.DpcCapabilities.RP_EXTENSIONS
        else reg.DPC_REGISTERS,
        () if function.kind.is_bridge else (reg.PCI_X_COMMAND,),
        reg.FIXED_LAYOUT_CAPABILITIES,
        *(
            registers[: (values[registers[0]] & reg.RESIZABLE_BARS) >> reg.RESIZABLE_BARS_SHIFT]
            for registers in _RESIZABLE_BAR_CONTROLS
        ),
        reg.VC_RESOURCE_CONTROL[: 1 + (values[reg.PORT_VC_CAPABILITY_1] & reg.VIRTUAL_CHANNELS)],
        reg.MFVC_RESOURCE_CONTROL[: 1 + (values[reg.MFVC_PORT_CAPABILITY_1] & reg.VIRTUAL_CHANNELS)],
        reg.TPH_TAGS_TABLE[: _steering_tag_dwords(values[reg.TPH_CAPABILITIES])],
    )
    absent = {
        *((reg.LINK_CONTROL, reg.LINK_CONTROL_2) if function.kind in _TYPES_WITHOUT_LINK else ()),
        *((reg.SLOT_CONTROL,) if function.slot_capabilities is None else ()),
        *(() if is_root else (reg.ROOT_CONTROL,)),
    }
    return (register for register in chain(*tables) if function.has_register(register) and register not in absent)


def _msi_registers(control: int) -> tuple[reg.Register, ...]:
    """Return the MSI registers. With 32-bit addresses, those after the address move up by a dword (§7.7.1)."""
    is_64_bit = control & reg.MsiControl.ADDRESS_64
    masks = (reg.MSI_MASK if is_64_bit else reg.MSI_MASK_32,) if control & reg.MsiControl.MASK_CAPABLE else ()
    return (*(reg.MSI_REGISTERS if is_64_bit else (reg.MSI_CONTROL, reg.MSI_ADDRESS, reg.MSI_DATA_32)), *masks)


def _steering_tag_dwords(capabilities: int) -> int:
    """Return how many dwords of two-byte steering tags the TPH capability itself holds (§7.9.13.2)."""
    tags = ((capabilities & reg.TPH_TAGS) >> reg.TPH_TAGS_SHIFT) + 1
    return (tags + 1) // 2 if capabilities & reg.TPH_LOCATION == reg.TPH_IN_CAPABILITY else 0


def _device_type(values: _ImageRegisters, caps: Capabilities) -> reg.DeviceType:
    """Return the device type. Without a PCI Express capability it is a legacy endpoint or a PCI bridge."""
    if caps.express:
        value = (values[reg.EXPRESS_CAPABILITIES] & reg.EXPRESS_TYPE) >> reg.EXPRESS_TYPE_SHIFT
        return reg.DeviceType(value) if value in set(reg.DeviceType) else reg.DeviceType.ENDPOINT
    is_bridge = values[reg.HEADER_TYPE] & reg.HeaderType.BRIDGE
    return reg.DeviceType.PCIE_TO_PCI_BRIDGE if is_bridge else reg.DeviceType.LEGACY_ENDPOINT


def walk_capabilities(image: bytes) -> Iterator[tuple[int, int]]:
    """Yield (id, offset) of each capability in the first 256 bytes."""
    if not image[reg.STATUS.offset] & reg.Status.CAPABILITIES_LIST:
        return
    visited: set[int] = set()
    offset = image[reg.CAPABILITY_POINTER] & _CAPABILITY_POINTER_MASK
    while offset >= reg.HEADER_SIZE and offset not in visited:
        visited.add(offset)
        yield image[offset], offset
        offset = image[offset + 1] & _CAPABILITY_POINTER_MASK


def walk_extended_capabilities(image: bytes) -> Iterator[tuple[int, int]]:
    """Yield (id, offset) of the extended capabilities."""
    visited: set[int] = set()
    offset = reg.EXTENDED_START
    while reg.EXTENDED_START <= offset <= len(image) - 4 and offset not in visited:
        visited.add(offset)
        header = int.from_bytes(image[offset : offset + 4], "little")
        if header in _EXTENDED_LIST_END_HEADERS:
            return
        yield header & _EXTENDED_ID_MASK, offset
        offset = header >> _EXTENDED_NEXT_SHIFT & _EXTENDED_NEXT_MASK

"""Decoding a config space image: the function, its identity, and the registers to restore after a reset."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.shared.pcie import (
    Address,
    Capabilities,
    SimulatedConfigSpace,
    enabled_vf_addresses,
    list_restore_writes,
    parse_capabilities,
    parse_function,
    parse_identity,
    parse_virtual_function,
)
from holdfast.shared.pcie import registers as r

ADDRESS = Address.parse("0000:02:00.0")
EXPRESS_AT, AER_AT, DPC_AT, SERIAL_AT = 0x40, 0x100, 0x150, 0x1A0
SLOT = r.SlotCapabilities.HOTPLUG_CAPABLE | r.SlotCapabilities.HOTPLUG_SURPRISE
ALL = 0xFFFF_FFFF


def port_image(*, full: bool = False, kind: r.DeviceType = r.DeviceType.ROOT_PORT) -> bytes:
    """Return the image of a port. With `full`, every writable bit is set."""
    space = SimulatedConfigSpace()
    values = {
        r.VENDOR_ID: 0x8086,
        r.DEVICE_ID: 0x6F04,
        r.STATUS: 0x10,
        r.REVISION_AND_CLASS: 0x0604_0001,
        r.HEADER_TYPE: r.HeaderType.BRIDGE,
        r.EXPRESS_CAPABILITIES: 2 | kind << 4 | r.EXPRESS_SLOT_IMPLEMENTED | 3 << 9,
        r.LINK_CAPABILITIES: r.LinkCapabilities.LINK_ACTIVE_REPORTING,
        r.SLOT_CAPABILITIES: SLOT | 41 << 19,
        r.ROOT_ERROR_STATUS: 5 << 27,
        r.DPC_CAPABILITIES: 7 | r.DpcCapabilities.RP_EXTENSIONS,
        r.SERIAL_NUMBER_LOW: 0x4455_6677,
        r.SERIAL_NUMBER_HIGH: 0x0011_2233,
    }
    for registers, base in (
        (r.TYPE1_HEADER_REGISTERS, 0),
        (r.EXPRESS_REGISTERS, EXPRESS_AT),
        (r.AER_ROOT_REGISTERS, AER_AT),
        (r.DPC_ROOT_REGISTERS, DPC_AT),
    ):
        for register in registers:
            space.add_register(register, values.get(register, 0) | (register.rw if full else 0), base)
    for register in r.SERIAL_NUMBER_REGISTERS:
        space.add_register(register, values[register], SERIAL_AT)
    space.set_as_hardware(r.CAPABILITY_POINTER, 1, EXPRESS_AT)
    space.set_as_hardware(EXPRESS_AT, 2, r.CapabilityId.EXPRESS)
    for at, identifier, following in ((AER_AT, 1, DPC_AT), (DPC_AT, 0x1D, SERIAL_AT), (SERIAL_AT, 3, 0)):
        space.set_as_hardware(at, 4, identifier | 1 << 16 | following << 20)
    return space.to_bytes()


def test_a_port_is_described() -> None:
    function = parse_function(ADDRESS, port_image(), None)
    assert function is not None
    assert function.kind is r.DeviceType.ROOT_PORT
    assert function.capabilities == Capabilities(express=EXPRESS_AT, aer=AER_AT, dpc=DPC_AT, serial_number=SERIAL_AT)
    assert function.slot_capabilities == SLOT
    assert function.slot_number == 41
    assert (function.vectors.hotplug, function.vectors.aer, function.vectors.dpc) == (3, 5, 7)
    assert function.link_active_reporting
    assert function.hotplug_capable
    assert function.identity.class_code == 0x060400
    assert function.identity.revision == 1
    assert function.identity.serial == 0x0011_2233_4455_6677


def test_a_function_without_a_serial_number_has_none_not_zero() -> None:
    assert parse_identity(port_image(), Capabilities(express=EXPRESS_AT)).serial is None


# The bytes of the 64-byte header that only hardware writes (§7.5.1). Linux writes them back too, which has no effect.
HARDWARE_OWNED_BYTES = {
    True: {*range(0x04), *range(0x06, 0x0C), 0x0E, 0x0F, 0x1E, 0x1F, *range(0x34, 0x38), 0x3D},
    False: {*range(0x04), *range(0x06, 0x0C), 0x0E, 0x0F, *range(0x28, 0x30), *range(0x34, 0x3C), *range(0x3D, 0x40)},
}


@pytest.mark.parametrize("is_bridge", [True, False])
def test_every_software_writable_header_byte_is_restored(is_bridge: bool) -> None:
    image = port_image() if is_bridge else card_image()
    function = parse_function(ADDRESS, image, None)
    assert function is not None
    restored = {offset + n for offset, width, _ in list_restore_writes(function, image) for n in range(width)}
    assert restored & {*range(r.HEADER_SIZE)} == {*range(r.HEADER_SIZE)} - HARDWARE_OWNED_BYTES[is_bridge]


def test_p9_all_ones_and_rrs_are_no_function() -> None:
    ones = b"\xff" * r.CONFIG_SPACE_SIZE
    assert parse_function(ADDRESS, ones, None) is None
    assert parse_function(ADDRESS, b"\x01\x00" + ones[2:], None) is None


def test_looping_capability_lists_terminate() -> None:
    image = bytearray(port_image())
    image[EXPRESS_AT + 1] = EXPRESS_AT
    image[SERIAL_AT : SERIAL_AT + 4] = (3 | 1 << 16 | AER_AT << 20).to_bytes(4, "little")
    assert parse_capabilities(bytes(image)).serial_number == SERIAL_AT


@given(st.dictionaries(st.integers(0, r.CONFIG_SPACE_SIZE - 1), st.integers(0, 0xFF), max_size=64))
def test_p9_any_corrupted_image_can_be_described(damage: dict[int, int]) -> None:
    image = bytearray(port_image())
    for offset, value in damage.items():
        image[offset] = value
    function = parse_function(ADDRESS, bytes(image), None)
    if function is not None:
        list_restore_writes(function, bytes(image))


def test_restore_starts_with_bus_numbers_and_ends_with_command() -> None:
    image = port_image()
    function = parse_function(ADDRESS, image, None)
    assert function is not None
    offsets = [offset for offset, _, _ in list_restore_writes(function, image)]
    assert offsets[:3] == [0x18, 0x19, 0x1A]
    assert offsets[-1] == r.COMMAND.offset
    assert offsets.index(EXPRESS_AT + r.DEVICE_CONTROL.offset) < offsets.index(EXPRESS_AT + r.SLOT_CONTROL.offset)
    assert offsets.index(AER_AT + r.UNCORRECTABLE_MASK.offset) < offsets.index(DPC_AT + r.DPC_CONTROL.offset)


def test_p1_bits_that_trigger_an_action_are_not_restored() -> None:
    image = bytearray(port_image(full=True))
    for at, register in ((EXPRESS_AT, r.DEVICE_CONTROL), (EXPRESS_AT, r.LINK_CONTROL), (DPC_AT, r.DPC_CONTROL)):
        image[at + register.offset : at + register.offset + 2] = b"\xff\xff"
    function = parse_function(ADDRESS, bytes(image), None)
    assert function is not None
    values = {offset: value for offset, _, value in list_restore_writes(function, bytes(image))}
    assert not values[r.BRIDGE_CONTROL.offset] & r.BridgeControl.SECONDARY_BUS_RESET
    assert not values[EXPRESS_AT + r.DEVICE_CONTROL.offset] & r.DeviceControl.INITIATE_FLR
    assert not values[EXPRESS_AT + r.LINK_CONTROL.offset] & r.LinkControl.LINK_DISABLE
    assert not values[DPC_AT + r.DPC_CONTROL.offset] & r.DpcControl.SOFTWARE_TRIGGER
    assert values[EXPRESS_AT + r.SLOT_CONTROL.offset] & r.MASKED_SLOT_ENABLES == r.MASKED_SLOT_ENABLES


def test_switch_port_restores_no_root_port_registers() -> None:
    image = port_image(kind=r.DeviceType.DOWNSTREAM_PORT)
    function = parse_function(ADDRESS, image, None)
    assert function is not None
    offsets = {offset for offset, _, _ in list_restore_writes(function, image)}
    assert AER_AT + r.ROOT_ERROR_COMMAND.offset not in offsets
    assert EXPRESS_AT + r.ROOT_CONTROL.offset not in offsets
    assert EXPRESS_AT + r.SLOT_CONTROL.offset in offsets


SRIOV_AT, REBAR_AT, COLLECTOR_AT = 0x200, 0x260, 0x280


def card_image(*, control: int = 1, number: int = 3, offset: int = 4, stride: int = 2) -> bytes:
    """Return the image of a physical function with two resizable BARs."""
    space = SimulatedConfigSpace()
    values = {
        r.VENDOR_ID: 0x8086,
        r.DEVICE_ID: 0x1572,
        r.STATUS: 0x10,
        r.REVISION_AND_CLASS: 0x0200_0001,
        r.SRIOV_CONTROL: control,
        r.TOTAL_VFS: 8,
        r.NUM_VFS: number,
        r.FIRST_VF_OFFSET: offset,
        r.VF_STRIDE: stride,
        r.VF_DEVICE_ID: 0x154C,
        r.RESIZABLE_BAR_CONTROL[0]: 2 << 5 | 7 << 8,
        r.RESIZABLE_BAR_CONTROL[1]: 2 | 9 << 8,
    }
    bars = r.RESIZABLE_BAR_CONTROL[:2]
    for registers, base in (
        (r.TYPE0_HEADER_REGISTERS, 0),
        (r.EXPRESS_REGISTERS, EXPRESS_AT),
        (r.SRIOV_REGISTERS, SRIOV_AT),
        (bars, REBAR_AT),
    ):
        for register in registers:
            space.add_register(register, values.get(register, 0), base)
    space.set_as_hardware(r.CAPABILITY_POINTER, 1, EXPRESS_AT)
    space.set_as_hardware(EXPRESS_AT, 2, r.CapabilityId.EXPRESS)
    space.set_as_hardware(0x100, 4, r.ExtendedCapabilityId.ARI | 1 << 16 | SRIOV_AT << 20)
    space.set_as_hardware(SRIOV_AT, 4, r.ExtendedCapabilityId.SRIOV | 1 << 16 | REBAR_AT << 20)
    space.set_as_hardware(REBAR_AT, 4, r.ExtendedCapabilityId.RESIZABLE_BAR | 1 << 16)
    return space.to_bytes()


def virtual_addresses(image: bytes, address: Address = ADDRESS) -> list[str]:
    function = parse_function(address, image, None)
    assert function is not None
    return [str(address) for address in enabled_vf_addresses(function, image)]


def test_vf_addresses_follow_offset_and_stride() -> None:
    assert virtual_addresses(card_image()) == ["0000:02:00.4", "0000:02:00.6", "0000:02:01.0"]
    assert virtual_addresses(card_image(offset=255, stride=1)) == ["0000:02:1f.7", "0000:03:00.0", "0000:03:00.1"]


def test_only_enabled_and_existing_vfs_are_listed() -> None:
    assert virtual_addresses(card_image(control=0)) == []
    assert virtual_addresses(card_image(number=0)) == []
    assert len(virtual_addresses(card_image(number=0xFFFF))) == 8
    assert virtual_addresses(port_image()) == []


def test_p9_vfs_beyond_the_last_bus_are_omitted() -> None:
    last = Address.parse("0000:ff:1f.6")
    assert virtual_addresses(card_image(offset=1, stride=1), last) == ["0000:ff:1f.7"]


def test_vf_identity_comes_from_its_pf() -> None:
    image = card_image()
    physical = parse_function(ADDRESS, image, None)
    assert physical is not None
    vf_image = bytearray(image)
    vf_image[0:4] = b"\xff\xff\xff\xff"
    address = Address.parse("0000:02:00.4")
    vf = parse_virtual_function(address, bytes(vf_image), physical, image)
    assert vf is not None
    assert vf.physical_function == ADDRESS
    assert (vf.identity.vendor, vf.identity.device, vf.identity.class_code) == (0x8086, 0x154C, 0x020000)
    assert parse_virtual_function(address, b"\xff" * r.CONFIG_SPACE_SIZE, physical, image) is None


def test_resizable_bars_precede_bars_and_num_vfs_precedes_vf_enable() -> None:
    """docs/design/leases.md#rolling-forward: resizable BAR before BARs, SR-IOV, ..., command last."""
    image = card_image()
    function = parse_function(ADDRESS, image, None)
    assert function is not None
    rows = list_restore_writes(function, image)
    offsets = [offset for offset, _, _ in rows]
    sizes = [REBAR_AT + register.offset for register in r.RESIZABLE_BAR_CONTROL]
    assert [offset for offset in offsets if offset in sizes] == sizes[:2], "as many as the first one says"
    assert offsets.index(sizes[1]) < offsets.index(r.BAR[0].offset)
    assert offsets.index(SRIOV_AT + r.NUM_VFS.offset) < offsets.index(SRIOV_AT + r.SRIOV_CONTROL.offset)
    first_control = int.from_bytes(image[sizes[0] : sizes[0] + 2], "little")
    assert {offset: value for offset, _, value in rows}[sizes[0]] == first_control, "with the number of its BAR"
    assert offsets[-1] == r.COMMAND.offset


def test_event_collector_lists_its_bitmap_devices_except_itself() -> None:
    space = SimulatedConfigSpace()
    for register, value in ((r.VENDOR_ID, 0x8086), (r.DEVICE_ID, 1), (r.ASSOCIATION_BITMAP, 1 << 31 | 1 << 12 | 1)):
        space.add_register(register, value, COLLECTOR_AT if register is r.ASSOCIATION_BITMAP else 0)
    space.set_as_hardware(0x100, 4, r.ExtendedCapabilityId.LTR | 1 << 16 | COLLECTOR_AT << 20)
    space.set_as_hardware(COLLECTOR_AT, 4, r.ExtendedCapabilityId.EVENT_COLLECTOR | 2 << 16)
    function = parse_function(Address.parse("0000:05:0c.0"), space.to_bytes(), None)
    assert function is not None
    assert [str(address) for address in function.associated_endpoints] == ["0000:05:00.0", "0000:05:1f.0"]

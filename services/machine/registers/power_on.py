"""Build a function's config space at power-on, header and capability lists, from its specification.

A function captured from a real host keeps its layout and its read-only bits.
"""

from collections.abc import Iterable
from dataclasses import replace
from itertools import chain, repeat
from typing import Final

from holdfast.services.machine.topology.specs import PROPERTIES_BY_KIND, FunctionSpec, LinkSpec
from holdfast.shared.pcie import (
    Capabilities,
    SimulatedConfigSpace,
    implemented_registers,
    parse_capabilities,
    parse_function,
    read_from_image,
)
from holdfast.shared.pcie import registers as reg

from .capabilities import EXTENDED_CAPABILITIES, STANDARD_CAPABILITIES, CapabilityTemplate, ValuesByRegister
from .writable import iter_writable_bits

_KINDS_WITHOUT_LINK: Final = frozenset({"integrated_endpoint", "event_collector"})
_DWORD_MASK: Final = 0xFFFF_FFFF
_DWORD_BYTES: Final = 4  # bytes
_BRIDGE_BAR_COUNT: Final = 2  # §7.5.1.3
_SLOT_CLOCK_CONFIGURATION: Final = 0x1000  # §7.5.3.8: both ends use the connector's reference clock
_FIRST_CAPABILITY_OFFSET: Final = 0x40  # our choice: directly after the header
_INTERRUPT_PIN_INTA: Final = 1  # §7.5.1.1.13
_CAPABILITY_ALIGNMENT: Final = 0x10
# §7.5.1.2.1
_IO_BAR = 0x1
_BAR_64 = 0x4
_IO_BAR_FLAGS = 0x3
_MEMORY_BAR_FLAGS = 0xF
_MAX_CAPTURED_BAR_SIZE: Final = 0x0001_0000  # our choice: a dump does not show the size of a BAR
# These come from the fields of the topology file, not from the capture, so that a swapped card can differ in them.
_IDENTITY_REGISTERS: Final = (
    reg.VENDOR_ID,
    reg.DEVICE_ID,
    reg.REVISION_AND_CLASS,
    reg.SERIAL_NUMBER_LOW,
    reg.SERIAL_NUMBER_HIGH,
)
# §7.5.1.1.11, §7.6.3
_STANDARD_NEXT_SHIFT = 8
_VERSION_SHIFT = 16
_EXTENDED_NEXT_SHIFT = 20


def build_power_on_config(spec: FunctionSpec, link: LinkSpec) -> tuple[SimulatedConfigSpace, Capabilities]:
    """Return the function's config space after power-on, and the offsets of its capabilities."""
    generated, caps = _generate_config(spec, link)
    return _build_from_capture(spec, generated.to_bytes(), caps) if spec.config_hex_dump else (generated, caps)


def _build_from_capture(
    spec: FunctionSpec, generated: bytes, generated_caps: Capabilities
) -> tuple[SimulatedConfigSpace, Capabilities]:
    """Return the config space captured in the file, with its writable bits set as in a generated function."""
    space = SimulatedConfigSpace()
    image = spec.captured_config_bytes
    space.set_as_hardware(0, len(image), int.from_bytes(image, "little"))
    function = parse_function(spec.address, image, None)
    assert function is not None, "checked with the file"
    caps = function.capabilities
    subsystem = () if spec.is_bridge else (reg.SUBSYSTEM,)
    for register in (*implemented_registers(function, image), *_IDENTITY_REGISTERS, *subsystem):
        captured = read_from_image(image, caps, register)
        if captured is None:
            continue
        default = read_from_image(generated, generated_caps, register) or 0
        replaced_bits = -1 if register in {*_IDENTITY_REGISTERS, *subsystem} else register.rw | register.rw1c
        space.add_register(
            register, captured & ~replaced_bits | default & replaced_bits, caps.base_offset(register) or 0
        )
    for offset, bits in iter_writable_bits(image, is_bridge=spec.is_bridge):
        space.make_writable(offset, _DWORD_BYTES, bits)
    _place_captured_bars(space, image, reg.BAR[:_BRIDGE_BAR_COUNT] if spec.is_bridge else reg.BAR)
    if caps.sriov:
        _place_captured_bars(space, image, tuple(replace(bar, offset=caps.sriov + bar.offset) for bar in reg.VF_BAR))
    return space, caps


def _place_captured_bars(space: SimulatedConfigSpace, image: bytes, bars: tuple[reg.Register, ...]) -> None:
    """Make the assigned BARs writable, each with a size to which its captured address is aligned."""
    is_upper = False  # the second half of a 64-bit BAR
    for register in bars:
        captured = int.from_bytes(image[register.offset :][: register.width], "little")
        is_io = captured & _IO_BAR
        flags = _IO_BAR_FLAGS if is_io else _MEMORY_BAR_FLAGS
        address = captured & ~flags
        size = min(address & -address or _MAX_CAPTURED_BAR_SIZE, _MAX_CAPTURED_BAR_SIZE)
        if is_upper:
            space.add_register(replace(register, rw=_DWORD_MASK))
        elif captured:
            space.add_register(replace(register, rw=_DWORD_MASK & ~(size - 1)), captured & flags)
        is_upper = not is_upper and not is_io and bool(captured & _BAR_64)


def _generate_config(spec: FunctionSpec, link: LinkSpec) -> tuple[SimulatedConfigSpace, Capabilities]:
    """Generate a config space from the fields of the specification."""
    space = SimulatedConfigSpace()
    _write_config_header(space, spec)
    _place_capability_list(space, spec, STANDARD_CAPABILITIES, _FIRST_CAPABILITY_OFFSET)
    if spec.is_express:
        _place_capability_list(space, spec, EXTENDED_CAPABILITIES, reg.EXTENDED_START)
    caps = parse_capabilities(space.to_bytes())
    if spec.is_express and spec.kind not in _KINDS_WITHOUT_LINK:
        for register, value in _link_power_on_values(spec, link).items():
            space.add_register(register, value, caps.express)
    return space, caps


def _write_config_header(space: SimulatedConfigSpace, spec: FunctionSpec) -> None:
    class_code = PROPERTIES_BY_KIND[spec.kind].class_code if spec.class_code is None else spec.class_code
    values = {
        reg.VENDOR_ID: spec.vendor,
        reg.DEVICE_ID: spec.device,
        reg.STATUS: reg.Status.CAPABILITIES_LIST,
        reg.REVISION_AND_CLASS: class_code << 8 | spec.revision,
        reg.HEADER_TYPE: reg.HeaderType.BRIDGE if spec.is_bridge else 0,
        reg.SUBSYSTEM: spec.subsystem,
    }
    for register in reg.TYPE1_HEADER_REGISTERS if spec.is_bridge else reg.TYPE0_HEADER_REGISTERS:
        space.add_register(register, values.get(register, 0))
    if spec.intx:
        space.set_as_hardware(reg.INTERRUPT_PIN.offset, reg.INTERRUPT_PIN.width, _INTERRUPT_PIN_INTA)
    defaults = chain(spec.bar_defaults, repeat(0))
    for register, size, default in zip(reg.BAR, spec.bars, defaults, strict=False):
        space.add_register(replace(register, rw=_DWORD_MASK & ~(size - 1)), default)
    space.set_as_hardware(reg.CAPABILITY_POINTER, 1, _FIRST_CAPABILITY_OFFSET)


def _place_capability_list(
    space: SimulatedConfigSpace, spec: FunctionSpec, templates: Iterable[CapabilityTemplate], offset: int
) -> None:
    """Place the capabilities that the function has as a linked list that starts at `offset`."""
    present = [capability for capability in templates if capability.applies_to(spec)]
    for template in present:
        following = -(-(offset + template.size) // _CAPABILITY_ALIGNMENT) * _CAPABILITY_ALIGNMENT
        next_pointer = 0 if template is present[-1] else following
        if offset < reg.EXTENDED_START:
            space.set_as_hardware(offset, 2, template.identifier | next_pointer << _STANDARD_NEXT_SHIFT)
        else:
            space.set_as_hardware(
                offset,
                4,
                template.identifier | template.version << _VERSION_SHIFT | next_pointer << _EXTENDED_NEXT_SHIFT,
            )
        for register, value in template.power_on_values(spec).items():
            space.add_register(register, value, offset)
        offset = following


def _link_power_on_values(spec: FunctionSpec, link: LinkSpec) -> ValuesByRegister:
    capabilities = link.speed | link.width << reg.LINK_WIDTH_SHIFT
    control = reg.LINK_CONTROL
    if spec.is_port:
        capabilities |= reg.LinkCapabilities.LINK_ACTIVE_REPORTING if spec.link_active_reporting else 0
        capabilities |= reg.LinkCapabilities.SURPRISE_DOWN_REPORTING if spec.surprise_down else 0
    else:
        control = replace(control, rw=control.rw & ~reg.LinkControl.LINK_DISABLE)  # §7.5.3.7: reserved at the lower end
    return {
        reg.LINK_CAPABILITIES: capabilities,
        control: 0,
        reg.LINK_STATUS: _SLOT_CLOCK_CONFIGURATION,
        reg.LINK_CAPABILITIES_2: ((1 << link.speed) - 1) << 1,  # §7.5.3.18: all speeds up to the best
        reg.LINK_CONTROL_2: link.speed,
        reg.LINK_STATUS_2: 0,
    }

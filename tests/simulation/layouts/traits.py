"""Give a simulated card and its kernel the `Traits` of a case."""

from dataclasses import replace

from holdfast.services.machine.board.firmware import list_resources
from holdfast.shared.pcie import Address, parse_capabilities, walk_extended_capabilities
from holdfast.shared.pcie import registers as r
from tests.simulation.escalation.rig import CARD

FIRST = Address.parse(CARD)
UNASSIGNED_SIZE = 0x4000
_SPARE_BAR, _ROM, _FIRST_VF_BAR, _RESOURCE_COUNT = 4, 6, 7, 13
_TYPE_BITS = {"memory": 0, "prefetchable": 0x8, "64-bit": 0xC, "io": 0x1}
_INDEX_BY_KIND = dict.fromkeys(_TYPE_BITS, _SPARE_BAR) | {"rom": _ROM, "vf": _FIRST_VF_BAR}
_RESIZABLE_BAR_OFFSET = 0xF00
_ONE_RESIZABLE_BAR, _RESIZED = 0x20, 0x100
_DEFAULT_SIZE = 0x1000


def _mask(size):
    return 0xFFFF_FFFF & ~(size - 1)


def add_registers(function, traits):
    """Add the registers that a topology file cannot describe, to a function in its power-on state."""
    space, kind = function.config_space, traits.unassigned
    if kind in _TYPE_BITS:
        space.add_register(replace(r.BAR[_SPARE_BAR], rw=_mask(UNASSIGNED_SIZE)), _TYPE_BITS[kind])
    if kind == "64-bit":
        space.add_register(replace(r.BAR[_SPARE_BAR + 1], rw=0xFFFF_FFFF))
    # The simulator's ROM register is writable in every function, like that of a 2 KiB ROM.
    space.add_register(replace(r.EXPANSION_ROM, rw=_mask(UNASSIGNED_SIZE) | 1 if kind == "rom" else 0))
    for index, bar in enumerate(r.VF_BAR if function.caps.sriov else ()):
        writable = _mask(UNASSIGNED_SIZE) if kind == "vf" and index == 0 else 0
        space.add_register(replace(bar, rw=writable), base=function.caps.sriov)
    if traits.is_resized:
        _add_resizable_bar(function, traits.resized_bar)


def _add_resizable_bar(function, index):
    space = function.config_space
    bases = [base for _, base in walk_extended_capabilities(space.to_bytes())]
    base = _RESIZABLE_BAR_OFFSET if bases else r.EXTENDED_START
    if bases:
        space.set_as_hardware(bases[-1], 4, space.read(bases[-1], 4) | base << 20)
    space.set_as_hardware(base, 4, r.ExtendedCapabilityId.RESIZABLE_BAR | 1 << 16)
    space.add_register(r.RESIZABLE_BAR_CONTROL[0], _ONE_RESIZABLE_BAR | index, base)
    function.caps = parse_capabilities(space.to_bytes())


def _read_resizable_bar_control(function):
    return function.config_space.read(function.caps.resizable_bar + r.RESIZABLE_BAR_CONTROL[0].offset, 4)


def configure(function, traits):
    """Make the settings of a kernel that has enumerated the function."""
    if traits.total_vfs_without_ari:
        function.set_bits(r.SRIOV_CONTROL, r.SriovControl.ARI_CAPABLE_HIERARCHY)
    if traits.is_resized:
        offset = function.caps.resizable_bar + r.RESIZABLE_BAR_CONTROL[0].offset
        function.config_space.write_as_software(offset, 4, _RESIZED)


def _update_dependent_registers(function, traits):
    if traits.total_vfs_without_ari:
        has_ari = function.get_register(r.SRIOV_CONTROL) & r.SriovControl.ARI_CAPABLE_HIERARCHY
        function.set_register(r.TOTAL_VFS, function.spec.sriov.total if has_ari else traits.total_vfs_without_ari)
    if traits.is_resized and function.caps.resizable_bar:
        bar, size = r.BAR[traits.resized_bar], function.spec.bars[traits.resized_bar]
        mask = _mask(size if _read_resizable_bar_control(function) & _RESIZED else _DEFAULT_SIZE)
        address = function.get_register(bar)
        function.config_space.add_register(replace(bar, rw=mask))
        function.set_register(bar, address & mask)


def _list_kernel_resources(function, traits):
    resources = [(start + traits.address_offset if start else 0, size) for start, size in list_resources(function)]
    if function.address != FIRST:
        return tuple(resources)
    configure(function, traits)
    resources += [(0, 0)] * (_RESOURCE_COUNT - len(resources))
    if traits.unassigned and not traits.is_forgotten:
        count = function.spec.sriov.total if traits.unassigned == "vf" else 1
        resources[_INDEX_BY_KIND[traits.unassigned]] = (0, UNASSIGNED_SIZE * count)
    return tuple(resources)


def apply_traits(rig, traits):
    """Change a host whose services have not started yet."""
    machine, first = rig.host.machine, rig.find(CARD)
    add_registers(first, traits)
    configure(first, traits)

    def with_update(access):
        def update_and_access(*arguments):
            if (function := machine.board.find_function(FIRST)) is not None:
                _update_dependent_registers(function, traits)
            return access(*arguments)

        return update_and_access

    machine.read_ranges = with_update(machine.read_ranges)
    machine.write = with_update(machine.write)
    if rig.kernel is not None:
        devices = rig.kernel.devices
        devices.list_resources = lambda function: _list_kernel_resources(function, traits)
        for device in devices.devices_below(rig.port.function.address):
            device.resources = devices.list_resources(device.function)
        devices.by_address[FIRST].unbind_s = traits.unbind_s

"""PCI Express registers and rules, as pure functions and data.

This package has addresses, registers and their bits, config space with its access semantics, capability lists, errors
under the kernel's names, device identity, topology, and every duration with its source. Nothing here waits, reads a
clock or does I/O.
"""

from . import error_wording, errors, registers, timing
from ._address import Address, AddressError
from ._answer import NO_ANSWER, RegisterValue, all_ones, is_answered, values_from_wire, values_to_wire
from ._capabilities import (
    NEVER_RESTORED_BITS,
    enabled_vf_addresses,
    find_msi_x_table,
    implemented_registers,
    list_restore_writes,
    parse_capabilities,
    parse_function,
    parse_identity,
    parse_topology,
    parse_virtual_function,
    read_from_image,
    walk_capabilities,
    walk_extended_capabilities,
)
from ._classes import class_name
from ._config import SimulatedConfigSpace, format_hex_dump, parse_hex_dump
from ._control import Control, Owner
from ._cxl import (
    CXL_PORT_CONTROL_OFFSET,
    CXL_PORT_DVSEC_ID,
    CXL_UNMASK_SBR,
    CXL_VENDOR_ID,
    DVSEC_CAPABILITY_ID,
    DVSEC_ID_OFFSET,
    DVSEC_VENDOR_OFFSET,
    find_cxl_port_dvsec,
)
from ._identity import FIRMWARE_FIELDS, Identity, IdentityField
from ._incarnation import NO_DEVICE, Fence, Incarnation, StaleDevice, check_incarnation
from ._port_view import (
    GT_PER_S_BY_SPEED_CODE,
    SLOT_CHANGE_BITS,
    CurrentAndBestRate,
    LinkRate,
    PortView,
    Presence,
    is_hotplug_masked,
    is_orphan_mask,
    port_view_registers,
    removal_interrupt_enables,
)
from ._slot_name import parse_slot_number
from ._topology import Capabilities, Function, InterruptVectors, Topology, is_same_device
from .errors import ErrorRegisters, aer_registers, decode_aer

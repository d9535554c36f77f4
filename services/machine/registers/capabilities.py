"""The capabilities that a simulated function can have, and the power-on values of their registers."""

from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple

from holdfast.services.machine.topology.specs import PROPERTIES_BY_KIND, FunctionSpec, SlotSpec
from holdfast.shared.pcie import (
    CXL_PORT_CONTROL_OFFSET,
    CXL_PORT_DVSEC_ID,
    CXL_UNMASK_SBR,
    CXL_VENDOR_ID,
    DVSEC_CAPABILITY_ID,
    DVSEC_ID_OFFSET,
    DVSEC_VENDOR_OFFSET,
)
from holdfast.shared.pcie import registers as reg

ValuesByRegister = dict[reg.Register, int]

_DWORD_MASK: Final = 0xFFFF_FFFF
_PM_CAPABILITY_VERSION: Final = 3  # §7.5.2.1
_EXPRESS_CAPABILITY_VERSION: Final = 2  # §7.5.3.2
_MAX_PAYLOAD_256_CODE: Final = 0x1  # §7.5.3.3: Max_Payload_Size Supported
_DEVICE_CONTROL_POWER_ON: Final = 0x2810  # §7.5.3.4: relaxed ordering, no snoop, 512-byte reads
_COMPLETION_TIMEOUT_DISABLE: Final = 0x10  # §7.5.3.15
_RRS_CAPABLE: Final = 0x1  # §7.5.3.13
_INDICATORS_OFF: Final = (
    reg.Indicator.OFF << reg.ATTENTION_INDICATOR_SHIFT | reg.Indicator.OFF << reg.POWER_INDICATOR_SHIFT
)
_RP_PIO_LOG_DWORDS: Final = 4 << 8  # §7.9.14.2: RP PIO Log Size
_NO_FURTHER_BUSES: Final = 0xFF << 8  # §7.9.10.3: next bus FFh, last bus 00h
_ACS_SUPPORTED_BITS: Final = 0x005F  # §7.7.11.2: all but egress control, which needs a vector
_REQUIRED_PAGE_SIZES: Final = 0x553  # §9.3.3.12: the sizes that every device supports
_SRIOV_PAGE_SIZE_4K: Final = 0x1
_RESIZABLE_BAR_SIZE: Final = 0x34  # with all six BARs
_SUPPORTED_SIZES_SHIFT: Final = 4  # §7.8.6.2: the bit for 1 MiB
_CXL_PORT_SIZE: Final = 0x28
_DVSEC_LENGTH_SHIFT: Final = 20  # §7.9.6.2


def _power_management_values(spec: FunctionSpec) -> ValuesByRegister:
    return {reg.PM_CAPABILITIES: _PM_CAPABILITY_VERSION, reg.PM_CONTROL: 0 if spec.pm_reset else reg.PM_NO_SOFT_RESET}


def _msi_power_on_values(_spec: FunctionSpec) -> ValuesByRegister:
    return dict.fromkeys(reg.MSI_REGISTERS, 0) | {
        reg.MSI_CONTROL: reg.MsiControl.ADDRESS_64 | reg.MsiControl.MULTIPLE_CAPABLE_32
    }


def _msi_x_values(spec: FunctionSpec) -> ValuesByRegister:
    """Return the MSI-X registers. The table and the pending bit array are adjacent in the first BAR."""
    return {
        reg.MSI_X_CONTROL: spec.msi_x_vector_count - 1,
        reg.MSI_X_TABLE: 0,
        reg.MSI_X_PENDING: spec.msi_x_vector_count * reg.MSI_X_ENTRY_SIZE,
    }


def _advanced_features_values(_spec: FunctionSpec) -> ValuesByRegister:
    return dict.fromkeys(reg.ADVANCED_FEATURES_REGISTERS, 0) | {
        reg.AF_LENGTH: reg.ADVANCED_FEATURES_SIZE,
        reg.AF_CAPABILITIES: reg.AF_TRANSACTIONS_PENDING | reg.AF_FUNCTION_LEVEL_RESET,
    }


def _express_power_on_values(spec: FunctionSpec) -> ValuesByRegister:
    """Return the PCI Express registers, except those of the link, which depend on the port above."""
    values = {
        reg.EXPRESS_CAPABILITIES: _EXPRESS_CAPABILITY_VERSION
        | PROPERTIES_BY_KIND[spec.kind].device_type << reg.EXPRESS_TYPE_SHIFT
        | (spec.vectors.hotplug << reg.EXPRESS_MESSAGE_SHIFT if spec.is_port else 0)
        | (reg.EXPRESS_SLOT_IMPLEMENTED if spec.slot is not None else 0),
        reg.DEVICE_CAPABILITIES: _MAX_PAYLOAD_256_CODE
        | reg.DeviceCapabilities.ROLE_BASED_ERRORS
        | (reg.DeviceCapabilities.FUNCTION_LEVEL_RESET if spec.flr else 0),
        reg.DEVICE_CONTROL: _DEVICE_CONTROL_POWER_ON,
        reg.DEVICE_STATUS: 0,
        reg.DEVICE_CAPABILITIES_2: _COMPLETION_TIMEOUT_DISABLE
        | (reg.DeviceCapabilities2.ARI_FORWARDING_SUPPORTED if spec.is_port else 0),
        reg.DEVICE_CONTROL_2: 0,
    }
    if spec.slot is not None:
        values |= _slot_power_on_values(spec.slot)
    if spec.receives_errors:
        shows_rrs = spec.kind == "root_port" and spec.rrs_visibility
        hidden = 0 if shows_rrs else reg.RootControl.RRS_SOFTWARE_VISIBILITY
        control = replace(reg.ROOT_CONTROL, rw=reg.ROOT_CONTROL.rw & ~hidden)
        values |= {control: 0, reg.ROOT_CAPABILITIES: _RRS_CAPABLE if shows_rrs else 0, reg.ROOT_STATUS: 0}
    return values


def _slot_power_on_values(slot: SlotSpec) -> ValuesByRegister:
    bits = reg.SlotCapabilities
    optional = (
        (slot.hotplug, bits.HOTPLUG_CAPABLE),
        (slot.hotplug and slot.surprise, bits.HOTPLUG_SURPRISE),
        (slot.power_controller, bits.POWER_CONTROLLER),
        (slot.button, bits.ATTENTION_BUTTON),
        (slot.mrl, bits.MRL_SENSOR),
        (slot.hotplug, bits.ATTENTION_INDICATOR | bits.POWER_INDICATOR),
        (not slot.command_completed, bits.NO_COMMAND_COMPLETED),
    )
    in_band = reg.SlotCapabilities2.IN_BAND_PRESENCE_DISABLE_SUPPORTED if slot.out_of_band_presence else 0
    return {
        reg.SLOT_CAPABILITIES: slot.number << reg.SLOT_NUMBER_SHIFT
        | sum(bit for is_present, bit in optional if is_present),
        reg.SLOT_CONTROL: _INDICATORS_OFF,
        reg.SLOT_STATUS: 0,
        reg.SLOT_CAPABILITIES_2: in_band,
    }


def _aer_power_on_values(spec: FunctionSpec) -> ValuesByRegister:
    """Return the AER registers. Advisory errors are masked at power-on (§7.8.4.6).

    Internal errors are not, although §7.8.4.3 masks them by default: the simulated firmware has them reported.
    """
    values = dict.fromkeys(reg.AER_ROOT_REGISTERS if spec.receives_errors else reg.AER_REGISTERS, 0)
    values |= {
        reg.UNCORRECTABLE_SEVERITY: reg.UNCORRECTABLE_FATAL_DEFAULT,
        reg.CORRECTABLE_MASK: reg.Correctable.ADVISORY_NONFATAL,
    }
    if spec.receives_errors:
        values[reg.ROOT_ERROR_STATUS] = spec.vectors.aer << reg.ROOT_ERROR_MESSAGE_SHIFT
    return values


def _serial_number_values(spec: FunctionSpec) -> ValuesByRegister:
    serial = spec.serial_number
    assert serial is not None
    return {reg.SERIAL_NUMBER_LOW: serial & _DWORD_MASK, reg.SERIAL_NUMBER_HIGH: serial >> 32}


def _dpc_power_on_values(spec: FunctionSpec) -> ValuesByRegister:
    is_root = spec.kind == "root_port"
    extensions = reg.DpcCapabilities.RP_EXTENSIONS | _RP_PIO_LOG_DWORDS if is_root else 0
    capabilities = spec.vectors.dpc | reg.DpcCapabilities.SOFTWARE_TRIGGERING | extensions
    return dict.fromkeys(reg.DPC_ROOT_REGISTERS if is_root else reg.DPC_REGISTERS, 0) | {
        reg.DPC_CAPABILITIES: capabilities
    }


def _event_collector_values(spec: FunctionSpec) -> ValuesByRegister:
    """Return the association registers. The collector's own device is always in the bitmap (§7.9.10.2)."""
    devices = {address.device for address in (spec.address, *spec.associated_endpoints)}
    return {reg.ASSOCIATION_BITMAP: sum(1 << device for device in devices), reg.ASSOCIATED_BUSES: _NO_FURTHER_BUSES}


def _sriov_power_on_values(spec: FunctionSpec) -> ValuesByRegister:
    assert spec.sriov is not None
    return dict.fromkeys(reg.SRIOV_REGISTERS, 0) | {
        reg.INITIAL_VFS: spec.sriov.total,
        reg.TOTAL_VFS: spec.sriov.total,
        reg.VF_DEPENDENCY: spec.address.requester_id & 0xFF,
        reg.FIRST_VF_OFFSET: spec.sriov.offset,
        reg.VF_STRIDE: spec.sriov.stride,
        reg.VF_DEVICE_ID: spec.sriov.vf_device_id,
        reg.SUPPORTED_PAGE_SIZES: _REQUIRED_PAGE_SIZES,
        reg.SYSTEM_PAGE_SIZE: _SRIOV_PAGE_SIZE_4K,
    }


def encode_bar_size(size: int) -> int:
    """Return the BAR Size field of a Resizable BAR Control register (§7.8.6.3)."""
    return ((size // reg.RESIZABLE_BAR_LEAST).bit_length() - 1) << reg.RESIZABLE_BAR_SIZE_SHIFT


def _resizable_bar_values(spec: FunctionSpec) -> ValuesByRegister:
    """Return a capability and a control register for each resizable BAR. It supports its two sizes."""
    values: ValuesByRegister = {}
    for control, index in zip(reg.RESIZABLE_BAR_CONTROL, spec.resizable_bar_indexes, strict=False):
        sizes = (spec.bars[index] | spec.resizable_bars[index]) // reg.RESIZABLE_BAR_LEAST
        capability = reg.Register("Resizable BAR Capability", control.offset - 4, 4, "7.8.6.2")
        values[capability] = sizes << _SUPPORTED_SIZES_SHIFT
        values[control] = encode_bar_size(spec.resizable_bars[index]) | index
    values[reg.RESIZABLE_BAR_CONTROL[0]] |= len(spec.resizable_bar_indexes) << reg.RESIZABLE_BARS_SHIFT
    return values


def _cxl_port_values(_spec: FunctionSpec) -> ValuesByRegister:
    """Return the CXL port DVSEC. Unmask SBR is clear at power-on (CXL r3.1 §8.1.5.2)."""
    fields = (
        ("DVSEC Header 1", DVSEC_VENDOR_OFFSET, 4, 0, CXL_VENDOR_ID | _CXL_PORT_SIZE << _DVSEC_LENGTH_SHIFT),
        ("DVSEC ID", DVSEC_ID_OFFSET, 2, 0, CXL_PORT_DVSEC_ID),
        ("Port Control Extensions", CXL_PORT_CONTROL_OFFSET, 2, CXL_UNMASK_SBR, 0),
    )
    return {reg.Register(name, offset, width, "CXL 8.1.5", rw=rw): value for name, offset, width, rw, value in fields}


class CapabilityTemplate(NamedTuple):
    """One capability: its size in bytes, which functions have it, and its registers at power-on."""

    identifier: int
    size: int
    applies_to: Callable[[FunctionSpec], object]
    power_on_values: Callable[[FunctionSpec], ValuesByRegister]
    version: int = 1


# The capabilities in the first 256 bytes. The sizes are our choice.
STANDARD_CAPABILITIES: Final = (
    CapabilityTemplate(reg.CapabilityId.POWER_MANAGEMENT, 0x10, lambda _: True, _power_management_values),
    CapabilityTemplate(reg.CapabilityId.MSI, 0x20, lambda _: True, _msi_power_on_values),
    CapabilityTemplate(reg.CapabilityId.EXPRESS, 0x40, lambda spec: spec.is_express, _express_power_on_values),
    CapabilityTemplate(reg.CapabilityId.ADVANCED_FEATURES, 0x10, lambda spec: spec.af_flr, _advanced_features_values),
    CapabilityTemplate(reg.CapabilityId.MSI_X, 0x10, lambda spec: spec.msi_x_vector_count, _msi_x_values),
)
EXTENDED_CAPABILITIES: Final = (
    CapabilityTemplate(
        reg.ExtendedCapabilityId.AER, reg.AER_SIZE, lambda spec: spec.aer, _aer_power_on_values, version=2
    ),
    CapabilityTemplate(
        reg.ExtendedCapabilityId.SERIAL_NUMBER,
        reg.SERIAL_NUMBER_SIZE,
        lambda spec: spec.serial is not None,
        _serial_number_values,
    ),
    CapabilityTemplate(reg.ExtendedCapabilityId.DPC, reg.DPC_SIZE, lambda spec: spec.dpc, _dpc_power_on_values),
    CapabilityTemplate(
        reg.ExtendedCapabilityId.EVENT_COLLECTOR,
        reg.RCEC_CAPABILITY_SIZE,
        lambda spec: spec.kind == "event_collector",
        _event_collector_values,
        version=2,
    ),
    CapabilityTemplate(
        reg.ExtendedCapabilityId.ACS,
        reg.ACS_SIZE,
        lambda spec: spec.acs,
        lambda _: {reg.ACS_CAPABILITIES: _ACS_SUPPORTED_BITS, reg.ACS_CONTROL: 0},
    ),
    CapabilityTemplate(
        reg.ExtendedCapabilityId.LTR, reg.LTR_SIZE, lambda spec: spec.ltr, lambda _: dict.fromkeys(reg.LTR_REGISTERS, 0)
    ),
    # Next Function Number is set once the whole card is built.
    CapabilityTemplate(
        reg.ExtendedCapabilityId.ARI, reg.ARI_SIZE, lambda spec: spec.ari, lambda _: dict.fromkeys(reg.ARI_REGISTERS, 0)
    ),
    CapabilityTemplate(
        reg.ExtendedCapabilityId.SRIOV, reg.SRIOV_SIZE, lambda spec: spec.sriov is not None, _sriov_power_on_values
    ),
    CapabilityTemplate(DVSEC_CAPABILITY_ID, _CXL_PORT_SIZE, lambda spec: spec.cxl, _cxl_port_values),
    CapabilityTemplate(
        reg.ExtendedCapabilityId.RESIZABLE_BAR,
        _RESIZABLE_BAR_SIZE,
        lambda spec: spec.resizable_bar_indexes,
        _resizable_bar_values,
    ),
)

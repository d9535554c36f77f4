"""The register table: the location of each register and the access type of its bits."""

from dataclasses import dataclass, replace
from typing import Final

CONFIG_SPACE_SIZE: Final = 4096  # §7.2
HEADER_SIZE: Final = 64  # §7.5.1: the part that every function has, and that any Linux user may read
EXTENDED_START: Final = 0x100  # §7.6.1: extended capabilities begin here
CAPABILITY_POINTER: Final = 0x34  # §7.5.1.1.11
# A function's MSI-X table is in its memory space (§7.7.2). Holdfast addresses it as if it followed config space.
MSI_X_ENTRY_SIZE: Final = 16
MSI_X_ENTRIES_MAX: Final = 2048
ADDRESSABLE_SIZE: Final = CONFIG_SPACE_SIZE + MSI_X_ENTRIES_MAX * MSI_X_ENTRY_SIZE
RRS_VENDOR_ID: Final = 0x0001  # §2.3.2: the vendor ID that a function returns while it is not ready


# Registers are dict keys and compare by identity, because comparing all fields at each lookup is slow.
@dataclass(frozen=True, slots=True, eq=False)
class Register:
    """One register: its location, the access type of its bits, and their behaviour in a reset.

    `rw` bits take the written value, `rw1c` bits are cleared by writing one, and all others are read-only. `sticky`
    bits survive a hot reset (§7.4, RW1CS and RWS); the rest return to their power-on values. `offset` is relative to
    the `capability`, which names a field of Capabilities, or absolute if that is empty. `phase` overrides the default
    of `restore_phase`.
    """

    name: str
    offset: int
    width: int
    section: str
    capability: str = ""
    rw: int = 0
    rw1c: int = 0
    sticky: int = 0
    phase: int = 0

    @property
    def restore_phase(self) -> int:
        """The phase in which the register is restored after a reset, or 0 if it is not writable."""
        return self.phase or (_PHASE_CAPABILITIES if self.rw else 0)


_WORD_MASK: Final = 0xFFFF
_DWORD_MASK: Final = 0xFFFF_FFFF
_UNCORRECTABLE_BITS: Final = 0xFFFF_F030  # every bit that §7.8.4.2 defines
_CORRECTABLE_BITS: Final = 0x0000_F1C1  # every bit that §7.8.4.5 defines
_RP_PIO_BITS: Final = 0x0007_0707  # every bit that §7.9.14.6 defines

# The phases of a restore (docs/design/leases.md#rolling-forward). Bus numbers and windows come first, so that the
# devices below can be reached. Resizable BAR precedes the BARs, and a capability is configured before it is enabled.
# Then come the features that depend on others: ATS after PASID (§10.5.1.3), ASPM after the L1 PM Substates (§5.5.4).
# The Command register comes last.
_PHASE_ROUTING, _PHASE_SIZES, _PHASE_BARS, _PHASE_CAPABILITIES, _PHASE_ENABLES, _PHASE_DEPENDENTS, _PHASE_COMMAND = (
    range(1, 8)
)

VENDOR_ID: Final = Register("Vendor ID", 0x00, 2, "7.5.1.1.1")
DEVICE_ID: Final = Register("Device ID", 0x02, 2, "7.5.1.1.2")
# Includes the bits that only conventional functions have; in PCI Express they are hardwired to zero.
COMMAND: Final = Register("Command", 0x04, 2, "7.5.1.1.3", rw=0x07FF, phase=_PHASE_COMMAND)
STATUS: Final = Register("Status", 0x06, 2, "7.5.1.1.4", rw1c=0xF900)
REVISION_AND_CLASS: Final = Register("Revision ID and Class Code", 0x08, 4, "7.5.1.1.5")
CACHE_LINE_SIZE: Final = Register("Cache Line Size", 0x0C, 1, "7.5.1.1.7", rw=0xFF)
LATENCY_TIMER: Final = Register("Latency Timer", 0x0D, 1, "7.5.1.1.8", rw=0xFF)
HEADER_TYPE: Final = Register("Header Type", 0x0E, 1, "7.5.1.1.9")
INTERRUPT_LINE: Final = Register("Interrupt Line", 0x3C, 1, "7.5.1.1.12", rw=0xFF)
INTERRUPT_PIN: Final = Register("Interrupt Pin", 0x3D, 1, "7.5.1.1.13")
COMMON_HEADER_REGISTERS: Final = (
    VENDOR_ID, DEVICE_ID, COMMAND, STATUS, REVISION_AND_CLASS, CACHE_LINE_SIZE, LATENCY_TIMER, HEADER_TYPE,
    INTERRUPT_LINE,
)  # fmt: skip

# A BAR's writable bits depend on its size, so the simulator sets `rw` for each one.
BAR: Final = tuple(Register(f"BAR {n}", 0x10 + 4 * n, 4, "7.5.1.2.1", phase=_PHASE_BARS) for n in range(6))
EXPANSION_ROM: Final = Register("Expansion ROM Base Address", 0x30, 4, "7.5.1.2.4", phase=_PHASE_BARS)
SUBSYSTEM: Final = Register("Subsystem ID and Subsystem Vendor ID", 0x2C, 4, "7.5.1.2.3")
TYPE0_HEADER_REGISTERS: Final = (*COMMON_HEADER_REGISTERS, *BAR, SUBSYSTEM, EXPANSION_ROM)

PRIMARY_BUS: Final = Register("Primary Bus Number", 0x18, 1, "7.5.1.3.2", rw=0xFF, phase=_PHASE_ROUTING)
SECONDARY_BUS: Final = Register("Secondary Bus Number", 0x19, 1, "7.5.1.3.3", rw=0xFF, phase=_PHASE_ROUTING)
SUBORDINATE_BUS: Final = Register("Subordinate Bus Number", 0x1A, 1, "7.5.1.3.4", rw=0xFF, phase=_PHASE_ROUTING)
SECONDARY_LATENCY_TIMER: Final = Register("Secondary Latency Timer", 0x1B, 1, "7.5.1.3.5", rw=0xFF)
IO_BASE_LIMIT: Final = Register("I/O Base and Limit", 0x1C, 2, "7.5.1.3.6", rw=0xF0F0, phase=_PHASE_ROUTING)
SECONDARY_STATUS: Final = Register("Secondary Status", 0x1E, 2, "7.5.1.3.7", rw1c=0xF900)
MEMORY_BASE: Final = Register("Memory Base", 0x20, 2, "7.5.1.3.8", rw=0xFFF0, phase=_PHASE_ROUTING)
MEMORY_LIMIT: Final = Register("Memory Limit", 0x22, 2, "7.5.1.3.8", rw=0xFFF0, phase=_PHASE_ROUTING)
PREFETCHABLE_BASE: Final = Register("Prefetchable Memory Base", 0x24, 2, "7.5.1.3.9", rw=0xFFF0, phase=_PHASE_ROUTING)
PREFETCHABLE_LIMIT: Final = Register("Prefetchable Memory Limit", 0x26, 2, "7.5.1.3.9", rw=0xFFF0, phase=_PHASE_ROUTING)
# The upper halves of 64-bit windows. Without them, addresses above 4 GB below the bridge cannot be reached.
PREFETCHABLE_BASE_UPPER: Final = Register(
    "Prefetchable Base Upper 32 Bits", 0x28, 4, "7.5.1.3.10", rw=_DWORD_MASK, phase=_PHASE_ROUTING
)
PREFETCHABLE_LIMIT_UPPER: Final = Register(
    "Prefetchable Limit Upper 32 Bits", 0x2C, 4, "7.5.1.3.10", rw=_DWORD_MASK, phase=_PHASE_ROUTING
)
IO_BASE_LIMIT_UPPER: Final = Register(
    "I/O Base and Limit Upper 16 Bits", 0x30, 4, "7.5.1.3.11", rw=_DWORD_MASK, phase=_PHASE_ROUTING
)
BRIDGE_EXPANSION_ROM: Final = Register("Expansion ROM Base Address", 0x38, 4, "7.5.1.3.12", phase=_PHASE_BARS)
# With the bits that only a bridge to a conventional bus has (PCI-to-PCI Bridge 1.2 §3.2.5.18).
BRIDGE_CONTROL: Final = Register("Bridge Control", 0x3E, 2, "7.5.1.3.13", rw=0x0BFF, phase=_PHASE_ENABLES)
TYPE1_HEADER_REGISTERS: Final = (
    *COMMON_HEADER_REGISTERS, *BAR[:2], PRIMARY_BUS, SECONDARY_BUS, SUBORDINATE_BUS, SECONDARY_LATENCY_TIMER,
    IO_BASE_LIMIT, SECONDARY_STATUS, MEMORY_BASE, MEMORY_LIMIT, PREFETCHABLE_BASE, PREFETCHABLE_LIMIT,
    PREFETCHABLE_BASE_UPPER, PREFETCHABLE_LIMIT_UPPER, IO_BASE_LIMIT_UPPER, BRIDGE_EXPANSION_ROM, BRIDGE_CONTROL,
)  # fmt: skip

PM_CAPABILITIES: Final = Register("Power Management Capabilities", 0x02, 2, "7.5.2.1", "power_management")
PM_CONTROL: Final = Register("Power Management Control/Status", 0x04, 2, "7.5.2.2", "power_management", rw=0x0103)
PM_POWER_STATE: Final = 0x0003  # of PM_CONTROL: 0 is D0, 3 is D3hot
PM_D3HOT: Final = 3
PM_NO_SOFT_RESET: Final = 0x0008  # of PM_CONTROL
POWER_MANAGEMENT_REGISTERS: Final = (PM_CAPABILITIES, PM_CONTROL)

MSI_CONTROL: Final = Register("MSI Message Control", 0x02, 2, "7.7.1.2", "msi", rw=0x0071, phase=_PHASE_ENABLES)
MSI_ADDRESS: Final = Register("MSI Message Address", 0x04, 4, "7.7.1.3", "msi", rw=0xFFFF_FFFC)
MSI_ADDRESS_HIGH: Final = Register("MSI Upper Address", 0x08, 4, "7.7.1.4", "msi", rw=_DWORD_MASK)
MSI_DATA: Final = Register("MSI Message Data", 0x0C, 2, "7.7.1.5", "msi", rw=_WORD_MASK)
MSI_MASK: Final = Register("MSI Mask Bits", 0x10, 4, "7.7.1.7", "msi", rw=_DWORD_MASK)
MSI_MASK_32: Final = Register("MSI Mask Bits (32-bit address)", 0x0C, 4, "7.7.1.7", "msi", rw=_DWORD_MASK)
MSI_DATA_32: Final = Register("MSI Message Data (32-bit address)", 0x08, 2, "7.7.1.5", "msi", rw=_WORD_MASK)
MSI_REGISTERS: Final = (MSI_CONTROL, MSI_ADDRESS, MSI_ADDRESS_HIGH, MSI_DATA)

EXPRESS_CAPABILITIES: Final = Register("PCI Express Capabilities", 0x02, 2, "7.5.3.2", "express")
DEVICE_CAPABILITIES: Final = Register("Device Capabilities", 0x04, 4, "7.5.3.3", "express")
# Initiate FLR reads as zero; the simulator acts on the write.
DEVICE_CONTROL: Final = Register("Device Control", 0x08, 2, "7.5.3.4", "express", rw=0x7FFF)
DEVICE_STATUS: Final = Register("Device Status", 0x0A, 2, "7.5.3.5", "express", rw1c=0x000F)
LINK_CAPABILITIES: Final = Register("Link Capabilities", 0x0C, 4, "7.5.3.6", "express")
LINK_CONTROL: Final = Register("Link Control", 0x10, 2, "7.5.3.7", "express", rw=0xFFDB, phase=_PHASE_DEPENDENTS)
LINK_STATUS: Final = Register("Link Status", 0x12, 2, "7.5.3.8", "express", rw1c=0xC000)
SLOT_CAPABILITIES: Final = Register("Slot Capabilities", 0x14, 4, "7.5.3.9", "express")
SLOT_CONTROL: Final = Register("Slot Control", 0x18, 2, "7.5.3.10", "express", rw=0x7FFF, phase=_PHASE_ENABLES)
SLOT_STATUS: Final = Register("Slot Status", 0x1A, 2, "7.5.3.11", "express", rw1c=0x011F)
ROOT_CONTROL: Final = Register("Root Control", 0x1C, 2, "7.5.3.12", "express", rw=0x001F, phase=_PHASE_ENABLES)
ROOT_CAPABILITIES: Final = Register("Root Capabilities", 0x1E, 2, "7.5.3.13", "express")
ROOT_STATUS: Final = Register("Root Status", 0x20, 4, "7.5.3.14", "express", rw1c=0x0001_0000)
DEVICE_CAPABILITIES_2: Final = Register("Device Capabilities 2", 0x24, 4, "7.5.3.15", "express")
DEVICE_CONTROL_2: Final = Register("Device Control 2", 0x28, 2, "7.5.3.16", "express", rw=_WORD_MASK)
LINK_CAPABILITIES_2: Final = Register("Link Capabilities 2", 0x2C, 4, "7.5.3.18", "express")
LINK_CONTROL_2: Final = Register("Link Control 2", 0x30, 2, "7.5.3.19", "express", rw=_WORD_MASK, sticky=_WORD_MASK)
LINK_STATUS_2: Final = Register("Link Status 2", 0x32, 2, "7.5.3.20", "express")
SLOT_CAPABILITIES_2: Final = Register("Slot Capabilities 2", 0x34, 4, "7.5.3.22", "express")
EXPRESS_REGISTERS: Final = (
    EXPRESS_CAPABILITIES, DEVICE_CAPABILITIES, DEVICE_CONTROL, DEVICE_STATUS, LINK_CAPABILITIES, LINK_CONTROL,
    LINK_STATUS, SLOT_CAPABILITIES, SLOT_CONTROL, SLOT_STATUS, ROOT_CONTROL, ROOT_CAPABILITIES, ROOT_STATUS,
    DEVICE_CAPABILITIES_2, DEVICE_CONTROL_2, LINK_CAPABILITIES_2, LINK_CONTROL_2, LINK_STATUS_2, SLOT_CAPABILITIES_2,
)  # fmt: skip

# Bit 0 is undefined. It was Training Error, and Linux still reports and clears it.
UNCORRECTABLE_STATUS: Final = Register(
    "Uncorrectable Error Status", 0x04, 4, "7.8.4.2", "aer", rw1c=_UNCORRECTABLE_BITS | 1, sticky=_DWORD_MASK
)
UNCORRECTABLE_MASK: Final = Register(
    "Uncorrectable Error Mask", 0x08, 4, "7.8.4.3", "aer", rw=_UNCORRECTABLE_BITS, sticky=_DWORD_MASK
)
UNCORRECTABLE_SEVERITY: Final = Register(
    "Uncorrectable Error Severity", 0x0C, 4, "7.8.4.4", "aer", rw=_UNCORRECTABLE_BITS, sticky=_DWORD_MASK
)
CORRECTABLE_STATUS: Final = Register(
    "Correctable Error Status", 0x10, 4, "7.8.4.5", "aer", rw1c=_CORRECTABLE_BITS, sticky=_DWORD_MASK
)
CORRECTABLE_MASK: Final = Register(
    "Correctable Error Mask", 0x14, 4, "7.8.4.6", "aer", rw=_CORRECTABLE_BITS, sticky=_DWORD_MASK
)
AER_CONTROL: Final = Register(
    "AER Capabilities and Control", 0x18, 4, "7.8.4.7", "aer", rw=0x0000_0140, sticky=_DWORD_MASK
)
HEADER_LOG: Final = tuple(
    Register(f"Header Log {n + 1}", 0x1C + 4 * n, 4, "7.8.4.8", "aer", sticky=_DWORD_MASK) for n in range(4)
)
ROOT_ERROR_COMMAND: Final = Register("Root Error Command", 0x2C, 4, "7.8.4.9", "aer", rw=0x7, phase=_PHASE_ENABLES)
ROOT_ERROR_STATUS: Final = Register("Root Error Status", 0x30, 4, "7.8.4.10", "aer", rw1c=0x7F, sticky=_DWORD_MASK)
ERROR_SOURCE: Final = Register("Error Source Identification", 0x34, 4, "7.8.4.11", "aer", sticky=_DWORD_MASK)
AER_REGISTERS: Final = (
    UNCORRECTABLE_STATUS, UNCORRECTABLE_MASK, UNCORRECTABLE_SEVERITY, CORRECTABLE_STATUS, CORRECTABLE_MASK,
    AER_CONTROL, *HEADER_LOG,
)  # fmt: skip
AER_ROOT_REGISTERS: Final = (*AER_REGISTERS, ROOT_ERROR_COMMAND, ROOT_ERROR_STATUS, ERROR_SOURCE)
AER_SIZE: Final = 0x48

SERIAL_NUMBER_LOW: Final = Register("Serial Number (Lower DW)", 0x04, 4, "7.9.3.2", "serial_number")
SERIAL_NUMBER_HIGH: Final = Register("Serial Number (Upper DW)", 0x08, 4, "7.9.3.2", "serial_number")
SERIAL_NUMBER_REGISTERS: Final = (SERIAL_NUMBER_LOW, SERIAL_NUMBER_HIGH)
SERIAL_NUMBER_SIZE: Final = 0x0C

DPC_CAPABILITIES: Final = Register("DPC Capability", 0x04, 2, "7.9.14.2", "dpc")
# Software Trigger reads as zero; the simulator acts on the write.
DPC_CONTROL: Final = Register("DPC Control", 0x06, 2, "7.9.14.3", "dpc", rw=0x01BF, phase=_PHASE_ENABLES)
DPC_STATUS: Final = Register("DPC Status", 0x08, 2, "7.9.14.4", "dpc", rw1c=0x0009, sticky=_WORD_MASK)
DPC_SOURCE: Final = Register("DPC Error Source ID", 0x0A, 2, "7.9.14.5", "dpc", sticky=_WORD_MASK)
RP_PIO_STATUS: Final = Register("RP PIO Status", 0x0C, 4, "7.9.14.6", "dpc", rw1c=_RP_PIO_BITS, sticky=_DWORD_MASK)
RP_PIO_MASK: Final = Register("RP PIO Mask", 0x10, 4, "7.9.14.7", "dpc", rw=_RP_PIO_BITS, sticky=_DWORD_MASK)
RP_PIO_SEVERITY: Final = Register("RP PIO Severity", 0x14, 4, "7.9.14.8", "dpc", rw=_RP_PIO_BITS, sticky=_DWORD_MASK)
RP_PIO_SYSERROR: Final = Register("RP PIO SysError", 0x18, 4, "7.9.14.9", "dpc", rw=_RP_PIO_BITS, sticky=_DWORD_MASK)
RP_PIO_EXCEPTION: Final = Register("RP PIO Exception", 0x1C, 4, "7.9.14.10", "dpc", rw=_RP_PIO_BITS, sticky=_DWORD_MASK)
RP_PIO_HEADER_LOG: Final = tuple(
    Register(f"RP PIO Header Log {n + 1}", 0x20 + 4 * n, 4, "7.9.14.11", "dpc", sticky=_DWORD_MASK) for n in range(4)
)
DPC_REGISTERS: Final = (DPC_CAPABILITIES, DPC_CONTROL, DPC_STATUS, DPC_SOURCE)
RP_PIO_REGISTERS: Final = (
    RP_PIO_STATUS, RP_PIO_MASK, RP_PIO_SEVERITY, RP_PIO_SYSERROR, RP_PIO_EXCEPTION, *RP_PIO_HEADER_LOG,
)  # fmt: skip
DPC_ROOT_REGISTERS: Final = (*DPC_REGISTERS, *RP_PIO_REGISTERS)
DPC_SIZE: Final = 0x40

# Initiate FLR reads as zero; the simulator acts on the write.
AF_LENGTH: Final = Register("AF Length", 0x02, 1, "AF ECN 2", "advanced_features")
AF_CAPABILITIES: Final = Register("AF Capabilities", 0x03, 1, "AF ECN 2", "advanced_features")
AF_CONTROL: Final = Register("AF Control", 0x04, 1, "AF ECN 2", "advanced_features")
AF_STATUS: Final = Register("AF Status", 0x05, 1, "AF ECN 2", "advanced_features")
ADVANCED_FEATURES_REGISTERS: Final = (AF_LENGTH, AF_CAPABILITIES, AF_CONTROL, AF_STATUS)
ADVANCED_FEATURES_SIZE: Final = 0x06

MSI_X_CONTROL: Final = Register("MSI-X Message Control", 0x02, 2, "7.7.2.2", "msi_x", rw=0xC000, phase=_PHASE_ENABLES)
MSI_X_TABLE: Final = Register("MSI-X Table Offset and BAR", 0x04, 4, "7.7.2.3", "msi_x")
MSI_X_PENDING: Final = Register("MSI-X Pending Bits Offset and BAR", 0x08, 4, "7.7.2.4", "msi_x")

# One bit for each device number of the bus whose integrated endpoints report here.
ASSOCIATION_BITMAP: Final = Register("RCEC Association Bitmap", 0x04, 4, "7.9.10.2", "event_collector")
ASSOCIATED_BUSES: Final = Register("RCEC Associated Bus Numbers", 0x08, 4, "7.9.10.3", "event_collector")
RCEC_CAPABILITY_SIZE: Final = 0x0C

ACS_CAPABILITIES: Final = Register("ACS Capability", 0x04, 2, "7.7.11.2", "acs")
ACS_CONTROL: Final = Register("ACS Control", 0x06, 2, "7.7.11.3", "acs", rw=0x1FFF)
ACS_SIZE: Final = 0x08

ARI_CAPABILITIES: Final = Register("ARI Capability", 0x04, 2, "7.8.8.2", "ari")
ARI_CONTROL: Final = Register("ARI Control", 0x06, 2, "7.8.8.3", "ari", rw=0x0073)
ARI_REGISTERS: Final = (ARI_CAPABILITIES, ARI_CONTROL)
ARI_SIZE: Final = 0x08

LTR_SNOOP: Final = Register("Max Snoop Latency", 0x04, 2, "7.8.2.2", "ltr", rw=0x1FFF)
LTR_NO_SNOOP: Final = Register("Max No-Snoop Latency", 0x06, 2, "7.8.2.3", "ltr", rw=0x1FFF)
LTR_REGISTERS: Final = (LTR_SNOOP, LTR_NO_SNOOP)
LTR_SIZE: Final = 0x08

# A function has one to six of these; the first one holds the count.
RESIZABLE_BAR_CONTROL: Final = tuple(
    Register(
        f"Resizable BAR Control {n}", 0x08 + 8 * n, 4, "7.8.6.3", "resizable_bar", rw=0x0000_3F00, phase=_PHASE_SIZES
    )
    for n in range(6)
)

SRIOV_CAPABILITIES: Final = Register("SR-IOV Capabilities", 0x04, 4, "9.3.3.2", "sriov")
# The number of VFs is fixed while they are enabled, so it is restored before the control register enables them.
SRIOV_CONTROL: Final = Register("SR-IOV Control", 0x08, 2, "9.3.3.3", "sriov", rw=0x0039, phase=_PHASE_ENABLES)
SRIOV_STATUS: Final = Register("SR-IOV Status", 0x0A, 2, "9.3.3.4", "sriov")
INITIAL_VFS: Final = Register("InitialVFs", 0x0C, 2, "9.3.3.5", "sriov")
TOTAL_VFS: Final = Register("TotalVFs", 0x0E, 2, "9.3.3.6", "sriov")
NUM_VFS: Final = Register("NumVFs", 0x10, 2, "9.3.3.7", "sriov", rw=_WORD_MASK)
VF_DEPENDENCY: Final = Register("Function Dependency Link", 0x12, 1, "9.3.3.8", "sriov")
FIRST_VF_OFFSET: Final = Register("First VF Offset", 0x14, 2, "9.3.3.9", "sriov")
VF_STRIDE: Final = Register("VF Stride", 0x16, 2, "9.3.3.10", "sriov")
VF_DEVICE_ID: Final = Register("VF Device ID", 0x1A, 2, "9.3.3.11", "sriov")
SUPPORTED_PAGE_SIZES: Final = Register("Supported Page Sizes", 0x1C, 4, "9.3.3.12", "sriov")
SYSTEM_PAGE_SIZE: Final = Register("System Page Size", 0x20, 4, "9.3.3.13", "sriov", rw=_DWORD_MASK)
# Their size follows from the page size and from their Resizable BAR, so both come first.
VF_BAR: Final = tuple(
    Register(f"VF BAR {n}", 0x24 + 4 * n, 4, "9.3.3.14", "sriov", phase=_PHASE_CAPABILITIES) for n in range(6)
)
SRIOV_REGISTERS: Final = (
    SRIOV_CAPABILITIES, SRIOV_CONTROL, SRIOV_STATUS, INITIAL_VFS, TOTAL_VFS, NUM_VFS, VF_DEPENDENCY, FIRST_VF_OFFSET,
    VF_STRIDE, VF_DEVICE_ID, SUPPORTED_PAGE_SIZES, SYSTEM_PAGE_SIZE, *VF_BAR,
)  # fmt: skip
SRIOV_SIZE: Final = 0x40
VF_RESIZABLE_BAR_CONTROL: Final = tuple(
    Register(
        f"VF Resizable BAR Control {n}",
        0x08 + 8 * n,
        4,
        "7.8.7.3",
        "vf_resizable_bar",
        rw=0x0000_3F00,
        phase=_PHASE_SIZES,
    )
    for n in range(6)
)

PCI_X_COMMAND: Final = Register("PCI-X Command", 0x02, 2, "PCI-X 2.0 7.2.3", "pci_x", rw=0x007F)

# "Load" reads as zero. The first channel is always on.
PORT_VC_CAPABILITY_1: Final = Register("Port VC Capability 1", 0x04, 4, "7.9.1.2", "virtual_channel")
PORT_VC_CONTROL: Final = Register("Port VC Control", 0x0C, 2, "7.9.1.4", "virtual_channel", rw=0x000E)
VC_RESOURCE_CONTROL: Final = tuple(
    Register(
        f"VC Resource Control {n}",
        0x14 + 0x0C * n,
        4,
        "7.9.1.7",
        "virtual_channel",
        rw=0x870E_00FE if n else 0x000E_00FE,
        phase=_PHASE_ENABLES,
    )
    for n in range(8)
)
# The Multi-Function Virtual Channel capability has the same layout.
MFVC_PORT_CAPABILITY_1, MFVC_PORT_CONTROL, *MFVC_RESOURCE_CONTROL = (
    replace(register, name=f"MFVC {register.name}", section="7.9.2", capability="multi_function_vc")
    for register in (PORT_VC_CAPABILITY_1, PORT_VC_CONTROL, *VC_RESOURCE_CONTROL)
)

ATS_CONTROL: Final = Register("ATS Control", 0x06, 2, "10.5.1.3", "ats", rw=0x801F, phase=_PHASE_DEPENDENTS)
# The Reset bit triggers an action and reads as zero.
PRI_CONTROL: Final = Register("Page Request Control", 0x04, 2, "10.5.2.2", "pri", rw=0x0001, phase=_PHASE_ENABLES)
PRI_ALLOCATION: Final = Register("Outstanding Page Request Allocation", 0x0C, 4, "10.5.2.5", "pri", rw=_DWORD_MASK)
PASID_CONTROL: Final = Register("PASID Control", 0x06, 2, "7.8.9.3", "pasid", rw=0x000F, phase=_PHASE_ENABLES)

TPH_CAPABILITIES: Final = Register("TPH Requester Capability", 0x04, 4, "7.9.13.2", "tph")
TPH_CONTROL: Final = Register("TPH Requester Control", 0x08, 4, "7.9.13.3", "tph", rw=0x0307, phase=_PHASE_ENABLES)
TPH_TAGS_TABLE: Final = tuple(
    Register(f"TPH Steering Tags {2 * n}", 0x0C + 4 * n, 4, "7.9.13.4", "tph", rw=_DWORD_MASK) for n in range(32)
)

# One register in the specification, split here because its times must be set before the substates are enabled (§5.5.4).
L1_ENABLES: Final = Register(
    "L1 PM Substates Control 1: enables", 0x08, 1, "7.8.3.3", "l1_substates", rw=0x1F, phase=_PHASE_ENABLES
)
L1_COMMON_MODE: Final = Register(
    "L1 PM Substates Control 1: common mode restore time", 0x09, 1, "7.8.3.3", "l1_substates", rw=0xFF
)
L1_THRESHOLD: Final = Register(
    "L1 PM Substates Control 1: LTR L1.2 threshold", 0x0A, 2, "7.8.3.3", "l1_substates", rw=0xE3FF
)
L1_POWER_ON: Final = Register("L1 PM Substates Control 2", 0x0C, 4, "7.8.3.4", "l1_substates", rw=0xFB)

MULTICAST_CONTROL: Final = Register(
    "Multicast Control", 0x06, 2, "7.9.11.3", "multicast", rw=0x803F, phase=_PHASE_ENABLES
)
# Base address, receive, two blocks and overlay, of 64 bits each.
MULTICAST_GROUPS: Final = tuple(
    Register(f"Multicast groups {n}", 0x08 + 4 * n, 4, "7.9.11.4", "multicast", rw=_DWORD_MASK) for n in range(10)
)

PTM_CONTROL: Final = Register("PTM Control", 0x08, 4, "7.9.15.3", "ptm", rw=0xFF03)
DEVICE_CONTROL_3: Final = Register("Device Control 3", 0x08, 4, "7.7.9.3", "device_3", rw=0x03FF)

# The capabilities whose layout is the same in every function that has them.
FIXED_LAYOUT_CAPABILITIES: Final = (
    MSI_X_CONTROL, ACS_CONTROL, *ARI_REGISTERS, *LTR_REGISTERS, *SRIOV_REGISTERS, ATS_CONTROL, PRI_CONTROL,
    PRI_ALLOCATION, PASID_CONTROL, TPH_CONTROL, L1_ENABLES, L1_COMMON_MODE, L1_THRESHOLD, L1_POWER_ON, PTM_CONTROL,
    DEVICE_CONTROL_3, PORT_VC_CAPABILITY_1, PORT_VC_CONTROL, MFVC_PORT_CAPABILITY_1, MFVC_PORT_CONTROL,
    MULTICAST_CONTROL, *MULTICAST_GROUPS,
)  # fmt: skip

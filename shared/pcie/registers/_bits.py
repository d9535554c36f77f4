"""The bits and fields of the registers."""

from enum import IntEnum, IntFlag
from functools import lru_cache
from typing import Final

_CACHED_INTERSECTIONS: Final = 256  # for each register


class RegisterBits(IntFlag):
    """Base class for the bits of a register, whose `~` keeps unnamed bits.

    The `~` of IntFlag drops all bits above the highest named one, so `value & ~flags` would clear them.
    """

    def __init_subclass__(cls) -> None:
        # Python defines `~` on every flag class that does not have its own yet.
        setattr(cls, "__invert__", lambda flags: ~flags.value)  # noqa: B010 - mypy rejects an assignment
        # Likewise for `&`, which is slow, and is applied to few distinct values.
        intersect = lru_cache(_CACHED_INTERSECTIONS, typed=True)(IntFlag.__and__)
        setattr(cls, "__and__", intersect)  # noqa: B010
        setattr(cls, "__rand__", intersect)  # noqa: B010


class CapabilityId(IntEnum):
    """Capability ids of the first 256 bytes (PCI Code and ID Assignment r1.11 §2)."""

    POWER_MANAGEMENT = 0x01
    MSI = 0x05
    PCI_X = 0x07
    EXPRESS = 0x10
    MSI_X = 0x11
    ADVANCED_FEATURES = 0x13


# The Virtual Channel capability has this id in a device that also has the multi-function one (§7.9.1.1).
VIRTUAL_CHANNEL_BESIDE_MFVC: Final = 0x0009


class ExtendedCapabilityId(IntEnum):
    """Extended capability ids (PCI Code and ID Assignment r1.11 §3)."""

    AER = 0x0001
    VIRTUAL_CHANNEL = 0x0002
    SERIAL_NUMBER = 0x0003
    EVENT_COLLECTOR = 0x0007
    MULTI_FUNCTION_VC = 0x0008
    ACS = 0x000D
    ARI = 0x000E
    ATS = 0x000F
    SRIOV = 0x0010
    MULTICAST = 0x0012
    PRI = 0x0013
    RESIZABLE_BAR = 0x0015
    TPH = 0x0017
    LTR = 0x0018
    PASID = 0x001B
    DPC = 0x001D
    L1_SUBSTATES = 0x001E
    PTM = 0x001F
    VF_RESIZABLE_BAR = 0x0024
    DEVICE_3 = 0x002F


class DeviceType(IntEnum):
    """Device/Port Type of the PCI Express Capabilities Register (§7.5.3.2)."""

    ENDPOINT = 0x0
    LEGACY_ENDPOINT = 0x1
    ROOT_PORT = 0x4
    UPSTREAM_PORT = 0x5
    DOWNSTREAM_PORT = 0x6
    PCIE_TO_PCI_BRIDGE = 0x7
    PCI_TO_PCIE_BRIDGE = 0x8
    ROOT_COMPLEX_ENDPOINT = 0x9
    ROOT_COMPLEX_EVENT_COLLECTOR = 0xA

    @property
    def is_downstream_port(self) -> bool:
        """Whether the port's link leads away from the root. Only such ports have slots and DPC."""
        return self in {DeviceType.ROOT_PORT, DeviceType.DOWNSTREAM_PORT}

    @property
    def receives_errors(self) -> bool:
        """Whether error messages end here. With AER, such a function has the root error registers (§7.8.4.9)."""
        return self in {DeviceType.ROOT_PORT, DeviceType.ROOT_COMPLEX_EVENT_COLLECTOR}

    @property
    def is_bridge(self) -> bool:
        """Whether the function has a type 1 header."""
        return self in {
            DeviceType.ROOT_PORT,
            DeviceType.UPSTREAM_PORT,
            DeviceType.DOWNSTREAM_PORT,
            DeviceType.PCIE_TO_PCI_BRIDGE,
            DeviceType.PCI_TO_PCIE_BRIDGE,
        }


class Command(RegisterBits):
    """Bits of the Command register (§7.5.1.1.3)."""

    IO_SPACE = 0x0001
    MEMORY_SPACE = 0x0002
    BUS_MASTER = 0x0004
    PARITY_RESPONSE = 0x0040
    SERR = 0x0100
    INTX_DISABLE = 0x0400


class Status(RegisterBits):
    """Bits of the Status register (§7.5.1.1.4). In Secondary Status, System Error means received."""

    CAPABILITIES_LIST = 0x0010
    DATA_PARITY = 0x0100
    SIGNALED_TARGET_ABORT = 0x0800
    RECEIVED_TARGET_ABORT = 0x1000
    RECEIVED_MASTER_ABORT = 0x2000
    SYSTEM_ERROR = 0x4000
    DETECTED_PARITY = 0x8000


class BridgeControl(RegisterBits):
    """Bits of the Bridge Control register (§7.5.1.3.13)."""

    PARITY_RESPONSE = 0x0001
    SERR = 0x0002
    ISA = 0x0004
    VGA = 0x0008
    SECONDARY_BUS_RESET = 0x0040


class HeaderType(RegisterBits):
    """Bits of the Header Type register (§7.5.1.1.9)."""

    BRIDGE = 0x01
    MULTI_FUNCTION = 0x80


class DeviceCapabilities(RegisterBits):
    """Bits of the Device Capabilities register (§7.5.3.3)."""

    ROLE_BASED_ERRORS = 0x0000_8000
    FUNCTION_LEVEL_RESET = 0x1000_0000


class DeviceControl(RegisterBits):
    """Bits of the Device Control register (§7.5.3.4)."""

    CORRECTABLE_REPORTING = 0x0001
    NONFATAL_REPORTING = 0x0002
    FATAL_REPORTING = 0x0004
    UNSUPPORTED_REQUEST_REPORTING = 0x0008
    RELAXED_ORDERING = 0x0010
    INITIATE_FLR = 0x8000


ATS_ENABLE: Final = 0x8000  # in ATS Control (§10.5.1.3)
MAX_PAYLOAD_SHIFT: Final = 5  # a 3-bit field of Device Control: 128 << value bytes
MAX_PAYLOAD_LEAST: Final = 128

ERROR_REPORTING: Final = (
    DeviceControl.CORRECTABLE_REPORTING
    | DeviceControl.NONFATAL_REPORTING
    | DeviceControl.FATAL_REPORTING
    | DeviceControl.UNSUPPORTED_REQUEST_REPORTING
)


class DeviceStatus(RegisterBits):
    """Bits of the Device Status register (§7.5.3.5)."""

    CORRECTABLE_DETECTED = 0x0001
    NONFATAL_DETECTED = 0x0002
    FATAL_DETECTED = 0x0004
    UNSUPPORTED_REQUEST_DETECTED = 0x0008
    TRANSACTIONS_PENDING = 0x0020


UNCORRECTABLE_DETECTED: Final = (
    DeviceStatus.NONFATAL_DETECTED | DeviceStatus.FATAL_DETECTED | DeviceStatus.UNSUPPORTED_REQUEST_DETECTED
)


class DeviceCapabilities2(RegisterBits):
    """Bits of the Device Capabilities 2 register (§7.5.3.15)."""

    ARI_FORWARDING_SUPPORTED = 0x0000_0020


class DeviceControl2(RegisterBits):
    """Bits of the Device Control 2 register (§7.5.3.16)."""

    ARI_FORWARDING_ENABLE = 0x0020
    LTR_ENABLE = 0x0400


class LinkCapabilities(RegisterBits):
    """Bits of the Link Capabilities register (§7.5.3.6). See also the fields LINK_SPEED and LINK_WIDTH."""

    SURPRISE_DOWN_REPORTING = 0x0008_0000
    LINK_ACTIVE_REPORTING = 0x0010_0000


class LinkControl(RegisterBits):
    """Bits of the Link Control register (§7.5.3.7)."""

    LINK_DISABLE = 0x0010
    RETRAIN_LINK = 0x0020


class LinkStatus(RegisterBits):
    """Bits of the Link Status register (§7.5.3.8). See also the fields LINK_SPEED and LINK_WIDTH."""

    LINK_TRAINING = 0x0800
    LINK_ACTIVE = 0x2000
    BANDWIDTH_MANAGED = 0x4000  # after Retrain Link, or a change of speed or width for reliability
    AUTONOMOUS_BANDWIDTH = 0x8000  # after a change of speed or width to save power


LINK_SPEED: Final = 0x000F  # of LinkCapabilities, LinkStatus and LinkControl2: 1 = 2.5, 2 = 5, 3 = 8, 4 = 16 GT/s
LINK_WIDTH: Final = 0x03F0  # of LinkCapabilities and LinkStatus: lanes
LINK_WIDTH_SHIFT: Final = 4


class SlotCapabilities(RegisterBits):
    """Bits of the Slot Capabilities register (§7.5.3.9). See also SLOT_NUMBER_SHIFT."""

    ATTENTION_BUTTON = 0x0000_0001
    POWER_CONTROLLER = 0x0000_0002
    MRL_SENSOR = 0x0000_0004
    ATTENTION_INDICATOR = 0x0000_0008
    POWER_INDICATOR = 0x0000_0010
    HOTPLUG_SURPRISE = 0x0000_0020
    HOTPLUG_CAPABLE = 0x0000_0040
    INTERLOCK = 0x0002_0000
    NO_COMMAND_COMPLETED = 0x0004_0000


SLOT_NUMBER_SHIFT: Final = 19


class SlotControl(RegisterBits):
    """Bits of the Slot Control register (§7.5.3.10). The indicators are two-bit fields: see Indicator."""

    ATTENTION_BUTTON_ENABLE = 0x0001
    POWER_FAULT_ENABLE = 0x0002
    MRL_CHANGED_ENABLE = 0x0004
    PRESENCE_CHANGED_ENABLE = 0x0008
    COMMAND_COMPLETED_ENABLE = 0x0010
    HOTPLUG_INTERRUPT_ENABLE = 0x0020
    POWER_OFF = 0x0400
    INTERLOCK = 0x0800
    LINK_STATE_CHANGED_ENABLE = 0x1000
    IN_BAND_PRESENCE_DISABLE = 0x4000


ATTENTION_INDICATOR: Final = 0x00C0  # field of SlotControl
ATTENTION_INDICATOR_SHIFT: Final = 6
POWER_INDICATOR: Final = 0x0300  # field of SlotControl
POWER_INDICATOR_SHIFT: Final = 8
# Cleared by a lease.
MASKED_SLOT_ENABLES: Final = SlotControl.PRESENCE_CHANGED_ENABLE | SlotControl.LINK_STATE_CHANGED_ENABLE


class Indicator(IntEnum):
    """Values of the two indicator fields of Slot Control (§7.5.3.10)."""

    ON = 1
    BLINK = 2
    OFF = 3


class SlotStatus(RegisterBits):
    """Bits of the Slot Status register (§7.5.3.11)."""

    ATTENTION_BUTTON_PRESSED = 0x0001
    POWER_FAULT_DETECTED = 0x0002
    MRL_CHANGED = 0x0004
    PRESENCE_CHANGED = 0x0008
    COMMAND_COMPLETED = 0x0010
    MRL_OPEN = 0x0020
    PRESENCE = 0x0040
    INTERLOCK_ENGAGED = 0x0080
    LINK_STATE_CHANGED = 0x0100


class SlotCapabilities2(RegisterBits):
    """Bits of the Slot Capabilities 2 register (§7.5.3.22)."""

    IN_BAND_PRESENCE_DISABLE_SUPPORTED = 0x0000_0001


class RootControl(RegisterBits):
    """Bits of the Root Control register (§7.5.3.12)."""

    SERR_ON_CORRECTABLE = 0x0001
    SERR_ON_NONFATAL = 0x0002
    SERR_ON_FATAL = 0x0004
    PME_INTERRUPT_ENABLE = 0x0008
    RRS_SOFTWARE_VISIBILITY = 0x0010


EXPRESS_MESSAGE_SHIFT: Final = 9  # interrupt message number of Express Capabilities (§7.5.3.2): hotplug and PME
EXPRESS_MESSAGE: Final = 0x3E00
EXPRESS_TYPE_SHIFT: Final = 4
EXPRESS_TYPE: Final = 0x00F0
EXPRESS_SLOT_IMPLEMENTED: Final = 0x0100


class MsiControl(RegisterBits):
    """Bits of the MSI Message Control register (§7.7.1.2)."""

    ENABLE = 0x0001
    MULTIPLE_CAPABLE_32 = 0x000A  # field 3:1 = 101b: 32 vectors
    ADDRESS_64 = 0x0080
    MASK_CAPABLE = 0x0100


MSI_X_ENABLE: Final = 0x8000  # §7.7.2.2
MSI_X_LAST_ENTRY: Final = 0x07FF
MSI_X_BAR: Final = 0x7  # §7.7.2.3: the rest is the table's offset in the memory of this BAR

AF_FUNCTION_LEVEL_RESET: Final = 0x02  # of AF Capabilities (Advanced Capabilities for Conventional PCI ECN, 2006)
AF_INITIATE_FLR: Final = 0x01  # of AF Control
AF_TRANSACTIONS_PENDING: Final = 0x01  # of AF Status; in AF Capabilities, it says that the function has that bit


class SriovControl(RegisterBits):
    """Bits of the SR-IOV Control register (§9.3.3.3)."""

    VF_ENABLE = 0x0001
    VF_MEMORY_SPACE = 0x0008
    ARI_CAPABLE_HIERARCHY = 0x0010


NO_VENDOR: Final = 0xFFFF  # §9.3.4.1.1: Vendor and Device ID of a virtual function
ARI_NEXT_FUNCTION_SHIFT: Final = 8  # of ARI Capability (§7.8.8.2)
RESIZABLE_BARS_SHIFT: Final = 5  # of the first Resizable BAR Control (§7.8.6.3): how many BARs there are
RESIZABLE_BARS: Final = 0x00E0
RESIZABLE_BAR_INDEX: Final = 0x0007  # of each Resizable BAR Control: the BAR that it applies to
RESIZABLE_BAR_SIZE: Final = 0x3F00  # 1 MiB << value
RESIZABLE_BAR_SIZE_SHIFT: Final = 8
RESIZABLE_BAR_LEAST: Final = 1 << 20
VC_ENABLE: Final = 0x8000_0000  # of VC Resource Control (§7.9.1.7)
VIRTUAL_CHANNELS: Final = 0x7  # of Port VC Capability 1 (§7.9.1.2): how many there are besides the first
TPH_IN_CAPABILITY: Final = 0x0200  # field 10:9 of TPH Requester Capability (§7.9.13.2): where the steering tags are
TPH_LOCATION: Final = 0x0600
TPH_TAGS_SHIFT: Final = 16  # how many tags there are, less one
TPH_TAGS: Final = 0x07FF_0000

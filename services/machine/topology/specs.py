"""The tables of a topology file: the specifications of functions, slots, links and drivers."""

from collections.abc import Iterable
from typing import Annotated, Final, Literal

import msgspec

from holdfast.shared.pcie import Address, errors, parse_hex_dump
from holdfast.shared.pcie.registers import DeviceType
from holdfast.shared.protocol.requests import DriverStep, Vote
from holdfast.shared.text.printable import require_one_line

FunctionKind = Literal[
    "root_port", "upstream_port", "downstream_port", "endpoint", "pci_bridge", "conventional", "integrated_endpoint",
    "event_collector",
]  # fmt: skip

_Seconds = Annotated[float, msgspec.Meta(ge=0, le=3600)]
_Word = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]

PortQuirk = Literal["reports_both"]  # the port also forwards an error that it contains (violates §6.2.11)

_DEFAULT_READY_DELAY_S: Final = 0.01
_BRIDGE_CLASS_CODE: Final = 0x060400


class FunctionKindProperties(msgspec.Struct, frozen=True):
    """The properties of one kind of function. A kind without `parent_kinds` is always on a root bus."""

    device_type: DeviceType
    parent_kinds: frozenset[FunctionKind] = frozenset()
    class_code: int = 0xFF0000  # unassigned
    may_be_on_root_bus: bool = False  # host bridges and other chipset functions


# When the port detects a card through its link (docs/reference/topology.md#presence-and-link-training).
InBandPresence = Literal["released", "link", "ltssm", "never"]

PORT_KINDS: Final[frozenset[FunctionKind]] = frozenset({"root_port", "downstream_port"})
PROPERTIES_BY_KIND: Final[dict[FunctionKind, FunctionKindProperties]] = {
    "root_port": FunctionKindProperties(DeviceType.ROOT_PORT, class_code=_BRIDGE_CLASS_CODE),
    "upstream_port": FunctionKindProperties(DeviceType.UPSTREAM_PORT, PORT_KINDS, _BRIDGE_CLASS_CODE),
    "downstream_port": FunctionKindProperties(
        DeviceType.DOWNSTREAM_PORT, frozenset({"upstream_port"}), _BRIDGE_CLASS_CODE
    ),
    "endpoint": FunctionKindProperties(DeviceType.ENDPOINT, PORT_KINDS),
    "pci_bridge": FunctionKindProperties(
        DeviceType.PCIE_TO_PCI_BRIDGE, PORT_KINDS, _BRIDGE_CLASS_CODE, may_be_on_root_bus=True
    ),
    "conventional": FunctionKindProperties(
        DeviceType.LEGACY_ENDPOINT, frozenset({"pci_bridge"}), may_be_on_root_bus=True
    ),
    "integrated_endpoint": FunctionKindProperties(DeviceType.ROOT_COMPLEX_ENDPOINT),
    "event_collector": FunctionKindProperties(DeviceType.ROOT_COMPLEX_EVENT_COLLECTOR, class_code=0x080700),
}
_BRIDGE_KINDS: Final = frozenset(kind for kind, item in PROPERTIES_BY_KIND.items() if item.device_type.is_bridge)


class InvalidHardwareError(ValueError):
    """A topology file or an injection describes impossible hardware. The message says where."""


class _TopologyTable(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A table of the topology file. Unknown keys are rejected."""


class SlotSpec(_TopologyTable, frozen=True):
    """The features of a port's slot. Without `command_completed`, the port needs no pause between commands."""

    number: Annotated[int, msgspec.Meta(ge=0, le=0x1FFF)] = 0
    hotplug: bool = True
    surprise: bool = True
    power_controller: bool = False
    button: bool = False
    mrl: bool = False
    command_completed: bool = False
    out_of_band_presence: bool = False  # the port declares presence pins: it supports In-Band PD Disable
    presence_pins: bool | None = None  # whether pins show the card; None: see `has_working_pins`
    in_band_presence: InBandPresence = "released"
    in_band_drop_s: _Seconds = 0.0  # in-band presence is cleared this late
    in_band_return_s: _Seconds = 0.0  # and set this late
    # Delay of presence after link and card: a late PDC.
    presence_delay_s: float = msgspec.field(default=0.0, name="presence_s")
    late_link_event_s: _Seconds = 0.0  # DLLSC is latched this long after a power-off: the card has another supply
    acpiphp: bool = False  # the firmware has not granted native hotplug: software must leave Slot Control alone
    suppresses_surprise_down: bool = False  # as §3.2.1 requires with `surprise`; by default the port reports it anyway

    @property
    def has_working_pins(self) -> bool:
        """Whether pins show the card. In-band presence needs power, so a slot with a power controller has them too."""
        if self.presence_pins is None:
            return self.out_of_band_presence or self.power_controller
        return self.presence_pins


class InterruptVectorsSpec(_TopologyTable, frozen=True):
    """Interrupt message numbers; equal ones share a vector."""

    hotplug: int = 0
    aer: int = 0
    dpc: int = 0


class LinkSpec(_TopologyTable, frozen=True):
    """The maximum speed and width of this end of a link, and the training time in seconds."""

    speed: int = 3
    width: int = 4
    training_s: float = 0.02
    detect_s: _Seconds = 0.012  # the part of the training that the LTSSM spends in Detect (§4.2.6.1.1)
    bounce_s: _Seconds | None = None  # after each training the link stays up this long, drops once, and trains again
    active_lag_s: Annotated[float, msgspec.Meta(ge=0, le=0.02)] = 0.0  # Link Active outlasts a bus reset by this long


class DriverSpec(_TopologyTable, frozen=True):
    """The behaviour of a function's driver. `delay_s` and `hangs` apply to all callbacks, or to those named."""

    name: str
    external: bool | Literal["json"] = False  # a NATS client answers its callbacks, which are in msgpack unless "json"
    error_detected: Vote = Vote.NEED_RESET
    mmio_enabled: Vote = Vote.RECOVERED
    slot_reset: Vote = Vote.RECOVERED
    delay_s: float | dict[DriverStep, float] = 0.0
    hangs: bool | tuple[DriverStep, ...] = msgspec.field(default=False, name="never")  # the callback never returns
    has_error_callbacks: bool = msgspec.field(default=True, name="callbacks")
    in_kernel: bool = False  # not callable from user space: unbound for a reset (docs/do-you-need-it.md#modes)
    # It has given up, as nvme does with a dead controller: its callbacks succeed, but only a new probe restarts it.
    dead: bool = False
    moves_bar: bool = False  # with a kernel: each probe gives the first BAR another address, as a GPU's driver may

    def __post_init__(self) -> None:
        require_one_line("name", self.name)


class SriovSpec(_TopologyTable, frozen=True):
    """The virtual functions of a physical function: it supports `total`, and firmware has enabled `enabled`.

    The first is `offset` function numbers after the physical function, and the others follow at intervals of `stride`.
    """

    total: int
    vf_device_id: _Word = msgspec.field(name="device")  # VF Device ID: the virtual function itself reads FFFFh
    enabled: int = 0
    offset: int = 1
    stride: int = 1
    driver: DriverSpec | None = None

    def vf_addresses(self, physical: Address) -> tuple[Address, ...]:
        """Return the addresses of the virtual functions of `physical`."""
        first = physical.requester_id + self.offset
        return tuple(physical.with_requester_id(first + self.stride * number) for number in range(self.total))


class FunctionSpec(_TopologyTable, frozen=True):
    """One function. Defaults are those of a well-behaved device."""

    address: Address
    kind: FunctionKind
    vendor: _Word
    device: _Word
    parent: Address | None = msgspec.field(default=None, name="under")
    bus: tuple[int, int] | None = None
    class_code: Annotated[int, msgspec.Meta(ge=0, le=0xFF_FFFF)] | None = msgspec.field(name="class", default=None)
    revision: Annotated[int, msgspec.Meta(ge=0, le=0xFF)] = 0
    subsystem: Annotated[int, msgspec.Meta(ge=0, le=0xFFFF_FFFF)] = 0
    serial: str | int | None = None
    present: bool = True  # false: the slot is empty until the card is injected with INSERT
    aer: bool = True
    dpc: bool = False
    dpc_trigger: Literal["fatal", "nonfatal", "off"] = "fatal"
    rp_busy_s: float = 0.0
    surprise_down: bool = True  # the port reports Surprise Down (Link Capabilities)
    surprise_down_masked: bool = False  # the firmware masks it at boot
    intx: bool = False  # the port interrupts by INTx, which all its services share
    has_placeholder: bool = False  # the port answers as 1000:02b2 while its card is not ready, as a PEX890xx does
    cxl: bool = False  # a CXL port: it ignores Secondary Bus Reset until software sets Unmask SBR
    link_active_reporting: bool = True  # the port reports Data Link Layer Link Active
    rrs_visibility: bool = True  # root ports: supports RRS Software Visibility
    slot: SlotSpec | None = None
    vectors: InterruptVectorsSpec = InterruptVectorsSpec()
    link: LinkSpec | None = None
    flr: bool = False
    af_flr: bool = False  # Function Level Reset by the Advanced Features capability
    pm_reset: bool = False  # No_Soft_Reset is clear: D3hot to D0 resets the function
    # How many MSI-X vectors there are; 0: no such capability.
    msi_x_vector_count: int = msgspec.field(default=0, name="msi_x")
    acs: bool = False
    ltr: bool = False
    ltr_enabled: bool = False  # in the function, and in the ports above it
    ari: bool = False  # the device has up to 256 functions: number 8 is 01.0, and so on (§6.13)
    sriov: SriovSpec | None = None
    associated_endpoints: tuple[Address, ...] = msgspec.field(default=(), name="collects")  # event collectors only
    bars: tuple[int, ...] = ()
    bar_defaults: tuple[int, ...] = ()  # the address of each BAR after a reset
    resizable_bars: tuple[int, ...] = ()  # the size of each BAR after a reset; 0: it is not resizable
    pending_s: _Seconds = 0.0  # Transactions Pending stays set this long after Bus Master Enable is cleared
    suspends: bool = False  # bridges, with a kernel: runtime-suspended while every function below has a driver
    ready_s: float | None = None
    driver: DriverSpec | None = None
    # AER errors latched at power-on, without a message.
    latched_errors: tuple[str, ...] = msgspec.field(default=(), name="stale")
    quirks: tuple[PortQuirk, ...] = ()
    # Config space captured from a real host, as rows of `lspci -xxxx`.
    config_hex_dump: str = msgspec.field(default="", name="config")

    @property
    def captured_config_bytes(self) -> bytes:
        """The 4096 bytes in `config`, with zeros for omitted rows. Raises ValueError for a malformed row."""
        return parse_hex_dump(self.config_hex_dump)

    @property
    def is_bridge(self) -> bool:
        """Whether the function has a type 1 header."""
        return self.kind in _BRIDGE_KINDS

    @property
    def is_port(self) -> bool:
        """Whether this is a root port or a switch downstream port."""
        return PROPERTIES_BY_KIND[self.kind].device_type.is_downstream_port

    @property
    def receives_errors(self) -> bool:
        """Whether the function receives error messages: it is a root port or an event collector."""
        return PROPERTIES_BY_KIND[self.kind].device_type.receives_errors

    @property
    def is_express(self) -> bool:
        """Whether the function has the PCI Express capability and extended config space."""
        return self.kind != "conventional"

    @property
    def ready_delay_s(self) -> float:
        """The time from link up until the function responds, in seconds."""
        if self.ready_s is not None:
            return self.ready_s
        return _DEFAULT_READY_DELAY_S if PROPERTIES_BY_KIND[self.kind].parent_kinds and not self.is_port else 0.0

    @property
    def resizable_bar_indexes(self) -> tuple[int, ...]:
        """The numbers of the BARs that are resizable."""
        return tuple(index for index, size in enumerate(self.resizable_bars) if size)

    @property
    def serial_number(self) -> int | None:
        """The Device Serial Number as 64 bits."""
        if isinstance(self.serial, str):
            return int.from_bytes(bytes.fromhex(self.serial.replace("-", "")), "big")
        return self.serial


class TopologyFile(_TopologyTable, frozen=True):
    """All functions of a host. Each names its parent with the key `under`."""

    functions: tuple[FunctionSpec, ...] = msgspec.field(name="function")
    firmware_first: bool = False  # the firmware owns AER and DPC, and reports containments by EDR

    @property
    def acpiphp_ports(self) -> tuple[Address, ...]:
        """The ports whose slots the firmware controls."""
        return tuple(spec.address for spec in self.functions if spec.slot is not None and spec.slot.acpiphp)


def parse_error_names(names: Iterable[str]) -> tuple[int, int]:
    """Return the uncorrectable and correctable status bits for these kernel error names.

    Raises InvalidHardwareError.
    """
    try:
        return errors.parse_error_names(names)
    except ValueError as error:
        raise InvalidHardwareError(str(error)) from error

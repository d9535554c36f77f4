"""The tree of a host's PCI functions, with queries for ancestors, subtrees and lease ports."""

from collections.abc import Iterator
from functools import cached_property
from itertools import chain

import msgspec

from ._address import Address
from ._control import Control, Owner
from ._identity import Identity
from .registers import (
    COMMAND,
    LINK_CAPABILITIES,
    REVISION_AND_CLASS,
    SERIAL_NUMBER_HIGH,
    SERIAL_NUMBER_LOW,
    SUBSYSTEM,
    VENDOR_ID,
    DeviceType,
    Register,
    SlotCapabilities,
)


class Capabilities(msgspec.Struct, frozen=True):
    """Offsets of the capabilities that Holdfast uses; 0 if the function lacks one.

    Rare capabilities are omitted when absent, because a host's whole topology is sent in one message.
    """

    express: int = 0
    power_management: int = 0
    msi: int = 0
    advanced_features: int = 0
    aer: int = 0
    dpc: int = 0
    serial_number: int = 0
    msi_x: int = 0
    event_collector: int = 0
    acs: int = 0
    ari: int = 0
    ltr: int = 0
    resizable_bar: int = 0
    sriov: int = 0
    pci_x: int | msgspec.UnsetType = msgspec.UNSET
    virtual_channel: int | msgspec.UnsetType = msgspec.UNSET
    multi_function_vc: int | msgspec.UnsetType = msgspec.UNSET
    ats: int | msgspec.UnsetType = msgspec.UNSET
    multicast: int | msgspec.UnsetType = msgspec.UNSET
    pri: int | msgspec.UnsetType = msgspec.UNSET
    pasid: int | msgspec.UnsetType = msgspec.UNSET
    tph: int | msgspec.UnsetType = msgspec.UNSET
    l1_substates: int | msgspec.UnsetType = msgspec.UNSET
    ptm: int | msgspec.UnsetType = msgspec.UNSET
    vf_resizable_bar: int | msgspec.UnsetType = msgspec.UNSET
    device_3: int | msgspec.UnsetType = msgspec.UNSET

    def base_offset(self, register: Register) -> int | None:
        """Return the offset of a register's capability (0 for the header), or None if the function lacks it."""
        return (getattr(self, register.capability) or None) if register.capability else 0


class InterruptVectors(msgspec.Struct, frozen=True):
    """The interrupt message numbers of a port's services (§7.5.3.2, §7.8.4.10, §7.9.14.2). May be shared."""

    hotplug: int = 0
    aer: int = 0
    dpc: int = 0


class Function(msgspec.Struct, frozen=True):
    """One enumerated PCI function."""

    address: Address
    kind: DeviceType
    identity: Identity
    capabilities: Capabilities
    parent: Address | None = None  # the bridge to the function's bus; None on a root bus
    # Bridges only: the range of buses below.
    secondary_bus: int = msgspec.field(default=0, name="secondary")
    subordinate_bus: int = msgspec.field(default=0, name="subordinate")
    # Only for downstream ports with Slot Implemented.
    slot_capabilities: SlotCapabilities | None = msgspec.field(default=None, name="slot")
    slot_number: int = 0
    can_disable_in_band_presence: bool = msgspec.field(default=False, name="in_band_disable")  # §7.5.3.22
    # When the last lease opened, in-band presence was disabled, and the pins did not show a card whose link was up.
    pins_miss_card: bool | msgspec.UnsetType = msgspec.UNSET
    vectors: InterruptVectors = InterruptVectors()
    supports_flr: bool = msgspec.field(default=False, name="flr")
    link_active_reporting: bool = False
    # Set for an SR-IOV virtual function (§9.3).
    physical_function: Address | None = msgspec.field(default=None, name="physical")
    # Event collectors only: the integrated endpoints that report to it (§7.9.10).
    associated_endpoints: tuple[Address, ...] = msgspec.field(default=(), name="associated")
    # The CXL Extensions DVSEC for Ports.
    cxl_dvsec_offset: int | msgspec.UnsetType = msgspec.field(default=msgspec.UNSET, name="cxl_port")

    def has_register(self, register: Register) -> bool:
        """Return whether the function has the capability that contains the register."""
        return self.capabilities.base_offset(register) is not None

    def register_offset(self, register: Register) -> int:
        """Return the absolute offset of a register in the function's config space."""
        base = self.capabilities.base_offset(register)
        assert base is not None, f"{self.address} has no {register.name}"
        return base + register.offset

    @property
    def identity_dwords(self) -> dict[int, int]:
        """The config space dwords that hold the IDs and the serial number, by offset. Empty for a virtual function."""
        if self.physical_function is not None:
            return {}
        dwords = {
            VENDOR_ID.offset: self.identity.device << 16 | self.identity.vendor,
            REVISION_AND_CLASS.offset: self.identity.class_code << 8 | self.identity.revision,
        }
        if not self.kind.is_bridge:
            dwords[SUBSYSTEM.offset] = self.identity.subsystem
        if self.identity.serial is not None:
            high, low = divmod(self.identity.serial, 1 << 32)
            dwords |= {self.register_offset(SERIAL_NUMBER_LOW): low, self.register_offset(SERIAL_NUMBER_HIGH): high}
        return dwords

    @property
    def is_port(self) -> bool:
        """Whether this is a root port or a switch downstream port, which has a link that it can reset."""
        return self.kind.is_downstream_port

    @property
    def is_conventional_bridge(self) -> bool:
        """Whether this bridges to conventional PCI, where there is no link and a bus reset hits every device."""
        return self.kind is DeviceType.PCIE_TO_PCI_BRIDGE

    @property
    def probe_register(self) -> Register:
        """The register to read to check whether the function responds.

        A virtual function's ids always read as FFFFh (§9.3.4.1.1). Its Command register is used instead, as in Linux
        (pci_dev_wait): few of its bits can be set, so it is never all ones or the RRS vendor id.
        """
        return VENDOR_ID if self.physical_function is None else COMMAND

    def routes_to(self, address: Address) -> bool:
        """Return whether the address is within this bridge's range of bus numbers."""
        is_bridge = self.secondary_bus > 0 and address.domain == self.address.domain
        return is_bridge and self.secondary_bus <= address.bus <= self.subordinate_bus

    @property
    def hotplug_capable(self) -> bool:
        """Whether this is a hotplug slot, whose presence and link interrupts a lease must mask."""
        return self.slot_capabilities is not None and SlotCapabilities.HOTPLUG_CAPABLE in self.slot_capabilities


def is_same_device(function: Function, other: Function) -> bool:
    """Return whether two functions belong to the same device, and so are added and removed together.

    Usually that means the same device number. With ARI (§6.13) and SR-IOV (§9.2.1.2) one device's functions also use
    other device numbers, and virtual functions may be on further buses. Everything on the link is then one device.
    """
    if (
        function.parent is not None
        and function.parent == other.parent
        and (_may_span_device_numbers(function) or _may_span_device_numbers(other))
    ):
        return True
    a = function.address
    b = other.address
    if a.shares_device(b):
        return True
    return (
        function.physical_function == b
        or other.physical_function == a
        or (function.physical_function is not None and function.physical_function == other.physical_function)
    )


def _may_span_device_numbers(function: Function) -> bool:
    caps = function.capabilities
    return bool(caps.ari or caps.sriov) or function.physical_function is not None


class Topology(msgspec.Struct, frozen=True, dict=True):
    """All functions of a host, in address order. Immutable: a hardware change produces a new Topology.

    Lookups take constant time. Their indexes are built on first use.
    """

    functions: tuple[Function, ...] = ()
    firmware_first: bool = False  # the firmware owns the AER and DPC registers, except during EDR
    # The ports that Holdfast drives, with their subtrees, on a host whose kernel drives the others. None in the
    # simulator, which has no kernel.
    owned_ports: tuple[Address, ...] | None = msgspec.field(default=None, name="own")
    # Functions for which the kernel disables bus reset, because it may break them.
    no_bus_reset: tuple[Address, ...] = ()
    # Mode protect: the kernel handles all error recovery, and `owned_ports` lists the topmost slots at which Holdfast
    # decides when pciehp may act. pciehp is bound to such a slot only while it is empty or its card is changing.
    kernel_recovers: bool = False
    acpiphp: tuple[Address, ...] = ()  # bridges whose slots acpiphp controls on behalf of the firmware
    boot_id: str = ""  # changes when the host reboots; empty if the fabric does not report it
    locked_down: bool = False  # kernel lockdown forbids writes to config space

    def __iter__(self) -> Iterator[Function]:
        return iter(self.functions)

    @property
    def has_kernel(self) -> bool:
        """Whether this is a real host, whose kernel enumerates and drives the ports that Holdfast does not."""
        return self.owned_ports is not None

    @property
    def machine_id(self) -> str:
        """The digest of the simulator's topology file, with which its boot id ends. Empty if there is none."""
        return self.boot_id.partition("@")[2]

    def control(self, address: Address) -> Control:
        """Return who controls a port, or the port above a function."""
        if self.owned_ports is not None and {*self.owned_ports}.isdisjoint(self._list_path_by_bus(address)):
            return Control(hotplug=Owner.KERNEL, errors=Owner.KERNEL)
        return Control(hotplug=Owner.HOLDFAST, errors=Owner.KERNEL if self.kernel_recovers else Owner.HOLDFAST)

    def _list_path_by_bus(self, address: Address) -> tuple[Address, ...]:
        """Return `path_to_root`, and the bridges that route to a function if it or a bridge above it is gone."""
        path = self.path_to_root(address)
        if self.find(address) is not None and not self.has_removed_bridge_above(address):
            return path
        above = (bridge for bridge in self.functions if bridge.kind.is_bridge and bridge.routes_to(address))
        return (*path, *(bridge.address for bridge in above))

    def includes_domain_of(self, address: Address) -> bool:
        """Return whether the fabric reads this address's PCI domain.

        It reads those of Intel VMD only in mode observe.
        """
        return not address.is_behind_vmd or address.domain in self._domains

    @cached_property
    def _domains(self) -> frozenset[int]:
        return frozenset(function.address.domain for function in self.functions)

    @cached_property
    def _by_address(self) -> dict[Address, Function]:
        return {function.address: function for function in self.functions}

    @cached_property
    def _children(self) -> dict[Address, tuple[Function, ...]]:
        by_parent: dict[Address, list[Function]] = {}
        for function in self.functions:
            if function.parent is not None:
                by_parent.setdefault(function.parent, []).append(function)
        return {bridge: tuple(children) for bridge, children in by_parent.items()}

    @cached_property
    def _ancestors_cache(self) -> dict[Address, tuple[Function, ...]]:
        return {}

    @cached_property
    def _descendants_cache(self) -> dict[Address, tuple[Function, ...]]:
        return {}

    @cached_property
    def integrated_endpoints(self) -> tuple[Function, ...]:
        """The root complex integrated endpoints, which have no port above them."""
        return tuple(function for function in self.functions if function.kind is DeviceType.ROOT_COMPLEX_ENDPOINT)

    def find(self, address: Address) -> Function | None:
        """Return the function at `address`, or None."""
        return self._by_address.get(address)

    def get(self, address: Address) -> Function:
        """Return the function at `address`. Raises KeyError if there is none."""
        return self._by_address[address]

    def children(self, bridge: Address) -> tuple[Function, ...]:
        """Return the functions on the bridge's secondary bus."""
        return self._children.get(bridge, ())

    def link_partner(self, port: Address) -> Function | None:
        """Return a function at the other end of a port's link that has Link Capabilities, or None."""
        return next((child for child in self.children(port) if child.has_register(LINK_CAPABILITIES)), None)

    def descendants(self, bridge: Address) -> tuple[Function, ...]:
        """Return all functions below a bridge, parents before children."""
        if bridge not in self._descendants_cache:
            self._descendants_cache[bridge] = tuple(
                chain.from_iterable((child, *self.descendants(child.address)) for child in self.children(bridge))
            )
        return self._descendants_cache[bridge]

    def ancestors(self, address: Address) -> tuple[Function, ...]:
        """Return the bridges above `address`, nearest first."""
        if address not in self._ancestors_cache:
            function = self.find(address)
            upstream = None if function is None or function.parent is None else self.find(function.parent)
            self._ancestors_cache[address] = () if upstream is None else (upstream, *self.ancestors(upstream.address))
        return self._ancestors_cache[address]

    def has_removed_bridge_above(self, address: Address) -> bool:
        """Return whether a function is still listed although a bridge above it is gone."""
        top = next(reversed(self.ancestors(address)), self.find(address))
        return top is not None and top.parent is not None

    def path_to_root(self, address: Address) -> tuple[Address, ...]:
        """Return `address` and the bridges above it, nearest first. A lease on any of them covers it."""
        return (address, *(bridge.address for bridge in self.ancestors(address)))

    def port_above(self, address: Address) -> Function | None:
        """Return the nearest root port or switch downstream port above `address`, or None."""
        return next((bridge for bridge in self.ancestors(address) if bridge.is_port), None)

    def lease_port(self, address: Address) -> Function | None:
        """Return the port or bridge on which a lease for `address` is opened (docs/design/leases.md#subtrees).

        That is the nearest one whose Secondary Bus Reset reaches `address`: a downstream port itself, the port above an
        endpoint, upstream port or bridge, and the bridge above a device on conventional PCI. Return None for a root
        complex integrated function, which has none.
        """
        function = self.find(address)
        if function is None or function.is_port:
            return function
        return next(
            (upstream for upstream in self.ancestors(address) if upstream.is_port or upstream.is_conventional_bridge),
            None,
        )

    def lease_address(self, address: Address) -> Address:
        """Return the address of the lease port for `address`, or `address` itself if it has none."""
        port = self.lease_port(address)
        return address if port is None else port.address

    def subtree(self, port: Address) -> tuple[Function, ...]:
        """Return the functions that a lease on `port` covers: the port and its descendants, parents first.

        There are none once the port has been removed, which a lease of the kernel does not prevent.
        """
        function = self.find(port)
        return () if function is None else (function, *self.descendants(port))

    def hotplug_slots(self, port: Address) -> tuple[Function, ...]:
        """Return the hotplug-capable slots in the subtree of `port`, parents before children."""
        return tuple(function for function in self.subtree(port) if function.hotplug_capable)

    def error_receiver(self, address: Address) -> Function | None:
        """Return the root port or event collector that receives a function's error messages (§6.2.4).

        That is the function itself if it is one, or else the root port above it, or the event collector that its device
        is associated with (§7.9.10).
        """
        function = self.find(address)
        if function is None or function.kind.receives_errors:
            return function
        collectors = (
            rcec
            for rcec in self.functions
            if any(address.shares_device(endpoint) for endpoint in rcec.associated_endpoints)
        )
        return self.root_port(address) or next(collectors, None)

    def root_port(self, address: Address) -> Function | None:
        """Return the root port at or above `address`.

        A function is located by its bus number if it is unknown, or if a bridge above it has been removed.
        """
        function = self.find(address)
        if function is None or self.has_removed_bridge_above(address):
            ports = (port for port in self.functions if port.kind is DeviceType.ROOT_PORT)
            return next((port for port in ports if port.routes_to(address)), None)
        if function.kind is DeviceType.ROOT_PORT:
            return function
        return next((bridge for bridge in self.ancestors(address) if bridge.kind is DeviceType.ROOT_PORT), None)

"""Read the current state of a host's ports."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from holdfast.shared.config_access import read_op
from holdfast.shared.pcie import (
    Address,
    Function,
    LinkStatusText,
    Owner,
    PortView,
    Topology,
    describe_link,
    is_answered,
    is_hotplug_masked,
    is_orphan_mask,
)
from holdfast.shared.pcie.registers import LINK_CAPABILITIES, MASKED_SLOT_ENABLES, SLOT_CONTROL
from holdfast.shared.protocol.fabric import Lease, LeaseList, PortService, Quarantine, find_highest_quarantine

from ._session import Session


class HostPort(msgspec.Struct, frozen=True):
    """The current state of one port. `view` and `link` are None if it does not respond.

    The lease and the quarantine may be those of a port above.
    """

    function: Function
    view: PortView | None
    link: LinkStatusText | None
    lease: Lease | None
    quarantine: Quarantine | None
    bound_services: PortService | None = None  # of the kernel; None on the simulator
    is_owned: bool = True  # Holdfast handles its slot, not the kernel
    pciehp_unbound: bool = False  # pciehp could drive its slot, but is not bound
    device_responds: bool | None = None  # the function at the other end of its link; None if there is none
    is_switched_off: bool = False  # Holdfast has powered its slot, or one above it, off on request
    boot_id: str = ""  # of the host
    is_protected: bool = False  # in mode protect: the fabric polls its slot, whose interrupts are disabled
    awaits_takeover: bool = False  # in mode protect: pciehp has its slot until a card has settled there

    @property
    def masked(self) -> bool | None:
        """Whether a removal from its slot would go unnoticed. None: it has no hotplug slot, or does not respond."""
        if not self.function.hotplug_capable:
            return None
        if self.is_protected:
            return self.lease is not None and not self.lease.is_passive
        if self.bound_services is not None and not self.is_owned:
            return PortService.HOTPLUG not in self.bound_services
        if self.view is None:
            return None
        # A real port may lack one of the enable bits without reporting that: QEMU's has none for link changes.
        return (
            is_hotplug_masked(self.view)
            if self.bound_services is None
            else not self.view.register_value(SLOT_CONTROL) & MASKED_SLOT_ENABLES
        )

    @property
    def has_orphan_mask(self) -> bool:
        """Whether its slot is masked without a lease or quarantine."""
        explained = self.lease is not None or self.quarantine is not None
        driven = None if self.bound_services is None or self.is_owned else PortService.HOTPLUG in self.bound_services
        return is_orphan_mask(
            self.view, has_lease_or_quarantine=explained, pciehp_bound=driven, pciehp_unbound=self.pciehp_unbound
        )


async def read_ports(session: Session, topology: Topology, lease_list: LeaseList) -> tuple[HostPort, ...]:
    """Read every port, and the Link Capabilities of the device at the other end of its link."""
    ports = tuple(function for function in topology if function.is_port)
    views = await session.ports(ports)
    partners = [partner for port in ports if (partner := topology.link_partner(port.address)) is not None]
    values = await session.read(read_op(partner, LINK_CAPABILITIES) for partner in partners)
    capabilities = {partner.parent: value for partner, value in zip(partners, values, strict=True)}
    bound = await session.bound_services(ports) if topology.has_kernel else {}
    unbound_slots = await session.unbound_slots(topology)
    leases = {lease.port: lease for lease in lease_list.leases}
    results = []
    for port in ports:
        view, path = views[port.address], topology.path_to_root(port.address)
        display = any(function.identity.is_display for function in topology.descendants(port.address))
        link = None if view is None else describe_link(view, capabilities.get(port.address), leads_to_gpu=display)
        lease = next((leases[above] for above in path if above in leases), None)
        quarantine = find_highest_quarantine(path, lease_list.quarantines)
        services, is_unbound = bound.get(port.address), port.address in unbound_slots
        is_protected = topology.control(port.address).is_protected and not (services or 0) & PortService.HOTPLUG
        is_owned = is_protected or topology.control(port.address).errors is Owner.HOLDFAST
        responds = is_answered(capabilities[port.address]) if port.address in capabilities else None
        is_off = any(above in lease_list.switched_off for above in path)
        results.append(
            HostPort(
                port,
                view,
                link,
                lease,
                quarantine,
                services,
                is_owned,
                is_unbound,
                responds,
                is_off,
                topology.boot_id,
                is_protected,
                topology.control(port.address).is_protected and not is_protected,
            )
        )
    return tuple(results)


def find_orphan_masks(ports: Iterable[HostPort]) -> frozenset[Address]:
    """Return the slots that appear to be orphan masks. Only one that still does at the next read is confirmed."""
    return frozenset(port.function.address for port in ports if port.has_orphan_mask)

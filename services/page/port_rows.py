"""Build the web UI's row for each port: its link, slot, cards and a one-sentence status. No I/O."""

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Final

import msgspec

from holdfast.shared.health import Health
from holdfast.shared.health_rules.observation import HostPort
from holdfast.shared.health_rules.ports import AssessedPort
from holdfast.shared.pcie import Address, Topology, class_name
from holdfast.shared.protocol.fabric import HostTopology, Lease, Priority
from holdfast.shared.protocol.records import Device

_LEASE_LABELS: Final = {
    Priority.RECOVERY: "In recovery",
    Priority.HOLD: "Held",
    Priority.USER: "In reset",
    Priority.SLOT_OPERATION: "In a slot operation",
}


class PortActivity(StrEnum):
    """The current use of a port, which selects the label of its row."""

    IN_SERVICE = "well"
    EMPTY = "empty"
    BUSY = "busy"  # a lease covers it, or it has changed since it was read
    TROUBLE = "trouble"  # it needs an operator's attention


class CardView(msgspec.Struct, frozen=True):
    """One function below a port."""

    function: Address
    kind: str
    driver: str | None
    removed: bool
    names: tuple[str, ...] = ()  # its Linux interface or disk names
    ids: str = ""  # vendor:device, as `lspci -n` prints them


class LeaseView(msgspec.Struct, frozen=True):
    """The lease that covers a port. `since` is its opening time, on the monotonic clock."""

    lease: str
    label: str
    holder: str
    since: float
    is_recovery: bool = False


class PortRowView(msgspec.Struct, frozen=True):
    """The row of one port. `masked`: a removal from its slot would go unnoticed."""

    port: Address
    slot: int | None
    parent_port: Address | None
    link: str | None
    link_up: bool
    masked: bool
    health: Health
    activity: PortActivity
    status_text: str
    cards: tuple[CardView, ...]
    lease: LeaseView | None = None
    quarantined: bool = False
    has_dpc: bool = False  # at or above it
    buttons: tuple[str, ...] = ()  # see `list_buttons`; only if the host is simulated

    @property
    def name(self) -> str:
        """The slot number if the port has one, otherwise its address."""
        return f"Port {self.port}" if self.slot is None else f"Slot {self.slot}"


def build_port_rows(
    host: HostTopology, ports: Iterable[AssessedPort], opened_at: Mapping[str, float]
) -> dict[str, PortRowView]:
    """Return the rows by port. `opened_at`: the opening time of each lease."""
    names: dict[Address, list[str]] = {}
    for name, functions in (host.names).items():
        for function in functions:
            names.setdefault(function, []).append(name)

    def build_row(entry: AssessedPort) -> PortRowView:
        port = entry.port
        assessment = entry.assessment
        function = port.function
        lease = port.lease
        above = host.topology.port_above(function.address)
        cards = [card for card in entry.devices if not _is_port(card, host.topology)]
        cards.sort(key=lambda card: card.function)
        return PortRowView(
            port=function.address,
            slot=None if function.slot_capabilities is None else function.slot_number,
            parent_port=None if above is None else above.address,
            link=entry.link,
            link_up=port.view is not None and port.view.link_up,
            masked=bool(port.masked) and port.is_owned,
            health=assessment.health,
            activity=_classify_port(port, assessment.health, entry.devices),
            status_text=assessment.reason,
            cards=tuple(
                CardView(
                    card.function,
                    class_name(card.identity.class_code),
                    card.driver,
                    not card.present,
                    tuple(names.get(card.function, ())),
                    f"{card.identity.vendor:04x}:{card.identity.device:04x}",
                )
                for card in cards
            ),
            lease=None if lease is None else _make_lease_view(lease, opened_at.get(lease.id, 0.0)),
            quarantined=port.quarantine is not None,
            has_dpc=any(item.capabilities.dpc for item in (function, *host.topology.ancestors(function.address))),
            buttons=list_buttons(port, next((card for card in cards if card.present), None)),
        )

    return {str(entry.port.function.address): build_row(entry) for entry in ports}


def list_buttons(port: HostPort, card: Device | None) -> tuple[str, ...]:
    """Return the buttons that can work at a port once it has no lease. `card`: its first device that is present."""
    view = port.view
    function = port.function
    if port.quarantine is not None:
        return ("release",) if port.quarantine.port == function.address and port.lease is None else ()
    if view is None:
        return ()
    is_slot = function.hotplug_capable
    pull = ("pull",) if is_slot else ()
    if port.lease is None and is_slot and not view.presence_detected:
        return ("insert",)
    if port.is_switched_off:
        return ("power_on", *pull)
    if card is None:
        return pull
    reset = () if card.identity.is_bridge else ("reset",)
    if port.lease is None and not port.device_responds:
        return (*reset, *pull)
    # Without a slot, nothing would bring the card back after a link drop.
    return ("error", *reset, "hold", *(("drop",) if is_slot else ()), *pull)


def _is_port(device: Device, topology: Topology) -> bool:
    """Return whether a device is a port, and so has its own row."""
    function = topology.find(device.function)
    return function is not None and function.is_port


def _classify_port(port: HostPort, health: Health, cards: Iterable[Device]) -> PortActivity:
    if health is Health.FAILED:
        return PortActivity.TROUBLE
    if port.lease is not None:
        return PortActivity.BUSY
    return PortActivity.IN_SERVICE if any(card.present for card in cards) else PortActivity.EMPTY


def _make_lease_view(lease: Lease, since: float) -> LeaseView:
    return LeaseView(
        lease.id,
        _LEASE_LABELS[lease.priority],
        lease.holder.removeprefix("hold "),
        since,
        lease.priority is Priority.RECOVERY,
    )

"""Choose what the user of an escalation has to do next, with the table that `doctor` uses."""

import contextlib
import shlex
from collections.abc import Mapping
from typing import Any, Final

from msgspec.structs import replace

from holdfast.shared.base.errors import Failure
from holdfast.shared.health import Health
from holdfast.shared.health.remedies import Remedy, RemedyAction
from holdfast.shared.health_rules.advice import locate_fault
from holdfast.shared.health_rules.observation import RepairHistory
from holdfast.shared.health_rules.ports import DEGRADED_LINK_CHECKS
from holdfast.shared.health_rules.remedy_table import Fault, FaultCause
from holdfast.shared.pcie import Address, AddressError, Identity
from holdfast.shared.protocol.fabric import GetTopology, HostTopology
from holdfast.shared.runtime import BusError

from ._card_state import CardStatus
from ._cards import Card
from ._escalation_rules import CardState
from ._observation import RegisterScope, read_host
from ._session import Session

_STORAGE_CLASS: Final = 0x01


def describe_fault(card: Card, reading: CardStatus, **known: Any) -> Fault:
    """Return the inputs of the table for a card in this state. `known` has further fields."""
    cause = FaultCause.DRIVER if reading.state in {CardState.DRIVER_FAILED, CardState.WORKING} else FaultCause.SILENT
    # A function stays listed until its driver has returned. Afterwards pciehp may still be retrying a dead card.
    if reading.blocked_by or (reading.blocked_by is not None and reading.functions):
        cause = FaultCause.BLOCKED
    port = reading.topology.find(card.port)
    port = port if port is not None and port.is_port else None
    fault = Fault(cause, str(card), port, card.identity, card.is_switch, users="; ".join(reading.blocked_by or ()))
    if cause is FaultCause.SILENT and reading.lacks_only_function:
        fault = replace(fault, cause=FaultCause.MISSING_FUNCTION)
    if cause is FaultCause.SILENT and (
        reading.state is CardState.PULLED or (not reading.is_detected and fault.is_hot_swappable)
    ):
        fault = replace(fault, cause=FaultCause.EMPTY_SLOT)
    return replace(locate_fault(fault, card.function or card.port, reading.topology), **known)


async def find_array_remedy(session: Session, identities: Mapping[Address, Identity]) -> Remedy | None:
    """Return the command that puts a revived drive back into its md arrays. Its name may have changed."""
    drives = tuple(address for address, identity in identities.items() if identity.class_code >> 16 == _STORAGE_CLASS)
    members: dict[str, str] = {}
    if drives:
        with contextlib.suppress(Failure):  # `not_restored` names the arrays in general
            request = GetTopology(only_trees_of=(), former_members_of=drives)
            members = (await session.call("fabric.topology", request, HostTopology)).former_members
    if not members:
        return None
    commands = (
        ("mdadm", f"/dev/{array}", "--remove", "failed", "--add", f"/dev/{disk}") for disk, array in members.items()
    )
    reason = f"it works, but {', '.join(dict.fromkeys(members.values()))} is degraded without it"
    return Remedy(
        RemedyAction.ADD_TO_ARRAY,
        str(drives[0]),
        reason,
        f"{session.remedy_target.log_in}add it again with",
        " && ".join(map(shlex.join, commands)),
    )


async def find_link_remedy(session: Session, port: Address, *, has_retrained: bool) -> Remedy | None:
    """Read the link as `status` does. A step reports only a link that it has made worse."""
    with contextlib.suppress(Failure, BusError):
        reading = await read_host(session, scope=RegisterScope.AWAKE)
        observation = replace(reading.observation, histories={port: RepairHistory(has_retrained=has_retrained)})
        for finding in reading.with_observation(observation).assess().problems_by_owner.get(port, ()):
            if finding.check in DEGRADED_LINK_CHECKS and finding.remedy:
                return replace(finding.remedy, reason=f"{finding.description}; {finding.remedy.reason}")
    return None


async def find_lost_devices(session: Session, card: Card, reading: CardStatus) -> tuple[str, ...]:
    """Return the devices below a switch that the kernel no longer lists, and that `status` reports as failed."""
    if not card.is_switch or reading.state is not CardState.WORKING:
        return ()
    topology = reading.topology
    lost = set()
    for finding in (await read_host(session)).list_problems():
        with contextlib.suppress(AddressError):  # a finding about the whole host
            address = Address.parse(finding.function)
            if finding.health is not Health.FAILED or not topology.get(card.port).routes_to(address):
                continue
            port = topology.find(address)
            if port is not None and port.is_port:  # it stands for the card that it has lost
                address = Address(address.domain, port.secondary_bus, 0, 0)
            if topology.find(address) is None:
                lost.add(address)
    return tuple(map(str, sorted(lost)))


async def find_nearby_remedy(session: Session, port: Address) -> Remedy | None:
    """Return the remedy of `status` for a fault that includes a port, or is below it."""
    with contextlib.suppress(Failure, BusError):
        reading = await read_host(session)
        names = {str(item.address) for item in reading.host.topology.subtree(port)}
        findings = reading.list_problems()
        tops = {item.part_of or item.function for item in findings if item.function in names}
        for finding in findings:
            if finding.function in tops and finding.remedy:
                return replace(
                    finding.remedy, reason=f"{finding.function}: {finding.description}; {finding.remedy.reason}"
                )
    return None

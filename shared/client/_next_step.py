"""Choose what the user of an escalation has to do next, with the table that `doctor` uses."""

import contextlib
import shlex
from typing import Any, Final

from msgspec.structs import replace

from holdfast.shared.evaluator.advice import locate_fault
from holdfast.shared.evaluator.remedy_table import Fault, FaultCause
from holdfast.shared.failures import Failure
from holdfast.shared.protocol.fabric import GetTopology, HostTopology
from holdfast.shared.remedies import Remedy, RemedyAction

from ._card_state import CardReading
from ._cards import Card
from ._escalation_rules import CardState
from ._session import Session

_STORAGE_CLASS: Final = 0x01


def describe_fault(card: Card, reading: CardReading, **known: Any) -> Fault:
    """Return the inputs of the table for a card in this state. `known` has further fields."""
    cause = FaultCause.DRIVER if reading.state in {CardState.DRIVER_FAILED, CardState.WORKING} else FaultCause.SILENT
    # A function stays listed until its driver has returned. Afterwards pciehp may still be retrying a dead card.
    if reading.blocked_by or (reading.blocked_by is not None and reading.functions):
        cause = FaultCause.BLOCKED
    port = reading.topology.find(card.port)
    port = port if port is not None and port.is_port else None
    fault = Fault(cause, str(card), port, card.identity, card.is_switch, users="; ".join(reading.blocked_by or ()))
    if cause is FaultCause.SILENT and (
        reading.state is CardState.PULLED or (not reading.is_detected and fault.is_hot_swappable)
    ):
        fault = replace(fault, cause=FaultCause.EMPTY_SLOT)
    return replace(locate_fault(fault, card.function or card.port, reading.topology), **known)


async def find_array_remedy(session: Session, card: Card, reading: CardReading) -> Remedy | None:
    """Return the command that puts a revived drive back into its md arrays. Its name may have changed."""
    drives = tuple(item.address for item in reading.functions if item.identity.class_code >> 16 == _STORAGE_CLASS)
    members: dict[str, str] = {}
    if drives and reading.topology.has_kernel:
        with contextlib.suppress(Failure):  # `not_restored` names the arrays in general
            request = GetTopology(only_trees_of=(), former_members_of=drives)
            members = (await session.call("fabric.topology", request, HostTopology)).former_members or {}
    if not members:
        return None
    commands = (
        ("mdadm", f"/dev/{array}", "--remove", "failed", "--add", f"/dev/{disk}") for disk, array in members.items()
    )
    reason = f"it works, but {', '.join(dict.fromkeys(members.values()))} is degraded without it"
    return Remedy(
        RemedyAction.ADD_TO_ARRAY, str(card), reason, "add it again with", " && ".join(map(shlex.join, commands))
    )

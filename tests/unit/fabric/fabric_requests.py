"""Helpers that send lease commands to a fabric on fake hardware, as its holders do."""

from itertools import count
from typing import Any

import msgspec

from holdfast.services.fabric.rules import risks
from holdfast.services.fabric.rules.gate import GatedOperation, list_refusing_risks
from holdfast.services.fabric.rules.gate_refusals import make_gate_refusal
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.fabric import (  # fmt: skip
    Execute,
    Intent,
    Lease,
    Open,
    Opened,
    Operation,
    Precondition,
    Priority,
    Role,
    Scope,
)

from .fake_hardware import ROOT, FabricRig

SBR = int(reg.BridgeControl.SECONDARY_BUS_RESET)
BRIDGE_CONTROL = reg.BRIDGE_CONTROL.offset
DISABLE = int(reg.LinkControl.LINK_DISABLE)
TRIGGER = int(reg.DpcStatus.TRIGGER)
_ids = count(1)


def make_open_request(
    port: Address, priority: Priority = Priority.RECOVERY, scope: Scope = Scope.LINK_RESET, **fields: Any
) -> Open:
    if priority is Priority.SLOT_OPERATION:
        scope = Scope.NO_MASK
    all_fields: dict[str, Any] = {"id": f"lease-{next(_ids)}", "cause": "test", "holder": "me"} | fields
    return Open(port=port, priority=priority, scope=scope, **all_fields)


def role_of(priority: Priority) -> Role:
    return Role.HOTPLUG if priority is Priority.SLOT_OPERATION else Role.COORDINATOR


async def acquire_lease(
    rig: FabricRig,
    port: Address,
    priority: Priority = Priority.RECOVERY,
    scope: Scope = Scope.LINK_RESET,
    **fields: Any,
) -> Lease:
    reply = await rig.send(make_open_request(port, priority, scope, **fields), role_of(priority))
    assert isinstance(reply, Opened), reply
    lease: Lease = reply.lease
    return lease


async def execute_ops(
    rig: FabricRig, lease: Lease, sequence: int, *operations: Operation, preconditions: tuple[Precondition, ...] = ()
) -> Any:
    return await rig.send(
        Execute(token=lease.token, sequence=sequence, operations=operations, preconditions=preconditions), lease.role
    )


def refusal_reason(reply: Any) -> Reason:
    assert isinstance(reply, Refused), reply
    return reply.reason


def make_hold_request(port: Address = ROOT, **fields: object) -> Open:
    return msgspec.structs.replace(
        Open(id="x-1", port=port, priority=Priority.HOLD, cause="hold", holder="h"), **fields
    )


def find_in_use_refusal(uses, overrides, port, *, unbinds_drivers=False):
    """Return what the gate answers to a hold of a card with these uses."""
    found = risks._list_use_risks(uses, Intent(unbinds_drivers=unbinds_drivers), {use.function for use in uses})
    refusing = list_refusing_risks(GatedOperation.HOLD, found, overrides)
    return make_gate_refusal(GatedOperation.HOLD, port, refusing) if refusing else None

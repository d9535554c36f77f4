"""Ask the coordinator to take over the lease of a kernel recovery that has failed."""

import asyncio
from collections.abc import Callable
from typing import Final

from holdfast.shared.base.backoff import Backoff
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Reason, subjects
from holdfast.shared.protocol.requests import Accepted, SecondStage
from holdfast.shared.runtime import BusError, timeouts
from holdfast.shared.runtime.ports import FabricReader, LeaseHandle, send_request
from holdfast.shared.runtime.service import ServiceContext

_MAX_UNANSWERED_ATTEMPTS: Final = 3  # the lease keeps hotplug from enumerating the card again, as pciehp would
_COORDINATOR_UNAVAILABLE_REASONS: Final = frozenset({Reason.STOPPING, Reason.NOT_OWNER, Reason.UNKNOWN_LEASE})
_MAX_RETRY_DELAY_S: Final = 1.0


async def request_second_stage(context: ServiceContext, lease: LeaseHandle, is_due: Callable[[], bool]) -> bool:
    """Return whether the coordinator has decided, from the card's registers. If it takes the lease, that is lost.

    The request is repeated while the kernel is busy, for as long as `is_due` returns True.
    Raises BusError, RefusedError.
    """
    port = lease.lease.port
    if context.settings.own and not await _is_port_selected(context, port):
        return True
    request = SecondStage(port=port, lease=lease.id)
    subject = subjects.coordinator(context.host, request.subject)
    backoff = Backoff(max_s=_MAX_RETRY_DELAY_S)
    unanswered = 0
    is_decided = False
    why = "the kernel has started another recovery, or enumerated the card again"
    while unanswered < _MAX_UNANSWERED_ATTEMPTS and is_due() and not lease.lost.is_set():
        try:
            reply = await send_request(context.bus, subject, request, timeout_s=timeouts.COORDINATOR_REPLY_TIMEOUT_S)
        except BusError as error:
            unanswered += 1
            why = f"no reply from the coordinator: {error}"
        else:
            if isinstance(reply, Accepted) and not reply.joined:
                lease.lost.set()
                return True
            if isinstance(reply, Accepted):  # possibly that of an earlier recovery, which does not repair this one
                why = f"second-stage recovery {reply.lease} is running"
            elif reply.reason in _COORDINATOR_UNAVAILABLE_REASONS:
                why = reply.message
                unanswered = unanswered + 1
            else:
                why = reply.message
                is_decided = reply.reason not in {Reason.LEASE_CONFLICT, Reason.USE_CHECK_PENDING}
                if is_decided:
                    break
        await asyncio.sleep(backoff.next_delay_s())
    context.log.info("second-stage recovery not started", port=str(port), lease=lease.id, why=why)
    return is_decided


async def _is_port_selected(context: ServiceContext, port: Address) -> bool:
    """Return whether the port is at or below one in HOLDFAST_OWN."""
    topology = await FabricReader(context.bus, context.host).read_topology()
    return not {*context.settings.own_ports}.isdisjoint(topology.path_to_root(port))

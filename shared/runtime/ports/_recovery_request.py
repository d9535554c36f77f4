"""Request a recovery from the coordinator. This is idempotent: a repeated request joins the running one."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from holdfast.shared.protocol import Reason, Refused, subjects
from holdfast.shared.protocol.requests import Accepted, Recover
from holdfast.shared.runtime import timeouts
from holdfast.shared.runtime.bus import NoReply
from holdfast.shared.runtime.logs import RECOVERY_REQUESTED_LOG_EVENT
from holdfast.shared.runtime.service import ServiceContext

from ._send import send_request

# Refusals that a retry does not change: a quarantine, a function without any reset method, an absent card.
_PERMANENT_REFUSALS: Final = frozenset({Reason.POLICY, Reason.UNSUPPORTED, Reason.ABSENT, Reason.QUARANTINED})


async def request_recovery(
    context: ServiceContext, request: Recover, trace_id: str | None, text: Sequence[str] = ()
) -> Accepted | Refused | None:
    """Send one request. A refusal is final; None means that it must be repeated. Raises BusUnreachable.

    The error is published before it has a lease. So its `text` is logged again here, with the lease id. `trace_id`
    is the one that it was published with: the fabric may have restarted since, and would have another.
    """
    request = replace(request, trace_id=trace_id or context.traces.of_port(request.port).of_error)
    subject = subjects.coordinator(context.host, request.subject)
    try:
        reply = await send_request(context.bus, subject, request, timeout_s=timeouts.COORDINATOR_REPLY_TIMEOUT_S)
    except NoReply:
        why = "the coordinator did not reply"
    else:
        if isinstance(reply, Accepted):
            context.log.info(
                RECOVERY_REQUESTED_LOG_EVENT,
                port=str(request.port),
                lease=reply.lease,
                trace_id=request.trace_id,
                cause=request.cause,
                text=list(text),
                functions=list(map(str, request.functions)),
                evidence=request.evidence,
                **({"joined": True} if reply.joined else {}),
            )
        if isinstance(reply, Accepted) or reply.reason in _PERMANENT_REFUSALS:
            return reply
        why = reply.message
    context.log.info("recovery not accepted yet", port=str(request.port), cause=request.cause, why=why)
    return None

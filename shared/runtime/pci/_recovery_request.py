"""Asking the coordinator for a recovery. It may be repeated at will, as asking again joins what is under way."""

from collections.abc import Sequence
from typing import Final

from shared.protocol import Reason, Refused, subjects
from shared.protocol.requests import Accepted, AcceptReply, Recover
from shared.runtime import timeouts
from shared.runtime.bus import Unanswered
from shared.runtime.logs import RECOVERY_REQUESTED
from shared.runtime.service import Context

# Refusals that asking again does not change: a quarantine, a function without any reset, a card that is not there.
_FINAL: Final = frozenset({Reason.POLICY, Reason.UNSUPPORTED, Reason.ABSENT, Reason.QUARANTINED})


async def ask_recovery(context: Context, request: Recover, text: Sequence[str] = ()) -> Accepted | Refused | None:
    """Send one request. A refusal is final; None means that it must be repeated. Raises BusUnreachable.

    The error is published before it has a lease. So its `text` is logged again here, with the lease id.
    """
    try:
        reply: Accepted | Refused = await context.bus.request(
            subjects.coordinator(context.host, "recover"), request, AcceptReply, timeout_s=timeouts.COORDINATOR_ANSWER_S
        )
    except Unanswered:
        why = "the coordinator did not reply"
    else:
        if isinstance(reply, Accepted):
            context.log.info(
                RECOVERY_REQUESTED,
                port=str(request.port),
                lease=reply.lease,
                cause=request.cause,
                text=list(text),
                functions=list(map(str, request.functions)),
                evidence=request.evidence,
                **({"joined": True} if reply.joined else {}),
            )
        if isinstance(reply, Accepted) or reply.reason in _FINAL:
            return reply
        why = reply.message
    context.log.info("recovery not accepted yet", port=str(request.port), cause=request.cause, why=why)
    return None

"""Keep other users away from a card between the steps of an escalation. No I/O.

Each step has its own lease, because hotplug must act between two steps. The claim covers the gaps. It masks nothing, so
it is not stored: after a restart, the client's next renewal makes it again.
"""

from typing import NamedTuple

from holdfast.shared.pcie import Address, Topology
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.fabric import ClaimPort, HeartbeatAck
from holdfast.shared.protocol.requests import CLAIM_TTL_S

from .admission import relative_position


class _Claim(NamedTuple):
    request: ClaimPort
    renewed_at: float
    has_begun: bool


class EscalationClaims:
    """The running escalations of one host."""

    def __init__(self) -> None:
        self._claim_by_id: dict[str, _Claim] = {}

    def handle_claim(self, request: ClaimPort, topology: Topology, now: float) -> HeartbeatAck | Refused:
        """Make, renew or end a claim."""
        if request.has_ended:
            self._claim_by_id.pop(request.escalation, None)
        elif conflict := self.find_conflict(request.port, request.escalation, topology, now):
            return make_refusal(Reason.LEASE_CONFLICT, conflict)
        else:
            earlier = self._claim_by_id.get(request.escalation)
            has_begun = request.has_begun or (earlier is not None and earlier.has_begun)
            self._claim_by_id[request.escalation] = _Claim(request, now, has_begun)
        return HeartbeatAck()

    def record_step(self, escalation: str) -> None:
        """Record that a step of an escalation has got its lease."""
        if escalation in self._claim_by_id:
            self._claim_by_id[escalation] = self._claim_by_id[escalation]._replace(has_begun=True)

    def find_conflict(self, port: Address, escalation: str | None, topology: Topology, now: float) -> str | None:
        """Describe another escalation at, above or below a port. `escalation`: the caller's own, if it is one.

        One that has not begun keeps only other escalations away. It may be waiting for a hold of several ports, which
        in turn must not wait for it.
        """
        self._claim_by_id = {
            key: item for key, item in self._claim_by_id.items() if now - item.renewed_at < CLAIM_TTL_S
        }
        for key, claim in self._claim_by_id.items():
            other = claim.request.port
            is_relevant = key != escalation and (claim.has_begun or escalation is not None)
            if is_relevant and relative_position(port, other, topology) is not None:
                return (
                    f"{other} is busy with an escalation by {claim.request.requested_by}; "
                    f"`holdfast history {other}` will have its result"
                )
        return None

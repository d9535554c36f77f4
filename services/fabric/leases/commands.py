"""Fencing, and the short lease commands: client heartbeat, set pending callbacks, revoke and take over.

`opening`, `closing` and `execute` have the others. Each command decides from the state, and awaits its effects in order
(see `ledger.effects`). It either refuses and changes nothing, or persists an entry and proceeds. Everything after an
entry must be idempotent, because the fabric may crash there and its successor repeats it: saving comes before masking,
and masking twice has the same effect as masking once.

    command    refused because                                          reason
    any        the fencing token is not that of an open lease           FENCED
    any        the lease was opened by another role                     ROLE_NOT_ALLOWED
    open       the role may not open that priority                      ROLE_NOT_ALLOWED
    open       the mode, or the owner of the port, forbids it           POLICY
    open       no such function                                         UNKNOWN_PORT
    open       the id is that of a closed lease                         FENCED
    open       another holder has an open lease with this id            LEASE_CONFLICT
    open       a slot operation with a scope other than NO_MASK         POLICY
    open       a reset, but no port is above the function               UNSUPPORTED
    open       the port, or one above it, is quarantined                QUARANTINED
    open       a release of no quarantine, or not by a recovery         POLICY
    open       the firmware owns registers that it would have to mask   POLICY
    open       admission: another lease comes first                     LEASE_CONFLICT
    open       nothing is left to recover                               PRECONDITION_FAILED
    open       the operating system uses an affected device             IN_USE
    open       the kernel is powering a slot on or off                  LEASE_CONFLICT
    take over  no such lease                                            UNKNOWN_LEASE
    heartbeat  (of a client) the lease is not open                      UNKNOWN_LEASE, FENCED
    heartbeat  (of a client) wrong key, or the client was revoked       FENCED
    close      a reset bit is set                                       IN_RESET
    close      a port to quarantine is not held down                    POLICY
    close      the hardware does not respond                            PRECONDITION_FAILED
"""

import msgspec

from holdfast.services.fabric.ledger.effects import AllocateFencingToken, PersistEntry, RecordEvent, make_event
from holdfast.services.fabric.ledger.entries import (
    ClientRegistered,
    ClientRevoked,
    LeaseTakenOverEntry,
    PendingCallbacksSet,
)
from holdfast.services.fabric.ledger.state import EndedLease, FabricState, OpenLeaseState
from holdfast.services.fabric.rules import cleanup
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.events import LeaseTakenOver, RecoveryProgress
from holdfast.shared.protocol.fabric import (
    ClientHeartbeat,
    HeartbeatAck,
    HeartbeatReply,
    Lease,
    RevokeClient,
    Role,
    SetPendingCallbacks,
    TakenOver,
    TakeOver,
    TakeOverReply,
)
from holdfast.shared.protocol.records import HELD_STEP, make_exit_code_id


def validate_fencing_token(state: FabricState, token: int, role: Role) -> OpenLeaseState | Refused:
    """Return the open lease of this fencing token, or a refusal. This is where a stale holder is fenced (P7)."""
    lease_state = state.lease_by_token(token)
    if lease_state is not None:
        if lease_state.lease.role is role:
            return lease_state
        return make_refusal(
            Reason.ROLE_NOT_ALLOWED,
            f"the fencing token is valid only for role {lease_state.lease.role}",
            lease_state.lease.ref,
        )
    ended = next((closed for closed in state.ended_leases if closed.token == token), None)
    if ended is not None:
        return _make_ended_lease_refusal(ended)
    taken_over = state.lease_by_fenced_token(token)
    if taken_over is not None:
        return make_refusal(Reason.FENCED, "the lease was taken over by another holder", taken_over)
    return make_refusal(Reason.FENCED, "the fencing token does not belong to an active lease")


def find_closed_by_holder(state: FabricState, token: int, role: Role) -> EndedLease | None:
    """Return the lease that this token's holder closed itself; None if it is open or was taken from the holder."""
    ended = next((closed for closed in state.ended_leases if closed.token == token), None)
    if ended is None or ended.role is not role or ended.retired.preempted_by is not None:
        return None
    return ended


def _make_ended_lease_refusal(ended: EndedLease) -> Refused:
    successor = ended.retired.preempted_by
    how = f"preempted by {successor}" if successor else "closed"
    return make_refusal(Reason.FENCED, f"the lease was {how}", ended.retired.lease)


def find_open_lease(state: FabricState, lease_id: str) -> OpenLeaseState | Refused:
    """Return the open lease with this id, or a refusal that says how it ended."""
    lease_state = state.lease_by_id(lease_id)
    if lease_state is not None:
        return lease_state
    ended = next((closed for closed in state.ended_leases if closed.retired.lease.id == lease_id), None)
    if ended is None:
        return make_refusal(Reason.UNKNOWN_LEASE, f"unknown lease {lease_id}")
    return _make_ended_lease_refusal(ended)


def answer_client_heartbeat(state: FabricState, request: ClientHeartbeat) -> HeartbeatReply:
    """Accept the heartbeat of a hold's client, unless its lease has ended or it was revoked."""
    lease_state = find_open_lease(state, request.lease)
    if isinstance(lease_state, Refused):
        return lease_state
    lease = lease_state.lease
    if lease.matches_client_key(request.key):
        return HeartbeatAck()
    why = "wrong client key" if lease.client_key_digest else "the client was revoked, and the lease is being closed"
    return make_refusal(Reason.FENCED, f"lease {lease.id}: {why}", lease.ref)


async def register_hold_client(lease: Lease, timeout_s: float, uid: int | None) -> None:
    """Record the client's timeout and user, so that the next fabric does not expire a hold that is in use."""
    if (lease.client_timeout_s, lease.client_uid) != (timeout_s, uid):
        await PersistEntry(ClientRegistered(id=lease.id, timeout_s=timeout_s, uid=uid))


async def record_exit_code(lease: Lease, exit_code: int) -> None:
    """Record the exit code of a hold's tool. The ledger keeps the event until NATS has stored it."""
    event = make_event(RecoveryProgress(step=HELD_STEP, exit_code=exit_code), lease.port, lease.id, lease.cause)
    await RecordEvent(msgspec.structs.replace(event, id=make_exit_code_id(lease.id)))


async def set_pending_callbacks(state: FabricState, request: SetPendingCallbacks, role: Role) -> HeartbeatReply:
    """Record the pending driver callbacks. The next lease that covers these functions must finish them."""
    lease_state = validate_fencing_token(state, request.token, role)
    if isinstance(lease_state, Refused):
        return lease_state
    await PersistEntry(
        PendingCallbacksSet(
            id=lease_state.lease.id, callbacks=request.callbacks.filtered(lease_state.lease.has_function)
        )
    )
    return HeartbeatAck()


async def handle_revoke(state: FabricState, request: RevokeClient, role: Role) -> HeartbeatReply:
    """Revoke the client of a hold durably, so that later fabrics refuse it too."""
    lease_state = validate_fencing_token(state, request.token, role)
    if isinstance(lease_state, Refused):
        return lease_state
    await revoke_client(lease_state.lease)
    return HeartbeatAck()


async def revoke_client(lease: Lease) -> None:
    """Record in the ledger that the lease's client is revoked, if it has one."""
    if lease.client_key_digest:
        await PersistEntry(ClientRevoked(id=lease.id))


async def take_over_lease(
    state: FabricState, request: TakeOver, role: Role, *, heartbeat_age_s: float
) -> TakeOverReply:
    """Fence the previous holder, issue a new fencing token, and read the pending cleanup from the registers.

    `heartbeat_age_s` is the time since the previous holder's last heartbeat. It is only reported in the event.
    """
    lease_state = find_open_lease(state, request.id)
    if isinstance(lease_state, Refused):
        return lease_state
    previous = lease_state.lease
    if previous.role is not role:
        return make_refusal(
            Reason.ROLE_NOT_ALLOWED, f"lease {request.id} can be taken over only by role {previous.role}", previous.ref
        )
    # Fence durably first: the previous holder must not act between the register reads and the new holder's decision.
    token = await AllocateFencingToken()
    state = await PersistEntry(
        LeaseTakenOverEntry(id=request.id, token=token, holder=request.holder, pending_cleanup=previous.pending_cleanup)
    )
    pending = await cleanup.read_pending_cleanup(previous, previous.pending_cleanup, state.topology)
    event = LeaseTakenOver(
        holder=request.holder,
        previous_holder=previous.holder,
        heartbeat_age_s=round(heartbeat_age_s, 3),
        expired=heartbeat_age_s > previous.heartbeat_timeout_s,
    )
    entry = LeaseTakenOverEntry(id=request.id, token=token, holder=request.holder, pending_cleanup=pending)
    state = await PersistEntry(entry, events=(make_event(event, previous.port, previous.id, previous.cause),))
    taken_over = state.lease_by_id(request.id)
    assert taken_over is not None
    return TakenOver(lease=with_pending_callbacks(state, taken_over.lease))


def with_pending_callbacks(state: FabricState, lease: Lease) -> Lease:
    """Return a lease as it appears in replies, with the pending callbacks of its functions filled in."""
    below = {saved.address for saved in lease.functions}
    return msgspec.structs.replace(lease, pending_callbacks=state.pending_callbacks.filtered(below.__contains__))

"""Safeguards that a process can be started without, each with a cell that then fails.

None of this is in the product: `entry` replaces functions in the process that it starts. Modules are imported by name,
because only the process that has a guard may import its code.
"""

import os
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final

import msgspec

from holdfast.shared.protocol import Refused
from holdfast.shared.runtime.ports import WakeReason
from tests.patching import load, patch

Removal = Callable[[], None]


class Guard(msgspec.Struct, frozen=True):
    """A guard of one service, the function that removes it, and the cell that fails without it."""

    service: str
    remove: Removal
    cell: str


GUARDS: Final[dict[str, Guard]] = {}


def guard(service: str, cell: str) -> Callable[[Removal], Removal]:
    """Register a guard under the name of the function that removes it.

    That function's docstring describes the guard.
    """

    def register(remove: Removal) -> Removal:
        GUARDS[remove.__name__] = Guard(service, remove, cell)
        return remove

    return register


# --- The fabric ---


@guard("fabric", "beside-fabric-lease.executed-coordinator-dead")
def lease_expiry() -> None:
    """The fabric expires leases whose holders have died (P2)."""
    patch(load("services.fabric.expiry").LeaseExpiry, "_find_overdue_leases", lambda _self: ())


@guard("fabric", "beside-fabric-lease.executed-aer-killed")
def grace_period() -> None:
    """The fabric takes a lease over only after the heartbeat timeout and the grace period (P7)."""
    patch(load("services.fabric.expiry").LeaseExpiry, "_is_overdue", lambda *_: True)


@guard("fabric", "beside-fabric-lease.executed-dpc-killed")
def mask_before_reset() -> None:
    """Every slot in the subtree is masked before a reset bit is written (P1)."""

    async def none(*_: Any) -> tuple[()]:
        return ()

    patch(load("services.fabric.leases.opening"), "mask_slots", none)
    patch(load("services.fabric.leases.access"), "_mask_before_reset", none)


@guard("fabric", "above-coordinator-recovery.started-aer-killed")
def admission() -> None:
    """Priority and ancestry decide between conflicting leases, in the step that opens a lease (P6)."""
    checks = load("services.fabric.leases.admission_checks")
    patch(checks, "decide_admission", lambda *_: checks.AdmissionDecision())


@guard("fabric", "overtaken-hotplug-device.removed-fabric-frozen")
def fencing() -> None:
    """A slot operation that a recovery has preempted writes nothing more (P7)."""
    execute = load("services.fabric.leases.execute")
    handler = load("services.fabric.request_handler")
    validate = execute.validate_fencing_token
    known: dict[int, Any] = {}

    def unfenced(state: Any, token: int, role: Any) -> Any:
        result = validate(state, token, role)
        if isinstance(result, Refused):
            return known.get(token, result)
        known[token] = result
        return result

    patch(execute, "validate_fencing_token", unfenced)
    patch(handler, "validate_fencing_token", unfenced)


@guard("fabric", "beside-fabric-lease.executed-dpc-killed")
def restore() -> None:
    """The saved registers are restored before the port is unmasked (P3)."""

    async def nothing(_targets: Any, _port: Any = None) -> None:
        pass

    patch(load("shared.recovery._roll_forward"), "restore_config", nothing)


@guard("fabric", "beside-coordinator-recovery.step.error_detected-fabric-killed")
def known_functions() -> None:
    """A restarted fabric keeps the functions that are unreachable because of a lease or a containment (P3)."""

    async def none(*_: Any) -> frozenset[Any]:
        return frozenset()

    patch(load("services.fabric.leases.refresh"), "find_hidden_functions", none)


@guard("fabric", "beside-fabric-lease.masked-fabric-killed")
def sync_before_reply() -> None:
    """The saved state of a lease is on disk before the reply is sent (P2). This disk loses unsynced writes."""
    storage = load("services.fabric.ledger.storage")
    unsynced: dict[int, bytes] = {}

    def write(file: int, data: bytes) -> int:
        unsynced[file] = unsynced.get(file, b"") + bytes(data)
        return len(data)

    def fsync(file: int) -> None:
        if file in unsynced:
            os.write(file, unsynced.pop(file))

    patch(storage, "os", SimpleNamespace(**{**vars(os), "write": write, "fsync": fsync}))
    patch(load("services.fabric.ledger.ledger").Ledger, "sync", lambda _self: None)


@guard("fabric", "beside-fabric-lease.closed-fabric-killed")
def event_republishing() -> None:
    """A restarted fabric publishes the events that its predecessor had not published (P10)."""
    executor = load("services.fabric.executor").EffectExecutor
    original_init = executor.__init__

    def forgetful(self: Any, *args: Any) -> None:
        original_init(self, *args)
        patch(self, "_published_count", len(self.state.unpublished_events))

    patch(executor, "__init__", forgetful)


@guard("fabric", "beside-fabric-ledger.lease_retired-fabric-killed")
def atomic_event_append() -> None:
    """A change to a lease and its event are written to the ledger atomically (P10)."""
    ledger = load("services.fabric.ledger.ledger").Ledger
    append = ledger.append

    def one_by_one(self: Any, *entries: Any) -> None:
        for entry in entries:
            append(self, entry)

    patch(ledger, "append", one_by_one)


# --- The port services ---


@guard("hotplug", "beside-dpc-containment.entered-coordinator-dead")
def deferral() -> None:
    """Hotplug defers a slot whose link is held down on purpose (P3)."""
    policy = load("services.hotplug.decisions.slot_policy")
    conditions = policy.SlotConditions
    blind = {"link_held_down": False, "fatal_error_pending": False, "under_lease": False}
    patch(policy, "SlotConditions", lambda **known: conditions(**(known | blind)))


@guard("hotplug", "beside-hotplug-device.added-nats-dead")
def indicator_cleanup() -> None:
    """A power indicator does not keep blinking after its operation has died."""
    patch(load("services.hotplug.decisions.slot_policy"), "fix_blinking_indicator", lambda _case: None)


@guard("dpc", "beside-dpc-containment.entered-dpc-killed")
def registers_at_start() -> None:
    """A service reads its registers at startup and periodically, so that it finds missed interrupts (P9)."""
    actor = load("shared.runtime.ports._port_actors").PortActor
    guarded = actor._reconcile_or_retry

    async def only_when_interrupted(self: Any, wake_reasons: frozenset[WakeReason]) -> None:
        if WakeReason.INTERRUPT in wake_reasons:
            await guarded(self, wake_reasons)
        else:
            self.mark_first_read_done()

    patch(actor, "_reconcile_or_retry", only_when_interrupted)


# --- The coordinator ---


@guard("coordinator", "beside-coordinator-recovery.step.slot_reset-coordinator-dead")
def unfinished_journals() -> None:
    """Drivers that got error_detected also get the final callback, even if the fabric has closed the lease."""

    async def nothing(*_: Any) -> None:
        pass

    patch(load("services.coordinator.host"), "resume_or_close_journal", nothing)


# --- The client of a hold ---


@guard("fabric", "beside-fabric-ledger.lease_granted-client-dead")
def liveness_socket() -> None:
    """A running process of the tool counts as a heartbeat, so the lease does not end under it (P7)."""
    patch(load("services.fabric.hold_clients").HoldClientTracker, "_has_live_processes", lambda *_: False)

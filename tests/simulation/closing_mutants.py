"""Mutants of closing a lease, of lease expiry and of the coordinator. See `registry` for their form."""

from contextlib import nullcontext
from typing import Any

import msgspec

from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.config_access import RunOperations, write_op
from holdfast.shared.protocol.records import Step
from holdfast.shared.runtime import BusError
from tests.patching import load, patch, pin_instance_attribute
from tests.simulation.registry import mutant

# --- Closing ---


@mutant()
def closes_without_comparing() -> None:
    """A real change stays latched at close, so that hotplug acts on it (P4)."""
    patch(load("shared.recovery._close"), "_is_slot_intact", lambda *_: True)


@mutant()
def clears_before_it_verifies() -> None:
    """At close nothing is cleared before all functions have been compared (P4)."""
    close = load("shared.recovery._close")
    close_slot = close.verify_and_unmask_slot

    async def too_early(slot: Any, saved: Any, topology: Any, **kwargs: Any) -> Any:
        port = topology.find(slot.port)
        if port is not None:
            await RunOperations((write_op(port, reg.SLOT_STATUS, int(reg.SlotStatus.LINK_STATE_CHANGED | 0x8)),))
        return await close_slot(slot, saved, topology, **kwargs)

    patch(close, "verify_and_unmask_slot", too_early)


@mutant()
def restores_the_whole_register() -> None:
    """Close restores the masked bits and no others (P2)."""
    close = load("shared.recovery._close")
    patch(
        close,
        "_unmask_operations",
        lambda port, slot, *_, **_options: (write_op(port, reg.SLOT_CONTROL, slot.enables),),
    )


@mutant()
def enables_everything() -> None:
    """Close restores the saved enables, instead of setting all of them (P2)."""
    close = load("shared.recovery._close")
    restore = close._unmask_operations
    patch(
        close,
        "_unmask_operations",
        lambda port, slot, *rest, **options: restore(
            port, msgspec.structs.replace(slot, enables=int(reg.MASKED_SLOT_ENABLES)), *rest, **options
        ),
    )


@mutant()
def forgets_pending_masks() -> None:
    """A mask that its lease could not clear is cleared when the port responds again (P2)."""
    patch(load("services.fabric.ledger.state").FabricState, "list_pending_masks", lambda _: [])


@mutant()
def surprise_down_stays_masked() -> None:
    """Close restores the mask of Surprise Down, too, or else it stays pending (P2)."""
    forgets_pending_masks()
    close = load("shared.recovery._close")
    restore = close._unmask_operations
    patch(
        close,
        "_unmask_operations",
        lambda port, slot, *rest, **options: restore(
            port, msgspec.structs.replace(slot, surprise_down_masked=None), *rest, **options
        ),
    )


@mutant()
def closes_in_reset() -> None:
    """A lease is not closed while one of its reset bits is still set."""

    async def may(*_: Any) -> None:
        return None

    patch(load("services.fabric.leases.closing"), "_find_close_refusal", may)
    patch(load("services.coordinator.sessions.session").LeaseSession, "roll_forward", _nothing_verified)


async def _nothing_verified(self: Any, **_: Any) -> Any:
    verified = load("shared.protocol.procedures").RollForwardResult
    outcome = load("shared.protocol.fabric").FunctionOutcome
    result = load("shared.protocol.fabric").FunctionResult.RECOVERED
    functions = self.handle.lease.functions
    return verified(outcomes=tuple(outcome(function=item.address, result=result) for item in functions), ports=())


@mutant(faults=True)
def interrupted_close_not_resumed() -> None:
    """A fabric that died while it closed a lease or masked its slots completes that at startup (P2)."""

    async def nothing(*_: Any) -> None:
        pass

    patch(load("services.fabric.hardware_changes"), "resume_interrupted_work", nothing)


# --- Lease expiry ---


@mutant(faults=True)
def frozen_time_counts() -> None:
    """The time during which the fabric was frozen does not count against its holders' heartbeats (P7)."""
    patch(load("services.fabric.rules.heartbeats").HeartbeatTracker, "exclude_fabric_stall", lambda *_: None)


@mutant(faults=True)
def expiry_does_not_roll_forward() -> None:
    """The fabric rolls the subtree of a dead holder forward before it closes the lease (P2)."""
    procedures = load("services.fabric.procedure_runner").ProcedureRunner

    async def refused(*_: Any) -> Refused:
        return Refused(reason=Reason.STOPPING, message="sabotaged")

    patch(procedures, "run_to_completion", refused)


@mutant(faults=True)
def orphans_are_not_taken_over() -> None:
    """A new coordinator takes over the leases that its predecessor left, and completes them (P2)."""
    host = load("services.coordinator.host")

    async def nothing(*_: Any) -> None:
        pass

    patch(host, "take_over_lease", nothing)


# --- The coordinator ---


@mutant(faults=True)
def timeout_is_failure() -> None:
    """A timeout is not a refusal: the lease may be open, so the request is repeated."""
    client = load("shared.runtime.ports").FabricClient
    open_lease = client.open_lease

    async def hasty(self: Any, command: Any) -> Any:
        try:
            return await open_lease(self, command)
        except BusError:
            return Refused(reason=Reason.PRECONDITION_FAILED, message="sabotaged: no answer is taken for a refusal")

    patch(client, "open_lease", hasty)


@mutant(faults=True)
def no_journal() -> None:
    """Driver callbacks are journalled first, so that a successor can complete them."""
    journals = load("services.coordinator.sessions.journal").Journal
    save = journals.save

    async def only_when_closed(self: Any, closed_event: Any = None) -> None:
        if self.record.step == Step.CLOSED:
            await save(self, closed_event)

    patch(journals, "save", only_when_closed)


@mutant(faults=True)
def journal_after_act() -> None:
    """A step is journalled before it starts, so that a successor knows which callbacks drivers may have got."""
    session = load("services.coordinator.sessions.session").LeaseSession
    journals = load("services.coordinator.sessions.journal").Journal
    save, call = journals.save, session.call_drivers

    async def later(self: Any, closed_event: Any = None) -> None:
        if self.record.step == Step.CLOSED:
            await save(self, closed_event)

    async def then_save(self: Any, *args: Any, **kwargs: Any) -> None:
        await call(self, *args, **kwargs)
        await save(self.journal)

    patch(journals, "save", later)
    patch(session, "call_drivers", then_save)


@mutant(faults=True)
def sessions_start_concurrently() -> None:
    """Sessions start one at a time, so that a successor finds its predecessor and stops it (P3)."""
    registry = load("services.coordinator.sessions.registry").SessionTable
    pin_instance_attribute(registry, "start_lock", nullcontext)


@mutant()
def joins_after_verification() -> None:
    """A second fault joins a recovery only until verification starts. After that it needs its own recovery."""
    recovery = load("services.coordinator.sessions.recovery").RecoverySession
    pin_instance_attribute(recovery, "_joinable", lambda: True)


@mutant()
def second_cause_does_not_escalate() -> None:
    """A second cause that needs a reset escalates the recovery that it joins."""
    recovery = load("services.coordinator.sessions.recovery").RecoverySession
    patch(recovery, "_escalate_to_reset", lambda *_: None)


@mutant()
def health_ignores_drivers() -> None:
    """A device whose driver has given up is not reported as healthy."""
    patch(load("shared.health_rules.evaluate"), "evaluate_drivers", lambda _: ())


@mutant()
def drivers_do_not_resume() -> None:
    """Drivers get their resume callback before the lease is closed."""

    async def nothing(_self: Any) -> None:
        pass

    patch(load("services.coordinator.sessions.recovery").RecoverySession, "_call_resume", nothing)

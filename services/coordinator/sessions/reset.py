"""The session of a reset that a user requests."""

import asyncio
from collections.abc import Collection
from typing import Final

from holdfast.services.coordinator.decisions.plan import ChosenReset, choose_reset
from holdfast.shared.pcie import Address, StaleDevice, timing
from holdfast.shared.protocol.events import EventData, RecoveryProgress
from holdfast.shared.protocol.fabric import (
    FunctionOutcome,
    FunctionResult,
    HolderReport,
    Intent,
    LeaseResult,
    driver_handles_reset,
)
from holdfast.shared.protocol.procedures import RollForwardResult
from holdfast.shared.protocol.records import RecoveryRecord, SessionDetails, Step
from holdfast.shared.protocol.requests import DriverStep, ResetKind, ResetMethod, ResetStep, Vote, list_reset_methods
from holdfast.shared.recovery import decide_result
from holdfast.shared.runtime import BusError
from holdfast.shared.runtime.ports import FencedError, LeaseHandle, RefusedError

from .devices import read_driver_name
from .hold import HoldSession
from .layouts import follow_new_layouts
from .session import HostAccess, LeaseSession

_STILL_BOUND_EXPLANATION: Final = (
    "its driver could not be unbound; check `holdfast doctor`, and stop processes that use it"
)


def describe_reset_intent(details: SessionDetails) -> Intent:
    """Return a reset as the fabric's gate sees it."""
    return Intent(
        unbinds_drivers=True,
        kernel_reset=details.function if details.method is ResetMethod.KERNEL else None,
        reset_target=details.function,
        cuts_power=details.reset_step is ResetStep.SLOT_POWER,
        enclosing_hold=details.enclosing_lease,
    )


def make_interrupted_result(record: RecoveryRecord, why: str) -> LeaseResult:
    """Return the result of a reset inside a hold that has not finished."""
    target = record.details.function
    return decide_result((), HolderReport(why_not_reset=why), [target] if target else (), None)


class ResetSession(LeaseSession):
    """The session of one reset. If the reset is no longer possible or its journal is lost, it only rolls forward.

    It runs under its own lease, or inside the hold named by HOLDFAST_LEASE. In that case the hold keeps the lease and
    this session has its own journal id, so that the requester gets the outcome of the reset and not that of the hold.
    """

    def __init__(self, host: HostAccess, handle: LeaseHandle, record: RecoveryRecord) -> None:
        super().__init__(host, handle, record)
        self._roll_forward_outcomes: tuple[FunctionOutcome, ...] = ()  # final only inside a hold

    @property
    def enclosing_hold_id(self) -> str | None:
        """The id of the hold whose lease this reset uses, or None if it has its own lease."""
        return self.journal.record.details.enclosing_lease

    async def run_inside_hold(self, hold: HoldSession, event: EventData | None) -> None:
        """Run the reset under a hold's lease, after any earlier reset in that hold. `event` announces it.

        A refusal by the fabric ends the reset at once: the hold's user waits for the reset, and the hold waits for its
        user. If the lease has passed to another holder, that holder resumes this reset too.
        """
        loop = asyncio.get_running_loop()
        try:
            async with hold.inner_reset_lock:
                started = loop.time()
                await self.journal.save()  # without a lease of its own, only this shows that it needs a result
                if event is not None:
                    self.publish_event(event)
                try:
                    await self.refresh_topology()
                    await self.run_steps()
                    await self.check_devices()
                except RefusedError as refused:
                    self.publish_event(RecoveryProgress(step=self.journal.record.step, why=str(refused)))
                    await self.record_result(make_interrupted_result(self.journal.record, str(refused)), ())
                    return
                await self.set_pending_callbacks(reset_prepare=())  # or the hold would repeat reset_done
                outcomes = self._roll_forward_outcomes
                target = self.journal.record.details.function
                result = decide_result(outcomes, self.make_report(), [target] if target else (), loop.time() - started)
                await self.record_result(result, outcomes)
        except (FencedError, BusError) as error:
            self.context.log.warning("reset aborted", lease=self.id, error=str(error) or repr(error))

    async def run_steps(self) -> None:
        """Call reset_prepare, reset, roll forward and call reset_done. A kernel reset makes the callbacks itself.

        A successor repeats the reset unless the journal shows that it has completed.
        """
        record = self.journal.record
        chosen = self._reset_from_journal()
        affected = self._affected_functions(chosen)
        needs_reset = record.step in {Step.OPENED, DriverStep.RESET_PREPARE, Step.RESET} and record.broken_by is None
        if chosen is not None and needs_reset:
            await self._prepare_and_reset(chosen, affected)
        # A step of an escalation is made for a card that has failed, whose link may take longer.
        link_timeout_s = timing.DEAD_CARD_LINK_S if record.details.reset_step else 0.0
        verified = await self.roll_forward(link_timeout_s=link_timeout_s)
        kept_unbound = self.handle.pending_callbacks.unbind
        verified = await follow_new_layouts(self, verified)
        if self.enclosing_hold_id is not None:
            await self._return_drivers_to_hold(kept_unbound)
        self._roll_forward_outcomes = verified.outcomes
        recovered = [
            function
            for function in self.non_bridge_functions
            if verified.result_for(function) is FunctionResult.RECOVERED
        ]
        await self.begin_step(DriverStep.RESET_DONE)
        if self.enclosing_hold_id is None:
            await self.set_pending_callbacks(
                error_detected={*self.handle.pending_callbacks.error_detected, *verified.restored}
            )
            await self.finish_all_callbacks(recovered)
            await self.call_drivers(DriverStep.PROBE, (item for item in record.details.probe if item in recovered))
        else:
            await self._finish_inside_hold(verified, affected, recovered)
        notified = {*affected, *self.notified_functions(DriverStep.RESET_PREPARE, DriverStep.ERROR_DETECTED)}
        await self.notify_perm_failure(
            function for function in self.non_bridge_functions if function in notified and function not in recovered
        )

    async def _prepare_and_reset(self, chosen: ChosenReset, affected: tuple[Address, ...]) -> None:
        """Prepare the drivers of the affected functions, and reset unless one of them could not be unbound."""
        by_kernel = chosen.method is ResetMethod.KERNEL
        if by_kernel:  # any other reset completes the mask through reset_prepare, and the fabric enforces that
            await self.complete_mask()
        else:
            await self.begin_step(DriverStep.RESET_PREPARE)
            await self.call_drivers(DriverStep.RESET_PREPARE, affected)
        await self.begin_step(Step.RESET)
        self.publish_event(RecoveryProgress(step=Step.RESET, method=chosen.method))
        if by_kernel:
            await self._reset_by_kernel(chosen.affected[0].address)
            return
        if bound := self._functions_still_bound(affected):
            explanation = self._explain_failed_call(bound[0], _STILL_BOUND_EXPLANATION)
            self.publish_event(RecoveryProgress(step=Step.RESET, skipped=explanation), bound[0])
            self.record_reset(explanation)
            return
        await self.request_reset((chosen.reset_address,), chosen.method)

    def _explain_failed_call(self, function: Address, default: str) -> str:
        return str(StaleDevice(function)) if function in self.journal.record.details.stale_functions else default

    async def _return_drivers_to_hold(self, kept_unbound: Collection[Address]) -> None:
        """After an enumeration, which probes all drivers, leave each of them as the hold had it."""
        card = list(self.votes_in_step(DriverStep.UNBIND))
        if not card or not self.votes_in_step(DriverStep.ENUMERATE):
            return
        await self.call_drivers(DriverStep.BIND, card)
        self.allow_repeated_calls(card, DriverStep.UNBIND)
        await self.set_pending_callbacks(unbind=kept_unbound)
        await self.call_drivers(DriverStep.UNBIND, (function for function in card if function in kept_unbound))

    async def _finish_inside_hold(
        self, verified: RollForwardResult, affected: Collection[Address], recovered: Collection[Address]
    ) -> None:
        """Call reset_done. The hold later rebinds the drivers that it has unbound, and restarts those that need it."""
        pending = self.handle.pending_callbacks
        reset_by_tool = set(verified.restored) - set(affected)
        await self.set_pending_callbacks(error_detected={*pending.error_detected, *reset_by_tool})
        kept_unbound = pending.unbind if self.topology.has_kernel else ()  # there, reset_done would bind them
        functions = [function for function in recovered if function not in kept_unbound]
        await self.send_closing_callback(DriverStep.RESET_PREPARE, DriverStep.RESET_DONE, functions)

    async def _reset_by_kernel(self, function: Address) -> None:
        """Have the kernel reset a function. Its driver may be unbound for that, so it expects reset_done meanwhile."""
        if self.enclosing_hold_id is None and not self.topology.locked_down:
            driver = await read_driver_name(self.context, function)
            if driver and not driver_handles_reset(driver):  # it stays unbound until the BARs have been sized
                await self.call_drivers(DriverStep.UNBIND, (function,))
            if self.votes_in_step(DriverStep.UNBIND).get(function) is Vote.DISCONNECT:
                self.journal.record_vote(DriverStep.RESET, function, Vote.DISCONNECT)  # which skips the reset
        was_unbound = not self.enclosing_hold_id and function in self.notified_functions(DriverStep.UNBIND)
        others = set(self.handle.pending_callbacks.reset_prepare)
        if was_unbound:  # a predecessor may have listed the function, which would keep its BARs from being sized
            others.discard(function)
        await self.set_pending_callbacks(reset_prepare={*others, function})
        await self.call_drivers(DriverStep.RESET, (function,))
        if self.votes_in_step(DriverStep.RESET).get(function) not in {Vote.RECOVERED, Vote.UNBOUND}:
            self.record_reset(self._explain_failed_call(function, "the kernel has not completed it"))
        else:
            self.record_reset()
            await self.set_pending_callbacks(reset_prepare=others)
        if was_unbound:
            await self.journal.save()  # so that a successor only binds the driver

    def _functions_still_bound(self, functions: tuple[Address, ...]) -> list[Address]:
        """Return the functions whose Linux driver failed to unbind. It would not survive the reset."""
        votes = self.votes_in_step(DriverStep.RESET_PREPARE) if self.topology.has_kernel else {}
        return [function for function in functions if votes.get(function) is Vote.DISCONNECT]

    def _reset_from_journal(self) -> ChosenReset | None:
        """Return the reset that the journal names, or None if it is no longer possible.

        Support and policy were checked when the reset was requested.
        """
        details = self.journal.record.details
        function = None if details.function is None else self.topology.find(details.function)
        if function is None or details.method is None:
            return None
        supported = list_reset_methods(ResetKind.FUNCTION)
        chosen = choose_reset(function, self.topology, details.method, supported, allow_subtree=True)
        return chosen if isinstance(chosen, ChosenReset) else None

    def _affected_functions(self, chosen: ChosenReset | None) -> tuple[Address, ...]:
        """Return the leased functions that the reset affects, whose drivers must prepare for it."""
        addresses = () if chosen is None else tuple(function.address for function in chosen.affected)
        return tuple(function for function in self.non_bridge_functions if function in addresses)

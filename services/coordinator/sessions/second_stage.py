"""The second stage: bring back the functions that a failed kernel recovery has left unconfigured."""

from typing import Final

from holdfast.services.coordinator.decisions.second_stage import find_unconfigured_functions, is_bus_reset_safe
from holdfast.shared.protocol.fabric import FunctionResult
from holdfast.shared.protocol.records import Step
from holdfast.shared.protocol.requests import ChannelState, DriverStep, ResetMethod, Vote

from .session import LeaseSession

_STEPS_BEFORE_REBIND: Final = frozenset({Step.OPENED, Step.RESET})


class SecondStageSession(LeaseSession):
    """Unbinds the failed functions, resets their bus if nothing else is on it, and binds them again.

    The lease saves no registers. The kernel service has each function enumerated again as it binds the driver.
    """

    async def run_steps(self) -> None:
        """Run the second stage, or continue it from the step in a predecessor's journal."""
        record = self.journal.record
        failed = record.details.failed_functions
        if not failed:  # the predecessor died before its first journal entry
            search = find_unconfigured_functions(self.port, self.topology, ())
            incarnations = await self.host.run_read_only(search, self.handle.lease.id)
            failed = tuple(incarnations)
            self.journal.update_record_details(failed_functions=failed, incarnations=incarnations)
        if record.step in _STEPS_BEFORE_REBIND and record.broken_by is None:
            await self.begin_step(Step.RESET)
            await self.call_drivers(DriverStep.UNBIND, failed, ChannelState.FROZEN)
            has_failed = Vote.DISCONNECT in self.votes_in_step(DriverStep.UNBIND).values()
            unbound = not (has_failed or self.journal.record.details.timed_out_drivers)
            if unbound and is_bus_reset_safe(self.port, self.topology, failed) and await self.complete_mask():
                await self.request_reset((self.port,), ResetMethod.BUS)
        verified = await self.roll_forward()
        await self.begin_step(Step.RESUME)
        to_bind = sorted(self.notified_functions(DriverStep.UNBIND).union(failed))
        await self.send_closing_callback(
            DriverStep.UNBIND,
            DriverStep.BIND,
            [function for function in to_bind if verified.result_for(function) is FunctionResult.RECOVERED],
        )

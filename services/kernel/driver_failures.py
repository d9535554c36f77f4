"""Remember the functions whose driver has failed, until it is bound anew or reports that it works.

Linux keeps no such state that user space could read: the driver stays bound, and the function may respond.
"""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from holdfast.shared.pcie import Address, Topology
from holdfast.shared.protocol.records import Verdict
from holdfast.shared.protocol.requests import (
    Cause,
    DriverCall,
    DriverReply,
    DriverResult,
    DriverStates,
    DriverStep,
    Vote,
)

from .events import KernelEvent, KernelEventType
from .interface import HostKernel
from .recovery_tracker import KernelRecovery

_STARTING_STEPS: Final = frozenset({DriverStep.BIND, DriverStep.SLOT_RESET, DriverStep.RESET, DriverStep.RESET_DONE})


class DriverFailures:
    """The failed drivers of one host. Each failure is tied to a binding, so that it ends with it even unobserved."""

    def __init__(self, kernel: HostKernel) -> None:
        self._kernel = kernel
        self._binding_by_function = kernel.load_driver_failures()
        self._slow_rebinds: set[Address] = set()  # their call has timed out, but the kernel continues with it
        for function in tuple(self._binding_by_function):
            self._forget_if_rebound(function)  # while no service was running

    def read_states(self) -> DriverStates:
        """Return the functions whose driver is not running."""
        kernel = self._kernel
        finished = self._slow_rebinds.difference(kernel.drivers.stopped_functions)
        self._update(cleared=filter(kernel.driver_name, finished))
        failed = (
            function
            for function, binding in sorted(self._binding_by_function.items())
            if kernel.has_function(function) and kernel.binding_id(function) in {0, binding}
        )
        stopped = (function for function in kernel.drivers.stopped_functions if not kernel.driver_name(function))
        return DriverStates(failed=tuple(failed), stopped=tuple(stopped))

    def with_bindings(self, event: KernelEvent, topology: Topology) -> KernelEvent:
        """Add the present bindings to a failure. By the time that it is handled, a card or driver may be new."""
        if event.kind is not KernelEventType.RECOVERY_FAILED or event.address is None:
            return event
        below = (function.address for function in topology.descendants(event.address))
        return msgspec.structs.replace(event, bindings={address: self._kernel.binding_id(address) for address in below})

    def on_recovery_ended(self, recovery: KernelRecovery, topology: Topology, bindings: Mapping[Address, int]) -> None:
        """Record the result of a kernel recovery for every driver below its port. Most of them cause no uevent.

        `bindings`: those at the end of the recovery, where known. The result does not apply to a later one.
        """
        rebound = {function for function, binding in bindings.items() if self._kernel.binding_id(function) != binding}
        below = (function.address for function in topology.descendants(recovery.port) if not function.kind.is_bridge)
        bound = [function for function in below if self._kernel.driver_name(function) and function not in rebound]
        # A recovery that fails after a reset restores no function. After a non-fatal error it may have touched none.
        is_conclusive = recovery.result is Verdict.KEPT or recovery.cause is not Cause.AER_NONFATAL
        default = recovery.result if is_conclusive else None
        verdicts = {function: recovery.verdicts.get(function, default) for function in bound}
        self._update(
            failed=(function for function, verdict in verdicts.items() if verdict is Verdict.FAILED),
            cleared=(function for function, verdict in verdicts.items() if verdict is Verdict.KEPT),
        )

    def on_call_done(self, call: DriverCall, reply: DriverReply) -> None:
        """Record the result of a call that should have started a driver. A failed probe causes no uevent."""
        if call.step not in _STARTING_STEPS or not isinstance(reply, DriverResult):
            return
        function = call.function
        is_unbound = function in self._kernel.drivers.stopped_functions and reply.driver is None
        # A reset that the kernel refuses leaves a bound driver as it was.
        is_unstarted = reply.driver is not None and call.step is not DriverStep.RESET
        if reply.vote is Vote.DISCONNECT and (is_unbound or is_unstarted):
            self._update(failed=(function,))
            if is_unstarted and function in self._kernel.drivers.stopped_functions:
                self._slow_rebinds.add(function)
        elif reply.vote is Vote.RECOVERED:
            self._update(cleared=(function,))

    def on_event(self, event: KernelEvent) -> None:
        """Forget the failure of a function whose driver has resumed or is new, or that the kernel has removed."""
        if event.address is None or event.address not in self._binding_by_function:
            return
        if event.kind is KernelEventType.DEVICE_REMOVED:
            self._update(cleared=(event.address,))  # the next function at its address may get no driver
        elif event.kind is KernelEventType.RECOVERED:  # also if the start of that recovery was missed
            self._update(cleared=(event.address,))
        elif event.kind is KernelEventType.DEVICES_CHANGED:
            self._forget_if_rebound(event.address)

    def _forget_if_rebound(self, function: Address) -> None:
        """Forget the failure of an earlier binding, which would otherwise count again after the next unbind."""
        if self._kernel.binding_id(function) not in {0, self._binding_by_function[function]}:
            self._update(cleared=(function,))

    def _update(self, *, failed: Iterable[Address] = (), cleared: Iterable[Address] = ()) -> None:
        obsolete = frozenset(cleared)
        bindings = {key: binding for key, binding in self._binding_by_function.items() if key not in obsolete}
        new = {function: self._kernel.binding_id(function) for function in failed}
        bindings |= new
        self._slow_rebinds -= obsolete | new.keys()
        if bindings != self._binding_by_function:
            self._binding_by_function = bindings
            self._kernel.store_driver_failures(bindings)

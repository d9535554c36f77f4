"""Remember the functions whose driver has failed, or may have, until it is bound anew or reports that it works.

Linux keeps no such state that user space could read: the driver stays bound, and the function may respond.

A failure belongs to the driver that was bound when it was logged, but the log does not show a bind. A binding is
therefore *confirmed* once the log has been read to its end after it was seen, so that every later record is newer than
it. If a failure is read and the binding is not the confirmed one, either may have come first, and the state is unknown.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import filterfalse
from typing import Final

import structlog

from holdfast.shared.health_rules.failures import Proof, Sign, collect_proofs, is_over
from holdfast.shared.linux import HostUnreadableError
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.requests import (
    DriverCall,
    DriverReply,
    DriverResult,
    DriverStates,
    DriverStep,
    UnknownDriver,
    Vote,
)

from .events import KernelEvent, KernelEventType
from .interface import HostKernel
from .recovery_parser import KernelRecovery
from .state_files import load_state, store_state

_FAILED_FILE: Final = "failed-drivers.json"  # function -> binding id
_UNKNOWN_FILE: Final = "unknown-drivers.json"  # function -> (binding id, reason); an operator may delete it
_STARTING_STEPS: Final = frozenset({DriverStep.BIND, DriverStep.SLOT_RESET, DriverStep.RESET, DriverStep.RESET_DONE})

_log = structlog.get_logger()


class DriverFailures:
    """The failed drivers of one host. Each failure is tied to a binding, so that it ends with it even unobserved."""

    def __init__(self, kernel: HostKernel, confirmed_bindings: Mapping[Address, int], *, is_new_boot: bool) -> None:
        """Load the stored failures. `is_new_boot`: they are known to be those of an earlier boot."""
        self.confirmed_bindings = dict(confirmed_bindings)
        self.stored_at: Final = kernel.state_stored_at(_FAILED_FILE)  # by an earlier process
        self.success_counts: Final = Counter[Address]()  # of the kernel's recoveries
        self.on_proof: Callable[[Address, str], object] = lambda *_: None  # gets a mark of `losses.PROOFS_BY_MARK`
        self._kernel = kernel
        self._seen_bindings: dict[Address, int] = {}  # not confirmed yet
        self._slow_rebinds: set[Address] = set()  # their call has timed out, but the kernel continues with it
        self._failed: dict[Address, int] = {}
        self._unknown: dict[Address, tuple[int, str]] = {}
        self._is_unknown_stored = True  # so a missing file was deleted
        try:
            self._failed = load_state(kernel, _FAILED_FILE, dict[Address, int]) or {}
            self._unknown = load_state(kernel, _UNKNOWN_FILE, dict[Address, tuple[int, str]]) or {}
        except (OSError, ValueError) as error:
            _log.error("cannot read the list of failed drivers", why=str(error))
            self.on_results_lost(None, "the kernel service could not read its list of failed drivers")
            store_state(kernel, _FAILED_FILE, self._failed)
        if is_new_boot:
            self._update(cleared=(*self._failed, *self._unknown))
        stored = {*self._failed, *self._unknown}
        self._reread_bindings(None)
        # These were bound anew while the service was down. The unread log may show that they have failed again.
        self._rebound_unseen = sorted(filter(self._seen_bindings.get, filterfalse(self.may_have_failed, stored)))

    def read_states(self) -> DriverStates:
        """Return the functions whose driver is not running."""
        kernel = self._kernel
        finished = self._slow_rebinds.difference(kernel.drivers.stopped_functions)
        self._update(cleared=filter(kernel.driver_name, finished))
        failed = {function for function, binding in self._failed.items() if self._is_current(function, binding)}
        unknown = (
            UnknownDriver(function, why)
            for function, (binding, why) in sorted(self._unknown.items())
            if function not in failed and self._is_current(function, binding)
        )
        stopped = (function for function in kernel.drivers.stopped_functions if not kernel.driver_name(function))
        return DriverStates(failed=tuple(sorted(failed)), stopped=tuple(stopped), unknown=tuple(unknown))

    def may_have_failed(self, function: Address) -> bool:
        """Return whether a function's driver has failed, or may have."""
        return function in self._failed or function in self._unknown

    def on_recovery_ended(self, recovery: KernelRecovery) -> None:
        """Record the result of a kernel recovery for every driver below its port."""
        if recovery.result is None:
            why = "the kernel has logged no result for its last recovery"
            bound = dict.fromkeys(filter(self._kernel.binding_id, recovery.functions), why)
            self._update(unknown=bound, cleared=bound)  # it may also have restarted a driver that had failed
            return
        verdicts = recovery.verdicts.items()
        blamed = [function for function, verdict in verdicts if verdict is Verdict.FAILED]
        added = recovery.added.intersection(recovery.functions) if recovery.result is Verdict.FAILED else ()
        unknown = dict.fromkeys(filter(self._kernel.binding_id, added), "it was added during a recovery that failed")
        unknown |= {function: why for function, why in recovery.doubts.items() if self._kernel.binding_id(function)}
        failed = []
        for function in blamed:
            binding = self._kernel.binding_id(function)
            if binding != self.confirmed_bindings.get(function, 0):
                unknown[function] = "a recovery has failed, and it is not known whether the driver was bound since"
            elif binding:
                failed.append(function)
        kept = [function for function, verdict in verdicts if verdict is Verdict.KEPT]
        self.success_counts.update(kept)
        self._update(failed=failed, unknown=unknown, cleared=kept)
        for function in filterfalse(self.may_have_failed, recovery.functions):
            self.on_proof(function, "resumed")

    def on_results_lost(self, functions: Iterable[Address] | None, why: str) -> None:
        """Record that any recovery of these functions may have failed; with None, of any function."""
        functions = self._kernel.list_endpoints() if functions is None else functions
        self._update(unknown=dict.fromkeys(filter(self._kernel.binding_id, functions), why))

    def on_function_found(self, function: Address) -> None:
        """Forget the failure of the previous function at this address. The new one may get no driver."""
        self._update(cleared=(function,))

    def on_call_done(self, call: DriverCall, reply: DriverReply, *, was_recovered: bool) -> None:
        """Record the result of a call that should have started a driver. A failed probe causes no uevent.

        `was_recovered`: a recovery of the function has succeeded during the call.
        """
        if call.step not in _STARTING_STEPS or not isinstance(reply, DriverResult):
            return
        function = call.function
        is_unbound = function in self._kernel.drivers.stopped_functions and reply.driver is None
        # A reset that the kernel refuses leaves a bound driver as it was.
        is_unstarted = reply.driver is not None and call.step is not DriverStep.RESET
        if reply.vote is Vote.DISCONNECT and (is_unbound or is_unstarted):
            if was_recovered and is_unstarted:
                self._update(unknown={function: "its restart has failed while a recovery of it succeeded"})
            else:
                self._update(failed=(function,))
            if is_unstarted and function in self._kernel.drivers.stopped_functions:
                self._slow_rebinds.add(function)
        elif reply.vote is Vote.RECOVERED:
            self._update(cleared=(function,))

    def on_uevent(self, event: KernelEvent) -> None:
        """Read the bindings that may have changed. The uevent itself may be older than a failure, so it clears none."""
        if event.kind is not KernelEventType.PORT_DRIVER_CHANGED:
            self._reread_bindings(event.address)

    def confirm_bindings(self) -> bool:
        """Confirm the bindings that were seen before the log was read to its end. Return whether there were any."""
        rebound = self._rebound_unseen
        self._rebound_unseen = []
        for function in filterfalse(self.may_have_failed, rebound):
            self.on_proof(function, "resumed")
        seen = self._seen_bindings
        self._seen_bindings = {}
        bindings = {function: binding for function, binding in (self.confirmed_bindings | seen).items() if binding}
        has_changed = bindings != self.confirmed_bindings
        self.confirmed_bindings = bindings
        return has_changed

    def _reread_bindings(self, function: Address | None) -> None:
        """Also forget the failure of an earlier binding, which would otherwise count again after the next unbind."""
        try:
            functions = {function} if function else {*self._kernel.list_functions(), *self.confirmed_bindings}
            self._seen_bindings |= {address: self._kernel.binding_id(address) for address in functions}
            entries = (*self._failed.items(), *((address, entry[0]) for address, entry in self._unknown.items()))
            outdated = [entry for entry in entries if function in {None, entry[0]} and not self._is_current(*entry)]
        except HostUnreadableError:  # a later failure is then unknown
            return
        for address in (address for address, _ in outdated if self._seen_bindings.get(address)):
            self.on_proof(address, "rebound")
        self._store(
            {address: binding for address, binding in self._failed.items() if (address, binding) not in outdated},
            {address: entry for address, entry in self._unknown.items() if (address, entry[0]) not in outdated},
        )

    def _is_current(self, function: Address, binding: int) -> bool:
        """Return False also for a function that was removed: the list of cards remembers that failure."""
        proofs = collect_proofs({Proof.NEW_BINDING: self._kernel.binding_id(function) not in {0, binding}})
        return self._kernel.has_function(function) and not is_over(Sign.RECOVERY, proofs)

    def _update(
        self,
        *,
        failed: Iterable[Address] = (),
        unknown: Mapping[Address, str] | None = None,
        cleared: Iterable[Address] = (),
    ) -> None:
        if self._unknown and self._is_unknown_stored and self._kernel.load_state(_UNKNOWN_FILE) is None:
            _log.info("unknown driver states discarded, because their file was deleted", count=len(self._unknown))
            self._unknown = {}
        new = {function: self._kernel.binding_id(function) for function in failed}
        obsolete = {*cleared, *new}
        self._slow_rebinds -= obsolete
        self._store(
            {function: binding for function, binding in self._failed.items() if function not in obsolete} | new,
            {function: entry for function, entry in self._unknown.items() if function not in obsolete}
            | {function: (self._kernel.binding_id(function), why) for function, why in (unknown or {}).items()},
        )

    def _store(self, failed: dict[Address, int], unknown: dict[Address, tuple[int, str]]) -> None:
        if failed != self._failed:
            store_state(self._kernel, _FAILED_FILE, failed)
        if unknown != self._unknown:
            self._is_unknown_stored = store_state(self._kernel, _UNKNOWN_FILE, unknown)
        self._failed = failed
        self._unknown = unknown

"""Run the steps of a test. Each acts through the services, and is then judged by the state of the hardware."""

import asyncio
import contextlib
import subprocess
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

import msgspec

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import HoldClient, HoldOptions, HostClient, Outcome, RecoveryEventBuffer
from holdfast.shared.pcie import SLOT_CHANGE_BITS, Address, Function
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.events import Event, RecoveryClosed
from holdfast.shared.protocol.fabric import (
    Intent,
    LeasePreview,
    Mode,
    PortService,
    PreviewLease,
    Priority,
    ReactionKind,
    Verdict,
)
from holdfast.shared.protocol.requests import Cause, HoldDriverPolicy
from holdfast.shared.recovery.injection import FIRMWARE_FIRST_OVERRIDE

from .host import StepFailed, StepSkipped, TestedHost
from .plan import TRACED_STEPS, Conditions, Step, choose_fatal_error
from .port_trace import TraceRecorder
from .report import WITHOUT_QUICK_RESEAT, Result, StepResult
from .state import Differences, HostState, Survival, compare, compare_binding, was_removed

_POLL_S: Final = 0.25
_SETTLE_FRACTION: Final = 0.25  # of the timeout: drivers and udev finish their work after the recovery has ended
_IN_USE_RETRY_S: Final = 5.0  # udev opens a disk that has just appeared
_QUICK_RESEAT_S: Final = 8.0  # from the pull until the card responds; pciehp may keep its power off for seconds
_DEAD_CLIENT_TIMEOUT_S: Final = 5.0  # for a fabric on another machine, which cannot see the client's processes
_ERROR_CAUSES: Final = frozenset({Cause.DPC, Cause.EDR, Cause.AER_FATAL, Cause.AER_NONFATAL, Cause.SECOND_STAGE})
_REFUSAL_CODES: Final = frozenset({ExitCode.POLICY, ExitCode.HELD})
_AFTER_FAILURE_REASON: Final = "an earlier step has failed"


class Observed(NamedTuple):
    """The observations of a step, and the rule for comparing its device afterwards."""

    summary: str
    survival: Survival
    faults: tuple[str, ...] = ()
    injected_errors: int | None = 0
    device_lost: bool | None = None


class StepRunner:
    """Tests one port. `on_result` receives each result as soon as it is known."""

    def __init__(
        self,
        host: TestedHost,
        port: Function,
        conditions: Conditions,
        timeout_s: float,
        on_result: Callable[[StepResult], object],
    ) -> None:
        self._host = host
        self._port = port
        self._address = port.address
        self._conditions = conditions
        self._timeout_s = timeout_s
        self._on_result = on_result
        self._initial: HostState  # set by `run`
        self.results: Final[list[StepResult]] = []

    async def run(self, plan: Mapping[Step, str], crashed_step: Step | None = None) -> None:
        """Run the planned steps until one fails. `crashed_step` took the host down before, and fails without a run."""
        initial = self._initial = await self._host.read_state(self._address)
        protected = [step for step in plan if step not in {Step.LINUX_ALONE, Step.RESTORED}]
        for mode, steps in ((Mode.PROTECT, protected), (Mode.GUARD, plan.keys() & {Step.LINUX_ALONE})):
            async with contextlib.AsyncExitStack() as stack:
                session: HostClient | None = None
                for step in steps:
                    if why := plan[step] or (_AFTER_FAILURE_REASON if self._has_failed else ""):
                        self._add(StepResult(step=step, result=Result.SKIPPED, details=(why,)))
                    elif step is crashed_step:
                        why = "the host went down during this step of the previous test; the next test repeats it"
                        self._add(StepResult(step=step, result=Result.FAIL, details=(why,)))
                    else:
                        self._host.record_step(self._address, step)
                        session = session or await stack.enter_async_context(
                            self._host.open_services(self._address, mode)
                        )
                        await self._wait_for_protection(session)
                        before = await self._host.read_state(self._address)
                        self._add(await self._run_traced_step(step, before, session))
        self._host.record_step(self._address, Step.RESTORED)
        self._add(await self._run_step(Step.RESTORED, initial, self._check_restored))

    @property
    def _has_failed(self) -> bool:
        return any(result.result is Result.FAIL for result in self.results)

    def _add(self, result: StepResult) -> None:
        self.results.append(result)
        self._on_result(result)

    async def _run_traced_step(self, step: Step, before: HostState, session: HostClient) -> StepResult:
        """Run a step. If it takes the link down, sample the port until the step has its result."""
        action = partial(_ACTIONS[step], self, session, before)
        if step not in TRACED_STEPS:
            return await self._run_step(step, before, action, session)
        recorder = TraceRecorder(self._port)
        async with self._host.sample_port(recorder):
            result = await self._run_step(step, before, action, session)
        return msgspec.structs.replace(result, port_trace=recorder.build_trace())

    async def _run_step(
        self,
        step: Step,
        before: HostState,
        action: Callable[[], Awaitable[Observed]],
        session: HostClient | None = None,
    ) -> StepResult:
        loop = asyncio.get_running_loop()
        started = loop.time()
        lost = None
        details: tuple[str, ...]
        try:
            observed = await self._act_and_undo(action)
            differences = await self._compare_until_settled(before, observed)
            faults = (*observed.faults, *differences.faults)
            lost = observed.device_lost
            result = Result.FAIL if faults else Result.PASS
            details = (*(faults or (observed.summary,)), *differences.notes)
        except StepSkipped as skipped:
            result = Result.SKIPPED
            details = (str(skipped),)
        except (StepFailed, Failure) as failure:
            result = Result.FAIL
            details = (str(failure),)
        if result is Result.FAIL and session is not None:
            details += await _describe_quarantine(session, self._address)
        duration_s = round(loop.time() - started, 1)
        return StepResult(step=step, result=result, details=details, duration_s=duration_s, device_lost=lost)

    async def _act_and_undo(self, action: Callable[[], Awaitable[Observed]]) -> Observed:
        """Run an action. After a cancellation its recovery may still be running, so the janitor undoes it later."""
        try:
            observed = await action()
        except Exception:
            await self._host.undo_injections()
            raise
        await self._host.undo_injections()
        return observed

    async def _compare_until_settled(self, before: HostState, observed: Observed) -> Differences:
        differences = Differences((), ())

        async def is_as_before() -> bool:
            nonlocal differences
            after = await self._host.read_state(self._address)
            differences = compare(
                before, after, self._address, observed.survival, injected_errors=observed.injected_errors
            )
            return not differences.faults

        awaits_new_card = observed.survival is Survival.IDENTITY and not self._has_failed
        await _poll(is_as_before, self._timeout_s * (1 if awaits_new_card else _SETTLE_FRACTION))
        return differences

    async def _wait_for_protection(self, session: HostClient) -> None:
        """Wait until mode protect has taken the slot. `_require_protection` decides what follows if it has not."""
        if (await session.host_topology()).mode is Mode.PROTECT and self._is_protectable:
            await _poll(partial(self._is_protected, session), self._timeout_s * _SETTLE_FRACTION)

    @property
    def _is_protectable(self) -> bool:
        is_real = self._conditions.support is not None
        return is_real and self._port.hotplug_capable and not self._conditions.find_support(self._port).protect

    async def _is_protected(self, session: HostClient) -> bool:
        is_chosen = (await session.topology()).control(self._address).is_protected
        return is_chosen and PortService.HOTPLUG not in (await session.bound_services((self._port,)))[self._address]

    async def _require_protection(self, session: HostClient) -> None:
        if self._is_protectable and not await self._is_protected(session):
            support = (await session.host_topology(support=True)).support
            reasons = (
                item.unprotected_reason for item in (support.ports if support else ()) if item.port == self._address
            )
            raise StepSkipped(
                f"the services do not protect this slot: {next(reasons, '') or 'they have not taken it yet'}"
            )

    async def _pass_gate(self, session: HostClient) -> None:
        """Skip a step that takes no lease, if the fabric would refuse a bus reset."""

        async def check() -> None:
            query = PreviewLease(port=self._address, priority=Priority.USER, intent=Intent(unbinds_drivers=True))
            preview = await session.call("fabric.preview", query, LeasePreview, repeats=True)
            if preview.refused is not None:
                raise Failure(ExitCode.POLICY, preview.refused.message)

        await _skip_if_refused(check)

    # --- Mode protect, without an error ---

    async def takeover(self, session: HostClient, before: HostState) -> Observed:
        """Check that the services have unbound pciehp, and that the device has not noticed."""
        await self._require_protection(session)
        faults = tuple(
            fault
            for function in self._initial.topology.descendants(self._address)
            for fault in compare_binding(self._initial, before, function.address, Survival.BINDING)
        )
        return Observed("pciehp is unbound from the slot; the device kept its driver", Survival.BINDING, faults)

    async def kernel_reset(self, session: HostClient, before: HostState) -> Observed:
        """Have the kernel take the link down under no lease, as in a recovery.

        The hotplug service must keep the card.
        """
        await self._require_protection(session)
        await self._pass_gate(session)
        await self._host.reset_bus_by_kernel(before.topology.children(self._address)[0].address)

        async def has_decided() -> bool:  # until then, it may still have the card removed
            status = (await self._host.read_state(self._address)).read(self._port, reg.SLOT_STATUS)
            return not status & SLOT_CHANGE_BITS and await self._is_protected(session)

        if not await _poll(has_decided, self._timeout_s):
            raise StepFailed(f"the slot is not idle and protected {self._timeout_s:g} s after the reset")
        return Observed("the device kept its driver through the kernel's bus reset", Survival.BINDING)

    # --- Holds and resets ---

    async def _hold_options(self, session: HostClient, *, accept_surprise_down: bool) -> HoldOptions:
        preview = await session.call("fabric.preview", PreviewLease(port=self._address), LeasePreview, repeats=True)
        is_armed = any(reaction.kind is ReactionKind.SURPRISE_DOWN for reaction in preview.unmasked)
        if is_armed and not accept_surprise_down:
            why = "Surprise Down cannot be masked, so the firmware may restart the host; to accept that, add --override"
            raise StepSkipped(f"{why} {FIRMWARE_FIRST_OVERRIDE}")
        overrides = (ReactionKind.SURPRISE_DOWN,) if is_armed else ()
        return HoldOptions(
            drivers=HoldDriverPolicy.UNBIND,
            overrides=overrides,
            wait_s=_IN_USE_RETRY_S,
            heartbeat_timeout_s=_DEAD_CLIENT_TIMEOUT_S,
        )

    async def hold(self, session: HostClient, _before: HostState) -> Observed:
        """Take the link down under a hold, as a firmware tool does."""
        options = await self._hold_options(session, accept_surprise_down=self._conditions.despite_firmware)
        async with RecoveryEventBuffer(session) as events:
            hold = HoldClient(session, events)
            await _skip_if_refused(partial(hold.begin, (str(self._address),), options))
            try:
                async with hold.keep_alive():
                    await self._host.drop_link(self._address)
            finally:
                outcomes = await hold.release()
        faults = tuple(fault for outcome in outcomes for fault in _describe_losses(outcome))
        return Observed("the device came back from the link drop as it was", Survival.ENUMERATION, faults)

    async def bus_reset(self, session: HostClient, before: HostState) -> Observed:
        """Reset the bus below the port."""
        device = str(before.topology.children(self._address)[0].address)
        outcomes: list[Outcome] = []

        async def reset() -> None:
            outcomes.append(await session.reset(device, method="bus", subtree=True, wait_s=_IN_USE_RETRY_S))

        await _skip_if_refused(reset)
        return Observed(
            "the device came back from the reset as it was", Survival.ENUMERATION, _describe_losses(outcomes[0])
        )

    async def killed_client(self, session: HostClient, _before: HostState) -> Observed:
        """Leave a hold to a child process and kill that. For the fabric, the last process of the client has died."""
        options = await self._hold_options(session, accept_surprise_down=True)  # no link goes down
        async with RecoveryEventBuffer(session) as events:
            hold = HoldClient(session, events)
            await _skip_if_refused(partial(hold.begin, (str(self._address),), options))
            inherited = () if hold.sockets is None else (hold.sockets.liveness.fileno(),)
            # It reads from a pipe, so that it also exits if this process dies.
            with subprocess.Popen(("/bin/sh", "-c", "read -r _"), stdin=subprocess.PIPE, pass_fds=inherited) as child:  # noqa: ASYNC220
                hold.abandon()
                was_held = not await self._is_idle(session)
                child.kill()
        if not was_held:
            raise StepFailed("the hold ended while its client was alive")
        if not await _poll(partial(self._is_idle, session), self._timeout_s):
            raise StepFailed(f"{self._address} is still masked {self._timeout_s:g} s after the client was killed")
        return Observed("the port was unmasked, and the drivers were bound again", Survival.ENUMERATION)

    async def _is_idle(self, session: HostClient) -> bool:
        return not (await session.leases(self._address, repeats=True)).leases

    # --- Errors ---

    async def dpc(self, session: HostClient, before: HostState) -> Observed:
        """Trigger a containment in mode protect."""
        await self._require_protection(session)
        faults = _describe_failed_recovery(await self._trigger_dpc(session), before)
        return Observed("the port was contained and recovered; the device kept its driver", Survival.BINDING, faults)

    async def fatal_error(self, session: HostClient, before: HostState) -> Observed:
        """Inject a fatal error at the port, whose recovery resets the link."""
        await self._require_protection(session)
        error = choose_fatal_error(before, self._port) or reg.Uncorrectable.MALFORMED_TLP
        async with self._host.provide_error_injector():
            closed = await self._inject_and_wait(session, "error", names=[error.kernel_name])
        summary = f"{error.kernel_name} was recovered; the device kept its driver"
        return Observed(summary, Survival.BINDING, _describe_failed_recovery(closed, before), injected_errors=1)

    async def linux_alone(self, session: HostClient, before: HostState) -> Observed:
        """Trigger containments in mode guard, in which the kernel handles them alone. Losing the device is no failure.

        Only pciehp clears the kernel's flag PCI_DPC_RECOVERED, so a protected recovery leaves it set. pciehp then
        waits twice as long in the next one, and only the second containment shows what Linux does alone.
        """

        async def is_removed() -> bool:
            return was_removed(before, await self._host.read_state(self._address), self._address)

        for _ in range(2):
            closed = await self._trigger_dpc(session)
            if await _poll(is_removed, _IN_USE_RETRY_S):
                summary = "Linux alone removed the device, and added it again"
                return Observed(summary, Survival.IDENTITY, device_lost=True)
            if faults := _describe_failed_recovery(closed, before):
                break
        return Observed("Linux alone kept the device", Survival.BINDING, faults, device_lost=bool(faults))

    async def _trigger_dpc(self, session: HostClient) -> list[Event]:
        is_real = self._conditions.support is not None
        overrides = {"overrides": [FIRMWARE_FIRST_OVERRIDE]} if self._conditions.despite_firmware and is_real else {}
        return await self._inject_and_wait(session, "dpc", reason="software", **overrides)

    async def _inject_and_wait(self, session: HostClient, what: str, **fields: object) -> list[Event]:
        """Inject an error, and wait until no lease is left. Return the closing event of each recovery."""
        events: list[Event] = []
        subject = subjects.event(session.host, "*", "recovery.>")
        path = {*(await session.topology()).path_to_root(self._address)}

        def on_event(event: Event) -> None:
            if event.port in path and event.cause in _ERROR_CAUSES:
                events.append(event)

        async def has_begun() -> bool:
            return bool(events)

        async def has_ended() -> bool:
            closed = {event.lease for event in events if event.read(RecoveryClosed)}
            return closed >= {event.lease for event in events} and await self._is_idle(session)

        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback((await session.bus.watch_events(subject, on_event)).close)
            await _skip_if_refused(partial(session.inject, what, str(self._address), **fields))
            if not await _poll(has_begun, self._timeout_s * _SETTLE_FRACTION):
                hint = (
                    "; the firmware has not passed it to the kernel (EDR)" if self._conditions.despite_firmware else ""
                )
                raise StepFailed(f"no recovery began after the injection{hint}")
            if not await _poll(has_ended, self._timeout_s):
                raise StepFailed(f"the recovery has not ended after {self._timeout_s:g} s")
        return [event for event in events if event.read(RecoveryClosed)]

    # --- The card ---

    async def pull(self, session: HostClient, before: HostState) -> Observed:
        """Have the card pulled and reseated, slowly and then quickly. Protection must not hide a real removal."""

        async def is_removed() -> bool:
            return was_removed(before, await self._host.read_state(self._address), self._address)

        await self._pass_gate(session)
        await self._host.request_card_move(self._address, insert=False)
        if not await _poll(is_removed, self._timeout_s):
            if (await self._host.read_state(self._address)).topology.children(self._address):
                raise StepSkipped("the card was not pulled")
            raise StepFailed("the card does not respond, but its device was not removed")
        await self._host.request_card_move(self._address, insert=True)
        observed = Observed(WITHOUT_QUICK_RESEAT, Survival.IDENTITY, injected_errors=None)
        if faults := (await self._compare_until_settled(before, observed)).faults:
            raise StepFailed("; ".join(faults))
        await self._wait_for_protection(session)
        try:
            await self._pass_gate(session)  # it may have been mounted or configured on its return
        except StepSkipped:
            return observed
        if not await self._reseat_quickly():
            return observed
        return observed._replace(summary="the device came back with its driver after a slow and a quick reseat")

    async def _reseat_quickly(self) -> bool:
        """Have the card pulled and pushed back in. Return whether it has left, and has responded again soon after."""
        seated = await self._host.read_state(self._address)

        async def is_present() -> bool:
            return bool((await self._host.read_state(self._address)).topology.children(self._address))

        async def is_removed() -> bool:
            return was_removed(seated, await self._host.read_state(self._address), self._address)

        async def has_left() -> bool:
            return not await is_present() or await is_removed()

        await self._host.request_card_move(self._address, insert=False, is_quick=True)
        if not await _poll(has_left, self._timeout_s):
            return False
        await self._host.request_card_move(self._address, insert=True)
        is_quick = await _poll(is_present, _QUICK_RESEAT_S)
        await _poll(is_removed, _IN_USE_RETRY_S)  # a recovery may keep the device instead
        return is_quick

    async def _check_restored(self) -> Observed:
        moved = (item.step is Step.PULL and item.result is Result.PASS for item in self.results)
        is_new = self._has_failed or any(moved) or any(item.device_lost for item in self.results)
        summary = "nothing is left masked, and the device has its identity, driver and names"
        was_taken = any(item.step is Step.TAKEOVER and item.result is Result.PASS for item in self.results)
        if was_taken and PortService.HOTPLUG in self._initial.bound_services(self._address):
            summary = f"pciehp has the slot again, {summary}"
        return Observed(summary, Survival.IDENTITY if is_new else Survival.ENUMERATION, injected_errors=None)


_ACTIONS: Final[Mapping[Step, Callable[[StepRunner, HostClient, HostState], Awaitable[Observed]]]] = {
    Step.TAKEOVER: StepRunner.takeover,
    Step.KERNEL_RESET: StepRunner.kernel_reset,
    Step.HOLD: StepRunner.hold,
    Step.BUS_RESET: StepRunner.bus_reset,
    Step.DPC: StepRunner.dpc,
    Step.FATAL_ERROR: StepRunner.fatal_error,
    Step.KILLED_CLIENT: StepRunner.killed_client,
    Step.PULL: StepRunner.pull,
    Step.LINUX_ALONE: StepRunner.linux_alone,
}


async def _poll(condition: Callable[[], Awaitable[bool]], timeout_s: float) -> bool:
    """Return whether `condition` has become true within the timeout."""
    deadline = asyncio.get_running_loop().time() + timeout_s
    while not await condition():
        if asyncio.get_running_loop().time() >= deadline:
            return False
        await asyncio.sleep(_POLL_S)
    return True


async def _skip_if_refused(request: Callable[[], Awaitable[object]]) -> None:
    """Send a request, and repeat it for a few seconds if it is refused. Then raise StepSkipped with the reason."""
    deadline = asyncio.get_running_loop().time() + _IN_USE_RETRY_S
    while True:
        try:
            await request()
        except Failure as failure:
            if failure.code not in _REFUSAL_CODES:
                raise
            if asyncio.get_running_loop().time() >= deadline:
                raise StepSkipped(str(failure)) from failure
            await asyncio.sleep(_IN_USE_RETRY_S / 4)
        else:
            return


async def _describe_quarantine(session: HostClient, port: Address) -> tuple[str, ...]:
    """Name the port's quarantine, if it has one. The errors of a test that is repeated can be its only cause."""
    try:
        quarantines = (await session.leases(repeats=True)).quarantines
    except Failure:  # the step's own failure is still reported
        return ()
    advice = f"this test may have caused that; to end it, run `holdfast quarantine release {port}`"
    return tuple(f"{port} is quarantined: {item.why}; {advice}" for item in quarantines if item.port == port)


def _describe_losses(outcome: Outcome) -> tuple[str, ...]:
    survived = {Verdict.KEPT, Verdict.REBOUND}
    return tuple(f"{function}: {verdict}" for function, verdict in outcome.verdicts.items() if verdict not in survived)


def _describe_failed_recovery(events: list[Event], before: HostState) -> tuple[str, ...]:
    """Name each driver that did not come through a recovery, and say whether a second stage followed."""
    faults: dict[str, str] = {}
    for event in events:
        closed = event.read(RecoveryClosed)
        for function, verdict in ({} if closed is None else closed.verdicts).items():
            driver = before.drivers.get(Address.parse(function))
            name = f"driver {driver} of {function}" if driver else f"{function}, which has no driver,"
            if event.cause == Cause.SECOND_STAGE and verdict is not Verdict.KEPT:
                faults[function] = f"{name} did not recover; after the second stage it is {verdict}"
            elif verdict not in {Verdict.KEPT, Verdict.REBOUND}:
                faults.setdefault(function, f"{name} did not recover: {verdict}")
    return tuple(faults.values())

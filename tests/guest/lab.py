"""Run scenarios on a guest, from the same files that run on the simulator.

A scenario's injections arrive over NATS, as they do for the simulator. Here `GuestInjector` applies them from outside
the guest, as far as QEMU supports them. All scenarios share one guest, so removed cards are reinserted before the next
one.
"""

import asyncio
import signal
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final, cast

from holdfast.services.laboratory.stack.experiment import (
    ExperimentConfig,
    ExperimentFactory,
    ObservedStack,
    StackControl,
    observe_stack,
)
from holdfast.services.laboratory.stack.subprocess_stack import CliCommandResult
from holdfast.services.machine.topology.specs import parse_error_names
from holdfast.shared.command.connection import open_session
from holdfast.shared.pcie.registers import COMMAND, Command
from holdfast.shared.protocol import Reason, make_refusal, subjects
from holdfast.shared.protocol.requests import Inject, Injected, Injection
from holdfast.shared.runtime import Request, start_tracked_task
from holdfast.shared.settings.target import BusTarget

from .guest import Guest
from .holdfast import Holdfast

_BUS_MASTER: Final = int(Command.BUS_MASTER)
CARD: Final = "virtio-rng-pci"  # in every slot at the start; reports errors


class GuestInjector:
    """Applies a scenario's injections to the guest, one at a time, because there is one connection to QEMU."""

    def __init__(self, guest: Guest, card_by_port: Mapping[str, str]) -> None:
        """`card_by_port` maps each port whose card may be removed to the card's function."""
        self._guest = guest
        self._card_by_port = card_by_port
        self.lock = asyncio.Lock()
        self._injections: set[asyncio.Task[Any]] = set()

    async def run_in_thread[T](self, work: Callable[[], T]) -> T:
        """Run a blocking operation on the guest without blocking the event loop."""
        async with self.lock:
            return await asyncio.to_thread(work)

    def inject(self, request: Request) -> None:
        """Start an injection. The reply is sent when it is done."""
        start_tracked_task(self._injections, self._inject(request))

    async def _inject(self, request: Request) -> None:
        injection = cast("Inject", request.message)
        work = self._action_for(injection)
        if work is None:
            await request.respond(make_refusal(Reason.UNSUPPORTED, f"QEMU cannot do this: {injection.what}"))
            return
        await self.run_in_thread(work)
        await request.respond(Injected(what=injection.what, target=injection.target))

    def _action_for(self, injection: Inject) -> Callable[[], object] | None:
        port = str(injection.target)
        match injection.what:
            case Injection.ERROR:
                return partial(self._inject_errors, port, injection)
            case Injection.BUTTON:
                return partial(self._guest.press_button, port)
            case Injection.REMOVE:
                return partial(self._guest.pull, port)
            case Injection.INTERRUPT_LOST:
                return lambda: None  # all are lost anyway: the kernel owns the vectors
        return None

    def _inject_errors(self, function: str, injection: Inject) -> None:
        uncorrectable, correctable = parse_error_names(injection.names)
        for _ in range(injection.count):
            if uncorrectable:
                self._guest.inject_hardware_error(function, uncorrectable)
            if correctable:
                self._guest.inject_hardware_error(function, correctable, correctable=True)

    def _is_enabled_by_driver(self, card: str) -> bool:
        """Return whether a driver is bound and has enabled bus mastering."""
        return self._guest.driver(card) is not None and bool(self._guest.config(card)[COMMAND.offset] & _BUS_MASTER)

    def insert_all_cards(self) -> None:
        """Put a card into every slot that has none."""
        for port, card in self._card_by_port.items():
            if not self._guest.cards_in(port):
                self._guest.plug(port, CARD, aer="on")
                self._guest.eventually(partial(self._is_enabled_by_driver, card), f"the driver of the card in {port}")
                # A QEMU card sends no error messages without SERR#, whatever its Device Control says (§6.2.6).
                self._guest.run(f"setpci -s {card} COMMAND=100:100")


class GuestLab:
    """Holdfast on the guest, with the interface that a scenario expects of a stack."""

    processes: Final[Mapping[str, Any]] = {}  # the guest's processes are not supervised here

    def __init__(self, holdfast: Holdfast, injector: GuestInjector) -> None:
        self._holdfast = holdfast
        self._injector = injector

    def kill(self, name: str, signal_number: int = signal.SIGKILL) -> None:
        """Send a signal to one process."""
        self._holdfast.kill(name, signal.Signals(signal_number))

    async def restart(self, name: str) -> None:
        """Restart a killed process and wait until it is ready.

        It starts on this thread, because it dies with its parent thread.
        """
        async with self._injector.lock:
            self._holdfast.start(name)

    async def run_command(self, *argv: str) -> CliCommandResult:
        """Run `holdfast` and wait for it to exit."""
        return CliCommandResult(*await asyncio.to_thread(self._holdfast.run, *argv))


def guest_lab_factory(
    holdfast: Holdfast, guest: Guest, card_by_port: Mapping[str, str], settings: Mapping[str, str]
) -> ExperimentFactory:
    """Return a factory that runs scenarios on the guest. `settings` are those that its services were started with."""

    @asynccontextmanager
    async def lab(order: ExperimentConfig) -> AsyncIterator[tuple[ObservedStack, StackControl]]:
        assert order.environment.items() <= settings.items(), "the services run already, with other settings"
        injector = GuestInjector(guest, card_by_port)
        await injector.run_in_thread(injector.insert_all_cards)
        async with open_session(BusTarget(holdfast.url, holdfast.host, order.timeout_s)) as session:
            serving = await session.bus.serve("machine", {subjects.inject(holdfast.host): (Inject, injector.inject)})
            try:
                guest_lab = GuestLab(holdfast, injector)
                async with observe_stack(session, guest_lab, order.on_event) as running:
                    yield running, guest_lab
            finally:
                await serving.close()

    return lab

"""Enable, disable and empty a slot, under the lease of a slot operation.

Every register write of this service needs that lease. It has the lowest priority, so a recovery may preempt it at any
moment (P5). Any wait under the lease then raises `FencedError` and leaves the slot as it is. The next reconcile detects
a half-finished operation from which functions are in the registry. An event that suggests the lease was lost only makes
the operation check with the fabric, whose reply is authoritative (P9).
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine
from typing import Any, Final

from holdfast.shared.decisions.effects import EffectCoroutine, run_with_effects
from holdfast.shared.pcie import Address, Function, Presence, RegisterValue, Topology, is_answered
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol import Refused
from holdfast.shared.protocol.config_access import EmitEvent, Pause, RunOperations, modify_op
from holdfast.shared.protocol.events import SlotNotReady
from holdfast.shared.protocol.fabric import Intent, Lease, LeaseList, Open, Operation, Precondition, Priority, Scope
from holdfast.shared.protocol.records import Device
from holdfast.shared.protocol.requests import Cause, ChannelState
from holdfast.shared.runtime import BusError, cancel_and_wait, current_trace_id, run_until_stopped
from holdfast.shared.runtime.ports import FencedError, LeaseHandle, RefusedError, keep_alive

from .decisions.configure import CardNotReadyError, ReadTopology, bring_up_card
from .decisions.observation import PortObservation
from .decisions.slot_control import kernel_removal_operations, power_down_slot, set_indicators_op
from .devices import DeviceTrackingActor
from .host_resources import SharedHostState

_PRESENCE_POLL_S: Final = 1.0  # between presence checks while a slow driver binds
_COMMAND_BITS_TO_CLEAR: Final = reg.Command.BUS_MASTER | reg.Command.SERR  # on a safe removal, as in Linux
_UNREQUESTED: Final = Intent()


class LeaseRefusedError(RefusedError):
    """The fabric refused to open the lease, because of a conflicting lease or by policy."""


class CardInUseError(Exception):
    """The host's kernel has not removed the card yet, because a driver or a process still uses it."""


class SlotOperationLease(LeaseHandle):
    """The open lease of a slot operation."""

    def __init__(self, host: SharedHostState, lease: Lease) -> None:
        super().__init__(lease)
        self._host = host

    async def execute(
        self, *operations: Operation, preconditions: tuple[Precondition, ...] = ()
    ) -> tuple[RegisterValue, ...]:
        """Execute the register operations atomically. Raises FencedError once the lease is lost."""
        return await self.await_while_held(self._host.fabric.execute(self, operations, preconditions))

    async def set_switched_off(self, *, off: bool) -> None:
        """Record in the fabric's ledger whether the slot is off on purpose, so that a successor knows."""
        await self.await_while_held(self._host.fabric.execute(self, (), switched_off=off))

    async def run_effects[R](self, logic: EffectCoroutine[R]) -> R:
        """Run `logic` to completion, executing its effects. Raises FencedError once the lease is lost."""
        return await run_with_effects(logic, self._execute_effect)

    async def _execute_effect(
        self, effect: RunOperations | Pause | ReadTopology | EmitEvent
    ) -> tuple[RegisterValue, ...] | float | Topology | None:
        match effect:
            case RunOperations():
                return await self.execute(*effect.operations, preconditions=effect.preconditions)
            case Pause():
                await self.await_while_held(asyncio.sleep(effect.seconds))
                return asyncio.get_running_loop().time()
            case ReadTopology():
                return await self._host.refresh_topology()
            case EmitEvent():
                self._host.context.events.publish(effect.data, effect.port, lease=self.id)
                return None

    async def await_while_held[R](self, work: Coroutine[Any, Any, R]) -> R:
        """Await `work`, or raise FencedError as soon as the lease is lost."""
        task = await run_until_stopped(self.lost.wait(), work, expected=(BusError, RefusedError, FencedError))
        if task.cancelled():
            raise FencedError(self.id, "the slot operation's lease was lost")
        return task.result()


@contextlib.asynccontextmanager
async def open_slot_lease(
    host: SharedHostState, port: Address, intent: Intent = _UNREQUESTED, overrides: tuple[str, ...] = ()
) -> AsyncIterator[SlotOperationLease]:
    """Open a slot operation on `port`, send heartbeats, and close it on exit. Raises LeaseRefusedError."""
    settings = host.context.settings
    opened = await host.fabric.open_lease(
        Open(
            id=host.new_lease_id(port),
            port=port,
            priority=Priority.SLOT_OPERATION,
            cause=Cause.SLOT_OPERATION,
            holder=settings.instance,
            scope=Scope.NO_MASK,
            heartbeat_timeout_s=settings.allowed_s,
            overrides=overrides,
            intent=intent,
            trace_id=current_trace_id.get(),
        )
    )
    if isinstance(opened, Refused):
        raise LeaseRefusedError(opened)
    lease = SlotOperationLease(host, opened.lease)
    try:
        async with keep_alive(host.fabric, lease):
            yield lease
    finally:
        # A preempted lease belongs to its successor. A lease that cannot be closed now expires.
        if not lease.lost.is_set():
            with contextlib.suppress(BusError, RefusedError, FencedError, TimeoutError):
                async with asyncio.timeout(settings.allowed_s):
                    await host.fabric.close_lease(lease)


class SlotOperations:
    """The multi-step operations on one slot: enable, disable and remove."""

    def __init__(self, slot: DeviceTrackingActor) -> None:
        self._slot = slot
        self._host = slot.host
        self._previous_topology = Topology()  # from before the last removal, for the bus numbers of the card's bridges

    @property
    def _port(self) -> Function:
        return self._host.topology.get(self._slot.port)

    async def enable_slot(self, lease: SlotOperationLease, lease_list: LeaseList, why: str) -> None:
        """Bring the card up and register its functions.

        Raises CardNotReadyError after switching the slot off again, or CardInUseError.
        """
        port = self._port
        settings = self._host.context.settings
        await self._remove_from_kernel(lease)  # any devices that the kernel still has there are the previous card's
        try:
            functions = await lease.run_effects(
                bring_up_card(
                    port,
                    self._previous_topology,
                    why,
                    link_timeout_s=settings.link_s,
                    vendor_id_timeout_s=settings.vendor_id_s,
                )
            )
            if any(function.kind.is_bridge for function in functions):
                # The earlier list lacks the closed leases of this switch's ports, which the fabric did not know then.
                # They covered the previous card, and must not be reported for this one.
                _, lease_list = await self._host.fabric.read_port_state(port.address, ())
            for function in functions:
                driver = None if function.kind.is_bridge else await self._bind_driver(lease, function)
                await self._slot.register_function(function, lease_list, driver=driver, lease=lease.id, why=why)
        except CardNotReadyError as failure:
            self._host.context.events.publish(SlotNotReady(why=str(failure)), self._slot.port, lease=lease.id)
            await self._power_down(lease, attention=reg.Indicator.ON)
            raise
        await lease.execute(*set_indicators_op(port, power=reg.Indicator.ON))

    async def _bind_driver(self, lease: SlotOperationLease, function: Function) -> str | None:
        """Bind a driver. Raises CardNotReadyError if the card is removed, as the probe may then never return."""
        await self._host.fabric.confirm_lease(lease)
        binding = asyncio.create_task(self._host.bind_driver(function.address, lease.id, lease.token))
        try:
            while True:
                await lease.await_while_held(asyncio.wait({binding}, timeout=_PRESENCE_POLL_S))
                if binding.done():
                    return binding.result()
                observation = await self._slot.read_observation(lease.id)
                is_empty = not observation.slot_view.link_up and observation.presence is Presence.ABSENT
                if is_empty and observation.are_registers_conclusive:
                    raise CardNotReadyError("the card was removed while its driver was binding")
        finally:
            await cancel_and_wait(binding)

    async def disable_slot(self, lease: SlotOperationLease, why: str, *, is_quarantined: bool) -> None:
        """Switch the slot off safely, unbinding drivers while their devices still respond, unless it is quarantined.

        Raises CardInUseError.
        """
        self._previous_topology = self._host.topology
        await self._remove_from_kernel(lease)
        for device in self._slot.devices_below():
            if not device.identity.is_bridge:
                await self._host.fabric.confirm_lease(lease)
                await self._unbind_driver(lease, device, device.channel if is_quarantined else ChannelState.NORMAL)
            function = self._host.topology.find(device.function)
            if function is not None and not (is_quarantined or self._host.topology.has_kernel):
                off = reg.Command.INTX_DISABLE
                await lease.execute(
                    modify_op(function, reg.COMMAND, mask=int(_COMMAND_BITS_TO_CLEAR | off), value=int(off))
                )
            await self._host.registry.mark_removed(device.function, lease=lease.id, why=why)
        await self._unbind_unregistered(lease)
        await self._host.registry.dismiss(self._port)
        await self._power_down(lease)

    async def remove_card(self, lease: SlotOperationLease, why: str, observation: PortObservation) -> None:
        """Remove every function below the slot, because the card is gone, replaced or without power.

        Raises CardInUseError, unless the slot is empty: then it is powered down even if its devices are in use.
        """
        self._previous_topology = self._host.topology
        try:
            await self._remove_from_kernel(lease)
        except CardInUseError:
            if observation.presence is not Presence.ABSENT:
                raise
        # Update the registry first: the removal must not wait for a driver that is stuck on a vanished device.
        endpoints = []
        for device in self._slot.devices_below():
            was_registered = await self._mark_lost(lease, device, why=why, was_pulled=observation.is_card_pulled)
            if was_registered and not device.identity.is_bridge:
                endpoints.append(device)
        await asyncio.gather(*(self._unbind_driver(lease, device, ChannelState.PERM_FAILURE) for device in endpoints))
        await self._power_down(lease)

    async def _mark_lost(self, lease: SlotOperationLease, device: Device, *, why: str, was_pulled: bool) -> bool:
        """Record a surprise removal, also if no frozen channel has recorded the outage before."""
        boot_id = self._host.working_boot_by_function.get(device.function)
        return await self._host.registry.mark_removed(
            device.function, lease=lease.id, why=why, lost_in_boot=boot_id, was_pulled=was_pulled
        )

    async def _remove_from_kernel(self, lease: SlotOperationLease) -> None:
        """On a real host, have the kernel unbind and remove the card. Raises CardInUseError if it cannot."""
        operations = kernel_removal_operations(self._port, self._host.topology)
        if operations and not all(map(is_answered, await lease.execute(*operations))):
            raise CardInUseError

    async def _unbind_driver(self, lease: SlotOperationLease, device: Device, channel: ChannelState) -> None:
        """Unbind a driver. On a real host the kernel does that itself when it removes the device."""
        if self._host.topology.has_kernel:
            return
        await lease.await_while_held(self._host.unbind_driver(device.function, lease.id, channel, lease.token))

    async def _unbind_unregistered(self, lease: SlotOperationLease) -> None:
        """Unbind the functions whose records NATS has lost (saved run `power-off-outlasts-the-registry`)."""
        if self._host.topology.has_kernel:
            return
        for function in self._host.topology.descendants(self._slot.port):
            if not function.kind.is_bridge and function.address not in self._host.known_devices.devices:
                unbind = self._host.unbind_driver(function.address, lease.id, ChannelState.PERM_FAILURE, lease.token)
                await lease.await_while_held(unbind)

    async def _power_down(self, lease: SlotOperationLease, attention: reg.Indicator | None = None) -> None:
        await lease.run_effects(power_down_slot(self._port, attention))
        await self._host.refresh_topology()

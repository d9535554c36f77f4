"""Hand-overs and the watchdog above the simulated kernel. The steps and the delays are those of a real host."""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Coroutine, Mapping
from math import inf
from typing import Any, Final, TypeAlias

from holdfast.services.fabric.linux.protect import watchdog
from holdfast.shared.handover.failure import CardFailure, FailureSample, FailureTimer
from holdfast.shared.handover.plan import KEEP_OFF_S, HandOverAction, HandOverStep, SlotFacts
from holdfast.shared.handover.progress import POLL_S, HandOverError, HandOverProgress
from holdfast.shared.pcie import Address, Function, timing
from holdfast.shared.pcie import registers as r

from .devices import KernelDeviceList, KernelPciDevice
from .pciehp import PciehpModel
from .recovery import ErrorRecoveryModel

SpawnThread: TypeAlias = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]

# Anything can happen to the slot between a reading and a step, and between two steps.
_STEP_S: Final = 0.01
_UNBIND_S: Final = 0.5
_DISK_DRIVER: Final = "nvme"
_CHANGES: Final = int(r.SlotStatus.PRESENCE_CHANGED | r.SlotStatus.LINK_STATE_CHANGED)


class HandOverModel:
    """Stands in for `handover.slot` and `handover.execute`."""

    def __init__(self, devices: KernelDeviceList, recovery: ErrorRecoveryModel, spawn_thread: SpawnThread) -> None:
        self.resumed_ports: set[Address] = set()  # the host has been suspended since they lost pciehp
        self._devices = devices
        self._recovery = recovery
        self._spawn_thread = spawn_thread

    async def run(
        self,
        slot: PciehpModel,
        action: HandOverAction,
        expected: Collection[Function],
        is_abandoned: Callable[[], bool] = lambda: False,
    ) -> None:
        """Hand a slot over. Steps that have begun are completed even if the process `is_abandoned`."""
        clock = asyncio.get_running_loop().time
        progress = HandOverProgress(action, lambda: self._recovery.may_be_recovering(slot.port), clock())
        with contextlib.suppress(HandOverError):
            while self._devices.is_registered(slot.port) and not is_abandoned():
                facts = self._read_facts(slot, expected) if self.responds(slot) else None
                if (steps := progress.advance(facts, self._list_functions(slot), clock())) is None:
                    return
                await asyncio.sleep(_STEP_S if steps else POLL_S)
                for step in steps:
                    await self._perform_step(slot, step)
                    await asyncio.sleep(_STEP_S)

    async def _perform_step(self, slot: PciehpModel, step: HandOverStep) -> None:
        match step:
            case HandOverStep.BIND:
                if slot.is_bound or not self._devices.is_registered(slot.port):
                    raise HandOverError
                slot.is_bound = slot.awaits_probe = True
                self._spawn_thread(slot.probe())
            case HandOverStep.POWER_OFF | HandOverStep.POWER_ON:
                await slot.write_power(on=step is HandOverStep.POWER_ON)
            case HandOverStep.CUT_POWER:
                slot.set_power(on=False)
                slot.set_indicator(r.Indicator.OFF)
            case HandOverStep.KEEP_OFF:
                await asyncio.sleep(KEEP_OFF_S)
            case HandOverStep.REMOVE:
                card = self._list_functions(slot)
                await asyncio.sleep(_UNBIND_S if any(device.driver for device in card) else 0.0)
                for device in reversed(card):
                    await self._devices.remove_device(device, by_holdfast=True)
            case HandOverStep.RESCAN:
                await self._devices.scan_bus(slot.port)

    def responds(self, slot: PciehpModel) -> bool:
        """Return whether the slot's port can be read."""
        return self._devices.is_registered(slot.port) and self._devices.function_responds(slot.port.address)

    def is_empty(self, slot: PciehpModel) -> bool:
        """Return whether neither a card nor a link is detected, and no reset or containment accounts for that."""
        return self.responds(slot) and not slot.has_card and (self.has_pins(slot) or not self._is_held_down(slot))

    def has_pins(self, slot: PciehpModel) -> bool:
        """Return whether presence detect is known not to follow the link."""
        control = self._devices.read_register(slot.port.address, r.SLOT_CONTROL)
        return bool(control & r.SlotControl.IN_BAND_PRESENCE_DISABLE)

    def is_drive(self, slot: PciehpModel) -> bool:
        """Return whether every function of the card has the driver nvme."""
        return all(device.driver == _DISK_DRIVER for device in self._list_functions(slot))

    def read_failure(self, slot: PciehpModel, expected: Collection[Function]) -> CardFailure | None:
        """Return the failure of a pulled card, or that of a disk whose slot shows a change."""
        port = slot.port.address
        if self.is_empty(slot):
            return CardFailure.PULLED
        is_link_active = self._devices.is_link_active(port)
        if is_link_active and not self._devices.read_register(port, r.SLOT_STATUS) & _CHANGES:
            return None
        if not self.responds(slot) or all(
            device.driver != _DISK_DRIVER for device in self._devices.devices_below(port)
        ):
            return None
        if self._is_held_down(slot):
            return CardFailure.HELD_DOWN
        if not any(self._devices.function_responds(device.address) for device in self._list_functions(slot)):
            return CardFailure.SILENT if is_link_active else CardFailure.LINK_DOWN
        return CardFailure.RESET if self._is_card_stale(slot, expected) else None

    def _is_held_down(self, slot: PciehpModel) -> bool:
        control = self._devices.read_register(slot.port.address, r.BRIDGE_CONTROL)
        return self._devices.is_contained(slot.port.address) or bool(control & r.BridgeControl.SECONDARY_BUS_RESET)

    def _list_functions(self, slot: PciehpModel) -> list[KernelPciDevice]:
        below = self._devices.devices_below(slot.port.address)
        return [device for device in below if self._devices.path_to_root(device)[1] is slot.port]

    def _read_facts(self, slot: PciehpModel, expected: Collection[Function]) -> SlotFacts:
        status = self._devices.read_register(slot.port.address, r.SLOT_STATUS)
        was_reseated = not slot.is_bound and self.has_pins(slot) and bool(status & r.SlotStatus.PRESENCE_CHANGED)
        was_reseated &= slot.port.address not in self.resumed_ports
        return SlotFacts(
            has_pciehp=slot.is_bound,
            has_devices=bool(self._list_functions(slot)),
            has_card=slot.has_card,
            has_power_controller=slot.has_power_controller,
            is_powered=slot.is_powered,
            is_stale=slot.has_card and (was_reseated or self._is_card_stale(slot, expected)),
            is_link_active=self._devices.is_link_active(slot.port.address),
            is_held_down=not self.is_empty(slot) and self._is_held_down(slot),
            is_indicator_lit=slot.is_indicator_lit,
        )

    def _is_card_stale(self, slot: PciehpModel, expected: Collection[Function]) -> bool:
        card = self._list_functions(slot)
        responding = [device for device in card if self._devices.function_responds(device.address)]
        if not responding:
            return bool(card) and not self._is_held_down(slot)
        assigned = [device for device in responding if device.function.spec.bars or device.function.spec.is_bridge]
        return any(map(self._is_replaced, expected)) or (bool(assigned) and all(map(self._is_unconfigured, assigned)))

    def _is_unconfigured(self, device: KernelPciDevice) -> bool:
        if device.function.spec.is_bridge:
            return not self._devices.read_register(device.address, r.SECONDARY_BUS)
        return self._devices.has_lost_bars(device)

    def _is_replaced(self, function: Function) -> bool:
        """Return whether another device responds at the address of a function."""
        address, read = function.address, self._devices.machine.read
        return self._devices.function_responds(address) and any(
            read(address, offset, 4) != value.to_bytes(4, "little")
            for offset, value in function.identity_dwords.items()
        )


class WatchdogModel:
    """Stands in for the watchdog process."""

    def __init__(
        self,
        slots: Mapping[Address, PciehpModel],
        recovery: ErrorRecoveryModel,
        hand_overs: HandOverModel,
        spawn_thread: SpawnThread,
    ) -> None:
        self._slots = slots
        self._recovery = recovery
        self._hand_overs = hand_overs
        self._spawn_thread = spawn_thread
        self._card_by_slot: dict[Address, Collection[Function]] = {}
        self._renewed_at = self._deadline = inf
        self.removals: dict[Address, str] = {}  # of failed disks
        self._watched_since: dict[Address, float] = {}
        self._timers: dict[Address, FailureTimer] = {}
        self.threads: dict[Address, asyncio.Task[None]] = {}

    @property
    def is_busy(self) -> bool:
        """Whether a hand-over is running."""
        return not all(thread.done() for thread in self.threads.values())

    def arm(self, slots: Mapping[Address, Collection[Function]], now: float, timeout_s: float) -> None:
        """Set the slots with their cards, and the deadline. `now` is the kernel's time."""
        self._card_by_slot = dict(sorted(slots.items(), reverse=True))
        self._watched_since = {port: self._watched_since.get(port, now) for port in slots}
        self._renewed_at, self._deadline = now, now + timeout_s

    async def run(self) -> None:
        """Hand over each slot whose card was pulled or whose disk has failed, and all slots after the deadline."""
        idle_since = inf
        while True:
            await asyncio.sleep(watchdog.POLL_INTERVAL_S)
            now = asyncio.get_running_loop().time()
            taken = {port: slot for port in self._card_by_slot if (slot := self._slots.get(port)) and not slot.is_bound}
            self._timers = {port: timer for port, timer in self._timers.items() if port in taken}
            idle_since = min(idle_since, now) if now >= self._deadline and self._recovery.is_idle else inf
            for port, slot in taken.items():
                failure = self._confirm_failure(slot, now)
                is_due = failure or (now - idle_since >= watchdog.OVERDUE_IDLE_S and port not in self._timers)
                if is_due and (port not in self.threads or self.threads[port].done()):
                    action = HandOverAction.KEEP if failure in {None, CardFailure.PULLED} else HandOverAction.REPLACE
                    if action is HandOverAction.REPLACE:
                        self.removals[port] = str(failure)
                    hand_over = self._hand_overs.run(slot, action, self._card_by_slot[port])
                    self.threads[port] = self._spawn_thread(hand_over)

    def _confirm_failure(self, slot: PciehpModel, now: float) -> CardFailure | None:
        port, model = slot.port.address, self._hand_overs
        if (failure := model.read_failure(slot, self._card_by_slot[port])) is None:
            self._timers.pop(port, None)
            return None
        is_late = now - self._renewed_at > watchdog.LATE_RENEWAL_S
        is_recovering = self._recovery.may_be_recovering(slot.port)
        sample = FailureSample(failure, is_recovering, model.has_pins(slot), model.is_drive(slot), is_late)
        timer = self._timers.setdefault(port, FailureTimer(now, self._watched_since[port]))
        return failure if timer.is_due(sample, now, timing.REMOVAL_GRACE_S) else None

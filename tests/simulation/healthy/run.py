"""Play a life on the simulated kernel. Any removal, power cycle or lost driver is a violation.

There is one exemption. A drive in a slot without pins is removed if its port stays contained for 4 s, as pciehp removes
it, because it could have been swapped (row K25). So is a switch with drives in its bays. Such a life must pass with
pins and without the rule for bays, and have such a containment.

Two things are never played, because Linux alone would lose the card and Holdfast does not claim to keep it: two resets
of one card at once, and an error in a slot that is not protected. A happening waits until neither applies.
"""

import asyncio
import contextlib
from functools import partial
from itertools import count
from unittest import mock

import msgspec

from holdfast.services.laboratory.simulation.generator.kernel_run import KernelModeRun
from holdfast.services.laboratory.simulation.generator.plan import OperatorRequest
from holdfast.services.laboratory.simulation.kernel.devices import wait_until
from holdfast.services.laboratory.simulation.kernel.sysfs import SimulatedSysfsSlot
from holdfast.services.laboratory.simulation.simulate import SimulationCrashError, run_in_virtual_time
from holdfast.services.laboratory.simulation.violation import Harm, Violation, sort_harm_first
from holdfast.services.machine.functions.hang import Cure, Hang, HangSymptom
from holdfast.shared.handover.drive_place import DrivePlace
from holdfast.shared.handover.verdict import CARD_TABLE, LINK_RECOVERY_S
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.events import DeviceRemoved, RecoveryClosed
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.requests import HoldDriverPolicy, Inject, Injection
from holdfast.shared.runtime import timeouts

from .life import ACCELERATOR, ERRORS, NIC, Happening, Kind

_LINK_TIMEOUT_S = 2.0  # pcie_wait_for_link_delay() waits 1 s, and pcie_failed_link_retrain() another
_SLOW_RESTART_S = 20.0  # of a NIC; longer than hotplug waits for a silent card after an unexplained event
_INITIALIZATION_S = 0.3  # of a card by its driver, as in the kernel model
_MAX_WAIT_S = 100.0
_SAMPLE_S = 0.05
_MAY_BE_SWAPPED = next(row.explanation for row in CARD_TABLE.rows if row.name == "K25")


class _RecordedRemovals(dict):
    """The watchdog's reasons for its removals. `reasons` also has those that the fabric has deleted."""

    def __init__(self):
        self.reasons = []

    def __setitem__(self, port, reason):
        super().__setitem__(port, reason)
        self.reasons.append(reason)


class HealthyRun(KernelModeRun):
    def __init__(self, loop, life):
        super().__init__(loop, life.plan)
        self._devices = self._kernel.devices
        self._kernel.has_kprobes = life.has_kprobes
        self._devices.link_timeout_s, self._devices.completion_timeout_s = _LINK_TIMEOUT_S, life.completion_timeout_s
        self._first_devices = dict(self._devices.by_address)
        self._busy, self._rebound_on_request = set(), set()
        self._restart_lock = asyncio.Lock()
        self.played = []
        self._removals = self._kernel._watchdog.removals = _RecordedRemovals()

    async def run(self):
        others = await super().run()
        return [
            *self._list_losses(),
            *(Violation(Harm.LOST_CARD, reason) for reason in self._removals.reasons),
            *others,
        ]

    async def run_with_long_containment(self):
        """Like `run`, but it is also a violation if no port stays contained for as long as pciehp waits."""
        ports = [item.function for item in self._first_devices.values() if item.function.caps.dpc]

        async def wait_for_long_containment():
            released_at = dict.fromkeys(ports, self.loop.now)
            while self.loop.now - min(released_at.values()) < LINK_RECOVERY_S - 2 * _SAMPLE_S:
                await asyncio.sleep(_SAMPLE_S)
                released = (port for port in ports if not port.get_register(r.DPC_STATUS) & r.DpcStatus.TRIGGER)
                released_at |= dict.fromkeys(released, self.loop.now)

        watch = asyncio.create_task(wait_for_long_containment())
        violations = await self.run()
        return (
            violations
            + [Violation(Harm.LOST_CARD, "row K25 has removed a drive without a long containment")] * watch.cancel()
        )

    def _list_losses(self):
        for address, device in self._first_devices.items():
            if device.removing:
                yield Violation(Harm.LOST_CARD, f"{address} was removed")
            elif self._host.machine.board.find_function(address) is not device.function:
                yield Violation(Harm.LOST_CARD, f"{address} was power-cycled")
            elif device.function.spec.driver and (
                device.driver is None
                or (self._devices.bind_count_by_address[address] and address not in self._rebound_on_request)
            ):
                yield Violation(Harm.LOST_CARD, f"{address} has lost its driver")
        for event in self.iter_events():
            if removal := event.read(DeviceRemoved):
                yield Violation(Harm.FALSE_RESULT, f"{removal.function} was reported as removed: {removal.why}")
            if (closed := event.read(RecoveryClosed)) and {Verdict.REPLACED, Verdict.REMOVED} & {
                *closed.verdicts.values()
            }:
                yield Violation(
                    Harm.FALSE_RESULT,
                    f"a {event.cause} of {event.port} ended with {'/'.join(closed.verdicts.values())}",
                )

    async def _list_unsettled_conditions(self):
        if any(self._list_losses()) and not self._kernel.unbound_drivers:  # otherwise a reset has yet to bind them
            return []  # nothing can undo that
        stale = [
            Violation(Harm.FALSE_RESULT, f"the registry lacks the new firmware of {address}")
            for address, record in (await self._read_host_state()).registry.items()
            if not record.identity.is_bridge
            if (record.identity.revision, record.identity.subsystem) != self._read_firmware(address)
        ]
        return stale or await super()._list_unsettled_conditions()

    def _read_firmware(self, address):
        function = self._first_devices[address].function
        return function.get_register(r.REVISION_AND_CLASS) & 0xFF, function.get_register(r.SUBSYSTEM)

    async def _perform_action(self, action):
        if not isinstance(action, Happening):
            await super()._perform_action(action)
            return
        await asyncio.sleep(action.at)
        if action.kind is Kind.RESTART:
            async with self._restart_lock:  # a second SIGTERM would end this very process
                self.played.append((self.loop.now, action))
                await self._restart_services(action.share)
            return
        card = self._first_devices[action.card]
        port = self._find_affected_port(action.kind, card)
        affected = {port, *(device.address for device in self._devices.devices_below(port))}
        if await wait_until(partial(self._may_begin, action.kind, affected), _MAX_WAIT_S) and not card.removing:
            self._busy |= affected
            self.played.append((self.loop.now, action))
            await self._play(action, card, port)
            for _ in range(action.times - 1):
                if self._are_protected(affected):
                    await self._play(action, card, port)
            self._busy -= affected

    def _find_affected_port(self, kind, card):
        port, root = card.function.parent, card.function.topmost_function
        is_contained_above = kind is Kind.FATAL_ERROR and not port.get_register(r.DPC_CONTROL)
        return (root if kind is Kind.DPC_ABOVE or is_contained_above else port).address

    def _may_begin(self, kind, affected):
        is_free = affected.isdisjoint(self._busy | self._host.leased_ports())
        # pciehp also removes a card whose presence changes after the reset that it has ignored.
        is_lost_by_pciehp = kind in {Kind.SYSFS_RESET, Kind.DRIVER_RESET} and self._has_late_presence(affected)
        needs_protection = kind in ERRORS or is_lost_by_pciehp
        if kind in ERRORS and not affected.isdisjoint(self._kernel.unbound_drivers):
            return False  # an outage has interrupted a reset, and the kernel cannot recover a card without its driver
        return is_free and (not needs_protection or self._are_protected(affected))

    def _has_late_presence(self, ports):
        specs = (slot.port.function.spec.slot for address, slot in self._kernel.slots.items() if address in ports)
        return any(spec.in_band_return_s or spec.in_band_drop_s for spec in specs)

    def _are_protected(self, ports):
        return not any(slot.is_bound for address, slot in self._kernel.slots.items() if address in ports)

    async def _play(self, action, card, port):
        functions = self._devices.devices_below(card.function.parent.address)
        match action.kind:
            case Kind.DPC | Kind.DPC_ABOVE:
                await self._recover(port, Inject(what=Injection.DPC, target=port, reason="uncorrectable"))
            case Kind.FATAL_ERROR:
                await self._recover(port, Inject(what=Injection.ERROR, target=card.address, names=("MalfTLP",)))
            case Kind.LIVE_FIRMWARE:
                _activate_firmware(functions, action.share)
            case Kind.STAGED_FIRMWARE:
                self._kernel.spawn_thread(_activate_at_next_reset(functions, action.share))
            case Kind.SYSFS_RESET:
                await self._kernel.spawn_thread(self._kernel.driver_core.reset_function(card))
                card.set_up()
            case Kind.DRIVER_RESET:
                await self._kernel.spawn_thread(self._reset_by_driver(card, action.share))
                await asyncio.sleep(_INITIALIZATION_S)
            case Kind.HOLD:
                await self._request(port, operation="hold", target=port, drivers=HoldDriverPolicy.KEEP)
            case Kind.RESET:
                self._rebound_on_request |= {function.address for function in functions}
                await self._request(port, operation="reset", target=card.address)

    async def _request(self, port, **fields):
        await self._perform_request(OperatorRequest(at=0.0, **fields))
        for _ in range(2):  # a service that is frozen executes the request later
            await wait_until(lambda: all(map(self._is_running, ("fabric", "coordinator"))), _MAX_WAIT_S)
            await asyncio.sleep(0.2)
            await wait_until(lambda: port not in self._host.leased_ports(), _MAX_WAIT_S)

    async def _recover(self, port, inject):
        recovery = self._kernel.recovery
        before = len(recovery.finished)
        ports = {port, *(device.address for device in self._devices.devices_below(port))}
        if await self._inject(inject):
            await asyncio.sleep(0.1)
            await wait_until(lambda: recovery.is_idle or any(item.port in ports for item in recovery.finished[before:]))

    async def _reset_by_driver(self, card, share):
        """None of these takes the kernel's lock, so config reads do not wait for them."""
        devices, port = self._devices, card.function.parent
        if card.driver == NIC:  # a firmware recovery, during which it reads all ones
            port.port.hang = Hang(HangSymptom.ALL_ONES, Cure.NEVER)
            await asyncio.sleep(_SLOW_RESTART_S if share > 0.9 else 5 * share)
            port.port.hang = None
            return
        if card.driver == ACCELERATOR:  # XRT disables the hotplug interrupt, and resets the bus
            async with self._kernel.slots[port.address].ignoring_link_changes():
                await devices.reset_secondary_bus(port.address)
                await asyncio.sleep(1 + 3 * share)
                await wait_until(partial(devices.function_responds, card.address), _MAX_WAIT_S)
                if (bounce_s := port.link_spec.bounce_s) is not None:  # a drop after the restore would break the card
                    await asyncio.sleep(bounce_s)
                    await wait_until(partial(devices.function_responds, card.address), _MAX_WAIT_S)
        elif card.function.spec.flr:  # nvme's last resort; pci_dev_wait() doubles its pause
            await self._kernel.driver_core.reset_by_flr(card)
            for exponent in count():
                if devices.function_responds(card.address) or card.removing:
                    break
                await asyncio.sleep(2**exponent / 1000)
        devices.restore_config_space(card.address)
        card.set_up()

    async def _restart_services(self, share):
        for service in reversed(self._host.services):
            await self._host.processes[service].stop(timeouts.PROCESS_SHUTDOWN_S)
        await asyncio.sleep(3 * share)
        for service in self._host.services:
            if self._host.processes[service].exit_code is not None:
                self._host.launch_service(service)


def _activate_firmware(devices, share):
    registers = (*((r.REVISION_AND_CLASS,) if share < 0.8 else ()), *((r.SUBSYSTEM,) if share > 0.6 else ()))
    for device in devices:
        for register in registers:
            device.function.set_register(register, device.function.get_register(register) + 1)


async def _activate_at_next_reset(devices, share):
    space = devices[0].function.config_space
    before = space.reset_count
    if await wait_until(lambda: space.reset_count != before, _MAX_WAIT_S):
        _activate_firmware(devices, share)


def live(life, on_end=lambda _: None):
    """Return the violations. `on_end` is called with the run."""
    violations = _live_once(life, on_end, HealthyRun.run)
    # A crash must not go unreported because the second run lacks it.
    if Violation(Harm.LOST_CARD, _MAY_BE_SWAPPED) not in violations or violations[0].harm is Harm.UNKNOWN:
        return violations
    tables = [
        table | {"slot": table["slot"] | {"presence_pins": True}} if "slot" in table else table
        for table in life.plan.topology
    ]
    with_pins = msgspec.structs.replace(life, plan=msgspec.structs.replace(life.plan, topology=tuple(tables)))
    with mock.patch.object(SimulatedSysfsSlot, "locate_drives", return_value=DrivePlace.ON_CARD):
        return _live_once(with_pins, on_end, HealthyRun.run_with_long_containment)


def _live_once(life, on_end, play):
    violations = []

    async def run(loop):
        healthy = HealthyRun(loop, life)
        with contextlib.ExitStack() as stack:
            stack.callback(on_end, healthy)
            violations.extend(await play(healthy))

    try:
        run_in_virtual_time(run, seed=life.plan.seed)
    except SimulationCrashError as error:
        violations[:0] = error.violations
    return sort_harm_first(violations)


def shrink(life):
    """Return a life that has a violation without the actions that it does not need for one. Harm stays harm."""
    is_harm = live(life)[0].is_harm
    for action in life.plan.actions[::-1]:
        plan = msgspec.structs.replace(
            life.plan, actions=tuple(item for item in life.plan.actions if item is not action)
        )
        shorter = msgspec.structs.replace(life, plan=plan)
        if any(found.is_harm or not is_harm for found in live(shorter)):
            life = shorter
    return life

"""Play a case, and require a card that is as usable as one that hotplug alone has enumerated."""

import asyncio
import contextvars
import traceback
from itertools import count, pairwise

from holdfast.services.laboratory.simulation.simulate import run_in_virtual_time
from holdfast.services.machine.topology.loader import parse_topology
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.client._outcome import RecoveryEventBuffer, wait_for_outcome
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.events import RecoveryProgress, RecoveryVote
from holdfast.shared.protocol.fabric import ClientHeartbeat, HeartbeatReply, Mode, hash_client_key
from holdfast.shared.protocol.requests import AcceptReply, Hold, HoldDriverPolicy, ReleaseHold, Reset, ResetMethod
from holdfast.shared.runtime import observe_failpoints
from tests.simulation.escalation.rig import CARD, SETTLE_S, start_rig

from .cases import SLOTS, generate_case
from .traits import add_registers, apply_traits

DRIVER_TIMEOUT_S = 60


def _list_specs(case):
    return tuple(spec for spec in parse_topology(case.make_seat(case.new).topology).functions if spec.address.bus == 3)


def _list_kernel_functions(rig):
    return {address for address in (rig.kernel.devices.by_address if rig.kernel else ()) if address.bus == 3}


def list_faults(rig, address_offset=0, may_be_unlisted=()):
    """Yield why the card is not usable, from the simulated hardware and kernel alone."""
    port, ranges = rig.port.function, []
    base, limit = (port.get_register(row) << 16 for row in (r.MEMORY_BASE, r.MEMORY_LIMIT))
    functions = [function for function in port.children if function.exists]
    for address in sorted(_list_kernel_functions(rig) - {function.address for function in functions}):
        yield f"the kernel lists {address}, which does not exist"
    for function in functions:
        if function.address in may_be_unlisted and function.address not in _list_kernel_functions(rig):
            continue
        own = [(function.get_register(bar), size) for bar, size in zip(r.BAR, function.spec.bars, strict=False)]
        ranges += own
        if not function.get_register(r.COMMAND) & r.Command.MEMORY_SPACE:
            yield f"{function.address} does not decode"
        if not all(base <= start and start + size <= limit + 0x10_0000 for start, size in own):
            yield f"{function.address} has a BAR outside its port's window"
        device = rig.kernel and rig.kernel.devices.by_address.get(function.address)
        if not (
            device and device.driver
            if rig.kernel
            else rig.host.machine.board.drivers.bound_drivers.get(function.address)
        ):
            yield f"{function.address} has no driver"
        elif device and any(
            a + address_offset != b or size > known
            for (a, size), (b, known) in zip(own, device.resources, strict=False)
        ):
            yield f"the kernel maps {device.resources} of {function.address}, which decodes {own}"
    if any(start + size > following for (start, size), (following, _) in pairwise(sorted(ranges))):
        yield "BARs overlap"


async def works_with_hotplug_alone(case):
    case = case._replace(slot=SLOTS[1])
    async with start_rig(case.make_seat(case.old), case.mode) as rig:
        rig.inject("remove", rig.seat.port)
        await asyncio.sleep(8)
        rig.port.card = _list_specs(case)
        rig.inject("insert", rig.seat.port)
        await asyncio.sleep(8)
        return not any(list_faults(rig))


class Update:
    """Activates the new image of a case, and watches the writes that follow."""

    def __init__(self, rig, case):
        self.rig, self.case, self.client = rig, case, rig.connect()
        self.bad_writes, self._points, self.is_loaded = [], None, False
        self._context = contextvars.copy_context()
        rig.host.on_write = self._on_write

    def _load_image(self):
        port = self.rig.port
        before = {function.address: function for function in port.function.children}
        port.insert_card(_list_specs(self.case))
        add_registers(port.function.children[0], self.case.traits)
        for index, function in enumerate(port.function.children):
            if (same := before.get(function.address)) is not None:  # the kernel model refers to that object
                vars(same).update(vars(function))
                port.function.children[index] = same
        port.link.attach_far_end((child, child.link_spec) for child in port.function.children)
        self._points, self.is_loaded = count(), True

    def _load_before_kernel_restores(self):
        devices = self.rig.kernel.devices

        async def load(address):
            del devices.wait_device_ready
            self._load_image()
            return await devices.wait_device_ready(address)

        devices.wait_device_ready = load

    def _on_write(self, address, offset, data):
        function = self.rig.find(str(address))
        if self._points is None and self.rig.port.function.is_secondary_bus_in_reset:
            self._load_image()
        is_sizing = data == b"\xff" * 4 and offset in {bar.offset for bar in r.BAR}
        if is_sizing and function and function.get_register(r.COMMAND) & r.Command.MEMORY_SPACE:
            self.bad_writes.append(f"{address} was sized while it decoded")
        self._on_point("write")

    def _on_point(self, _name):
        if self._points is not None and next(self._points) == self.case.kill_at and self.case.victim:
            host, victim = self.rig.host, self.case.victim
            self._context.run(self.rig.loop.call_later, 1.0, host.launch_service, victim)
            self.rig.stack.kill(victim)

    async def _request(self, name, message, reply=AcceptReply):
        return await self.client.bus.request(f"pcie.{self.rig.stack.host}.{name}", message, reply, timeout_s=5.0)

    async def run(self):
        with observe_failpoints(self._on_point):
            return await self._run()

    async def _reload(self):
        self.rig.inject("link_flap", self.rig.seat.port, for_s=0.5)
        self._load_image()
        self._points = None
        await asyncio.sleep(1)

    async def _run_tool(self, operation):
        await self._reload()
        devices, port = self.rig.kernel and self.rig.kernel.devices, self.rig.port.function.address
        if operation == "restore":
            for device in devices.devices_below(port):
                devices.restore_config_space(device.address)
        if operation.startswith("rescan"):
            for device in devices.devices_below(port):
                await devices.remove_device(device, by_holdfast=False)
            await devices.scan_bus(devices.by_address[port])
            await asyncio.sleep(1)
        if operation == "rescan_and_reset":
            await self._reload()
        self._points = count()

    async def _run(self):
        port, operation = self.rig.port.function.address, self.case.operation
        reset = {"function": Address.parse(CARD), "method": ResetMethod.BUS, "whole_subtree": True}
        if operation == "kernel_reset":
            self._load_before_kernel_restores()
            reset["method"] = ResetMethod.KERNEL
        if operation in {"reset", "kernel_reset"}:
            lease = (await self._request("reset", Reset(**reset))).lease
        else:
            drivers = HoldDriverPolicy.KEEP if operation == "keep" else HoldDriverPolicy.UNBIND
            lease = (await self._request("hold", Hold(port=port, client=hash_client_key("key"), drivers=drivers))).lease
            await self._request(
                "fabric.operator.beat", ClientHeartbeat(lease=lease, key="key", timeout_s=200.0), HeartbeatReply
            )
            await asyncio.sleep(2)
            if operation != "keep" and self.case.traits.unbind_s:
                await asyncio.sleep(DRIVER_TIMEOUT_S)  # the client starts no tool under a driver that is still bound
            elif operation == "reset_in_hold":
                await self._request("reset", Reset(**reset, lease=lease, key="key"))
                await asyncio.sleep(100)
            else:
                await self._run_tool(operation)
            self._points = None if operation == "reset_in_hold" else self._points
            await self._request("release", ReleaseHold(lease=lease, key="key"))
        self.client.timeout_s = 300
        async with RecoveryEventBuffer(self.client) as watcher:
            await wait_for_outcome(self.client, port, lease, watcher)
            await asyncio.sleep(SETTLE_S)
            return await wait_for_outcome(self.client, port, lease, watcher)


async def _remove_function(rig, number):
    """Remove a function as an operator would, and return its address."""
    address = Address(0, 3, 0, number)
    await rig.kernel.devices.remove_device(rig.kernel.devices.by_address[address], by_holdfast=False)
    await asyncio.sleep(SETTLE_S)
    return address


def _list_shared(case):
    """Return the old and new fields of the functions that the kernel has before the update, and the card after it."""
    numbers = (number for number in range(min(len(case.old), len(case.new))) if not 0 < number == case.traits.removed)
    return [(case.old[number], case.new[number]) for number in numbers]


def _is_unchanged(case):
    """Return whether those functions are unchanged. A card with a single function says so in its header."""
    has_same_header = (len(case.old) > 1) == (len(case.new) > 1)
    return has_same_header and all(old == new for old, new in _list_shared(case))


async def check_update(case, *, fits):
    traits = case.traits
    async with start_rig(case.make_seat(case.old), case.mode, lambda rig: apply_traits(rig, traits)) as rig:
        removed = [await _remove_function(rig, traits.removed)] if traits.removed else []
        devices = rig.kernel.devices.by_address if rig.kernel else {}
        before, update = dict(devices), Update(rig, case)
        outcome = await update.run()
        await asyncio.sleep(traits.unbind_s)
        lines = [item.why for event in rig.bench.events() if (item := event.read(RecoveryProgress)) and item.why]
        assert not update.bad_writes, update.bad_writes
        await rig.assert_nothing_is_masked()
        assert rig.find("0000:04:00.0").config_space.reset_count == rig._neighbour[1]
        is_late = any(not vote.answered for event in rig.bench.events() if (vote := event.read(RecoveryVote)))
        if is_late:  # the result was reported before the unbind had ended
            assert traits.unbind_s, "a driver has waited for a card that was reset without its knowledge"
        elif fits:
            _check_result(rig, case, outcome, lines, before)
        else:
            assert outcome.exit_code is ExitCode.FAILED, outcome
            assert any("address" in line for line in lines), lines
            assert "BAR" in str(problems := await rig.list_problems()), problems
        if fits or (is_late and not update.is_loaded):
            await _check_final_state(rig, case, update.client, removed)
        return outcome, lines


def _check_result(rig, case, outcome, lines, before):
    assert "slot_power" not in rig.steps, "the slot was power-cycled"
    numbers = set(range(len(case.new), len(case.old))) - {case.traits.removed}
    gone = {f"0000:03:00.{number}" for number in numbers}
    others = {verdict for function, verdict in outcome.verdicts.items() if function not in gone}
    allowed = {"kept", "rebound"}
    if case.operation == "keep" and not _is_unchanged(case):
        allowed.add("replaced")
    assert others <= allowed, outcome
    assert {outcome.verdicts.get(function, "removed") for function in gone} <= {"removed"}, outcome
    if case.operation.startswith("rescan"):  # the tool has enumerated it
        return
    assert any("layout has changed" in line for line in lines) != _is_unchanged(case), lines
    assert all(function in str(lines) for function in gone), "a function that is gone was not named"
    devices = rig.kernel.devices.by_address if rig.kernel else {}
    staying = [address for address in before if address.bus == 3 and str(address) not in gone]
    kept = [address for address in staying if devices.get(address) is before[address]]
    if _is_unchanged(case):
        assert kept == staying, "an unchanged function was enumerated again"
        assert {outcome.verdicts[function] for function in gone} <= {"removed"}, outcome
    elif case.operation != "keep":
        assert not kept, "the kernel has not enumerated the card again"


async def _check_final_state(rig, case, client, removed):
    assert not (faults := [*list_faults(rig, case.traits.address_offset, removed)]), faults
    records = (await client.devices()).values()
    registered = {record.function for record in records if record.present and record.function.bus == 3}
    existing = {function.address for function in rig.port.function.children if function.exists}
    assert existing - set(removed) <= registered <= existing, registered
    assert not (problems := await rig.list_problems()), problems


def _has_invisible_change(case):
    """Return whether a 32-bit BAR is added under a driver that stays bound.

    Such a BAR reads exactly like one that the kernel has forgotten.
    """
    has_added_bar = any(len(new["bars"]) > len(old["bars"]) for old, new in _list_shared(case))
    return has_added_bar and case.operation == "keep" and case.mode is not Mode.OWN


def play(case):
    """Return the outcome and its messages. Raises AssertionError."""
    if _has_invisible_change(case):
        case = case._replace(operation="unbind")
    fits = run_in_virtual_time(lambda _: works_with_hotplug_alone(case))
    return run_in_virtual_time(lambda _: check_update(case, fits=fits))


def describe_failure(seed):
    case = generate_case(seed)
    try:
        play(case)
    except Exception:  # noqa: BLE001
        return f"seed {seed}: {case.mode} {case[3:]}: {traceback.format_exc(limit=-1, chain=False)}"
    return ""

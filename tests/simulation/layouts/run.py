"""Play a case, and require a card that is as usable as one that hotplug alone has enumerated."""

import asyncio
import contextvars
import traceback
from itertools import count, pairwise

from holdfast.services.laboratory.simulation.simulate import run_in_virtual_time
from holdfast.services.machine.topology.loader import parse_topology
from holdfast.shared.client._outcome import RecoveryEventBuffer, wait_for_outcome
from holdfast.shared.failures import ExitCode
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol.events import RecoveryProgress
from holdfast.shared.protocol.fabric import ClientHeartbeat, HeartbeatReply, hash_client_key
from holdfast.shared.protocol.requests import AcceptReply, Hold, HoldDriverPolicy, ReleaseHold, Reset, ResetMethod
from holdfast.shared.runtime import observe_failpoints
from tests.simulation.escalation.rig import CARD, SETTLE_S, start_rig

from .cases import SLOTS, generate_case


def _list_specs(case):
    return tuple(spec for spec in parse_topology(case.make_seat(case.new).topology).functions if spec.address.bus == 3)


def list_faults(rig):
    """Yield why the card is not usable, from the simulated hardware and kernel alone."""
    port, ranges = rig.port.function, []
    base, limit = (port.get_register(row) << 16 for row in (r.MEMORY_BASE, r.MEMORY_LIMIT))
    for function in port.children:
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
            a != b or size > known for (a, size), (b, known) in zip(own, device.resources, strict=False)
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
        self.bad_writes, self._points = [], None
        self._context = contextvars.copy_context()
        rig.host.on_write = self._on_write

    def _load_image(self):
        port = self.rig.port
        before = {function.address: function for function in port.function.children}
        port.insert_card(_list_specs(self.case))
        for index, function in enumerate(port.function.children):
            if (same := before.get(function.address)) is not None:  # the kernel model refers to that object
                vars(same).update(vars(function))
                port.function.children[index] = same
        port.link.attach_far_end((child, child.link_spec) for child in port.function.children)
        self._points = count()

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
            if operation == "reset_in_hold":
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


async def check_update(case, *, fits):
    async with start_rig(case.make_seat(case.old), case.mode) as rig:
        devices = rig.kernel.devices.by_address if rig.kernel else {}
        before, update = dict(devices), Update(rig, case)
        outcome = await update.run()
        lines = [item.why for event in rig.bench.events() if (item := event.read(RecoveryProgress)) and item.why]
        assert not update.bad_writes, update.bad_writes
        await rig.assert_nothing_is_masked()
        assert rig.find("0000:04:00.0").config_space.reset_count == rig._neighbour[1]
        if not fits:
            assert outcome.exit_code is ExitCode.FAILED, outcome
            assert any("no address space" in line for line in lines), lines
            assert "BAR" in str(problems := await rig.list_problems()), problems
            return outcome, lines
        assert not (faults := [*list_faults(rig)]), (faults, outcome)
        assert "slot_power" not in rig.steps, "the slot was power-cycled"
        assert outcome.exit_code in {ExitCode.OK, *[ExitCode.REPLACED] * (case.operation == "keep")}, outcome
        if case.operation.startswith("rescan"):  # the tool has enumerated it
            return outcome, lines
        assert any("layout has changed" in line for line in lines) == (case.old != case.new), lines
        kept = [address for address in before if address.bus == 3 and devices.get(address) is before[address]]
        if case.old == case.new:
            assert (devices, outcome.exit_code) == (before, ExitCode.OK), "an unchanged card was enumerated again"
        elif case.operation != "keep":
            assert not kept, "the kernel has not enumerated the card again"
        registered = {
            item.function
            for item in (await update.client.devices()).values()
            if item.present and item.function.bus == 3
        }
        assert registered == {function.address for function in rig.port.function.children}, registered
        assert not (problems := await rig.list_problems()), problems
        return outcome, lines


def play(case):
    """Return the outcome and its messages. Raises AssertionError."""
    fits = run_in_virtual_time(lambda _: works_with_hotplug_alone(case))
    return run_in_virtual_time(lambda _: check_update(case, fits=fits))


def describe_failure(seed):
    case = generate_case(seed)
    try:
        play(case)
    except Exception:  # noqa: BLE001
        return f"seed {seed}: {case.mode} {case[3:]}: {traceback.format_exc(limit=-1, chain=False)}"
    return ""

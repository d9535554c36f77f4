"""Execute register operations: convert bytes to values or NO_ANSWER, and issue one hotplug command at a time.

Only the fabric handles Command Completed. A port that reports it accepts the next command only after the previous one
has completed (PCIe r6.2 §6.7.3.2). So before a write to Slot Control the fabric waits for it, until at most
COMMAND_COMPLETED_MAX_S after the previous command, and clears it. Masking is such a command too. This module waits for
nothing else (P5).
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import structlog

from holdfast.shared.base.backoff import Backoff
from holdfast.shared.handover.plan import HandOverAction
from holdfast.shared.pcie import (
    NO_ANSWER,
    NO_DEVICE,
    Address,
    Fence,
    Function,
    Incarnation,
    RegisterValue,
    Topology,
    all_ones,
    find_msi_x_table,
    is_answered,
    registers,
    timing,
)
from holdfast.shared.pcie.registers import HEADER_TYPE, SLOT_STATUS, VENDOR_ID, HeaderType, SlotCapabilities, SlotStatus
from holdfast.shared.protocol.fabric import KERNEL_VERBS, WRITE_VERBS, Operation, PortService, Verb
from holdfast.shared.recovery import is_ready_response

from .fence import make_fence
from .interface import ConfigSpan, ConfigWrite, Hardware
from .register_bits import affects_only_reporting, clears_slot_events, rw1c_bits_at, writes_slot_control
from .vectors import STATUS_REGISTER_BY_SERVICE

_MAX_COMPLETION_POLL_S: Final = 0.01  # as Linux pcie_poll_cmd; most commands finish sooner, and the fabric waits
_SINGLE_BYTE: Final = 1
_ALL_ONES: Final = b"\xff"
_DWORD_BYTES: Final = 4  # no access crosses a dword boundary (§2.2.7)
_PORT_SERVICE_VERBS: Final = KERNEL_VERBS - {Verb.REMOVE, Verb.RESCAN}
_NOT_FENCED: Final[Mapping[Address, Incarnation]] = {}

_log = structlog.get_logger()


class RegisterAccessor:
    """Typed register access on top of Hardware. It converts bytes to values, or to NO_ANSWER."""

    def __init__(self, hardware: Hardware) -> None:
        self._hardware = hardware
        # The loop time of the last command to each slot that reports completion. A slot is removed when its command has
        # completed. For a slot that is not in `_tracked_slots` the time is unknown, and the start of the fabric is
        # assumed.
        self._command_time_by_slot: dict[Address, float] = {}
        self._tracked_slots: set[Address] = set()
        self._started_at = asyncio.get_running_loop().time()

    async def execute_operations(
        self, operations: Iterable[Operation], topology: Topology, expected: Mapping[Address, Incarnation] = _NOT_FENCED
    ) -> tuple[RegisterValue, ...]:
        """Execute operations other than ENUMERATE in order. Return each value read or written, or NO_ANSWER.

        `expected`: the incarnations of the open leases. Raises StaleDevice at an operation that would reach another.
        """
        values: list[RegisterValue] = []
        for batch in _batch_operations(operations, topology):
            first = batch[0]
            if first.verb is Verb.READ:
                values += await self.read_registers(
                    ConfigSpan(access.function, access.offset, access.width) for access in batch
                )
            elif first.verb in KERNEL_VERBS:
                values += await asyncio.gather(
                    *(self._execute_kernel_operation(step, topology, expected) for step in batch)
                )
            elif topology.locked_down:  # the kernel would refuse each write, and log that
                values += [NO_ANSWER] * len(batch)
            else:
                fences = [self._allow_for_removals(make_fence(access, topology, expected)) for access in batch]
                values += await self._write_batch([(topology.get(access.function), access) for access in batch], fences)
        return tuple(values)

    def _allow_for_removals(self, fence: Fence) -> Fence:
        """Return the fence of a link reset, in which a function that the kernel has removed only has to stay absent."""
        if len(fence) <= 1:
            return fence
        listed = self._hardware.kernel.read_inodes(function for function, _ in fence)
        return (fence[0], *((function, inode if function in listed else NO_DEVICE) for function, inode in fence[1:]))

    async def _write_batch(
        self, writes: Sequence[tuple[Function, Operation]], fences: Sequence[Fence]
    ) -> list[RegisterValue]:
        """Write to distinct registers. Return each value passed to the hardware, which may drop it, or NO_ANSWER."""
        functions = tuple({function.address: function for function, _ in writes}.values())
        for slot in {port.address: port for port, write in writes if writes_slot_control(port, write)}.values():
            await self._await_command_completed(slot)
        presence = (
            ConfigSpan(function.address, function.probe_register.offset, function.probe_register.width)
            for function in functions
        )
        read_values = await self.read_registers(
            (*presence, *(ConfigSpan(write.function, write.offset, write.width) for _, write in writes))
        )
        responding = {
            function.address
            for function, answer in zip(functions, read_values, strict=False)
            if is_ready_response(answer)
        }
        values = [
            _value_to_write(function, write, before) if function.address in responding else NO_ANSWER
            for (function, write), before in zip(writes, read_values[len(functions) :], strict=True)
        ]
        raw_writes = [
            ConfigWrite(write.function, write.offset, value.to_bytes(write.width, "little"), fence)
            for (_, write), value, fence in zip(writes, values, fences, strict=True)
            if is_answered(value)
        ]
        if raw_writes:
            await self._hardware.write(*raw_writes)
        await self._track_hotplug_commands(
            [(function, write) for function, write in writes if function.address in responding]
        )
        return values

    async def _track_hotplug_commands(self, writes: Sequence[tuple[Function, Operation]]) -> None:
        """Record the hotplug commands issued, and clear any completion that a pending event may have hidden."""
        for slot in {port.address: port for port, write in writes if writes_slot_control(port, write)}.values():
            if _supports_command_completed(slot):
                self._tracked_slots.add(slot.address)
                self._command_time_by_slot[slot.address] = asyncio.get_running_loop().time()
        for slot in {port.address: port for port, write in writes if clears_slot_events(port, write)}.values():
            await self.clear_command_completed(slot)

    async def _execute_kernel_operation(
        self, operation: Operation, topology: Topology, expected: Mapping[Address, Incarnation]
    ) -> RegisterValue:
        kernel = self._hardware.kernel
        port = operation.function
        services = PortService(operation.value)
        match operation.verb:
            case Verb.INCARNATION:
                return kernel.read_inodes((port,)).get(port, NO_DEVICE)
            case Verb.BOUND_SERVICES:
                return await kernel.bound_services(port)
            case Verb.UNBOUND_SERVICES:
                return await kernel.unbound_services(port)
            case Verb.UNBIND:
                await kernel.unbind_services(port, services)
                self._tracked_slots.discard(port)  # the kernel issued its last command
            case Verb.BIND:
                await kernel.bind_services(port, services)
            case Verb.BIND_AND_COMPARE:
                await kernel.bind_services(port, services, topology.children(port))
            case Verb.BIND_AND_REPLACE | Verb.BIND_AND_REPLACE_NEW:
                card = topology.children(port)
                known = expected if operation.verb is Verb.BIND_AND_REPLACE else {}
                incarnations = [known[function.address] for function in card if function.address in known]
                await kernel.hand_over(port, HandOverAction.REPLACE_POWERED, card, incarnations=incarnations)
            case Verb.REMOVE:
                return 0 if await kernel.remove_function(port, expected.get(port)) else NO_ANSWER
            case Verb.RESCAN:
                return int(await kernel.rescan(port))
        return services

    async def read(self, address: Address, offset: int, width: int) -> RegisterValue:
        """Read one register."""
        (value,) = await self.read_registers((ConfigSpan(address, offset, width),))
        return value

    async def read_registers(self, spans: Iterable[ConfigSpan]) -> tuple[RegisterValue, ...]:
        """Read registers as one step. A single byte of all ones is a value only if the function has a vendor ID."""
        requested = tuple(spans)
        values: list[RegisterValue] = []
        for span, data in zip(requested, await self._hardware.read(*requested), strict=True):
            is_value = data.strip(_ALL_ONES) or (
                span.length == _SINGLE_BYTE and await self._has_vendor_id(span.address)
            )
            values.append(int.from_bytes(data, "little") if is_value else NO_ANSWER)
        return tuple(values)

    async def _has_vendor_id(self, address: Address) -> bool:
        return is_answered(await self.read(address, VENDOR_ID.offset, VENDOR_ID.width))

    async def read_config_images(self, addresses: Sequence[Address]) -> dict[Address, bytes]:
        """Read the header and the capabilities of each function; all ones if it does not respond."""
        images = await self._hardware.read(
            *(ConfigSpan(address, 0, registers.CONFIG_SPACE_SIZE) for address in addresses)
        )
        return dict(zip(addresses, images, strict=True))

    async def add_msix_tables(self, images: Mapping[Address, bytes]) -> dict[Address, bytes]:
        """Append the MSI-X table to each bridge's image. A port driver stays bound during a reset, and is not notified.

        Any other driver is unbound or notified before a reset.
        """
        bridges = (address for address in images if _is_bridge(images[address]))
        tables = {bridge: table for bridge in bridges if (table := find_msi_x_table(images[bridge])) is not None}
        spans = (ConfigSpan(bridge, registers.CONFIG_SPACE_SIZE, table.size) for bridge, table in tables.items())
        contents = await self._hardware.read(*spans) if tables else ()
        return {**images, **{bridge: images[bridge] + table for bridge, table in zip(tables, contents, strict=True)}}

    async def filter_pending_services(self, port: Function, services: Sequence[str]) -> tuple[str, ...]:
        """Drop the services whose status register is clear, as the handlers of a shared interrupt do.

        A register that does not respond does not count as clear (P9).
        """
        status_registers = {
            service: STATUS_REGISTER_BY_SERVICE[service]
            for service in services
            if service in STATUS_REGISTER_BY_SERVICE
        }
        values = await self.read_registers(
            ConfigSpan(port.address, port.register_offset(status), status.width) for status in status_registers.values()
        )
        clear = {
            service
            for (service, register), status in zip(status_registers.items(), values, strict=True)
            if is_answered(status) and not status & register.rw1c
        }
        return tuple(service for service in services if service not in clear)

    async def clear_command_completed(self, port: Function) -> bool:
        """Clear Command Completed if it is set. Return whether it was set, or there is nothing to wait for.

        This is also called at every interrupt of the slot, and when its events are cleared. A completion that stays
        latched keeps an enabled status bit set, so no other change could raise an interrupt edge. A completion that
        latches while an event is pending raises no interrupt itself.
        """
        if not _supports_command_completed(port):
            return True
        offset = port.capabilities.express + SLOT_STATUS.offset
        status = await self.read(port.address, offset, SLOT_STATUS.width)
        if is_answered(status) and not status & SlotStatus.COMMAND_COMPLETED:
            return False
        if is_answered(status):
            bit = SlotStatus.COMMAND_COMPLETED.to_bytes(SLOT_STATUS.width, "little")
            await self._hardware.write(ConfigWrite(port.address, offset, bit))
        self._tracked_slots.add(port.address)
        self._command_time_by_slot.pop(port.address, None)
        return True

    async def _await_command_completed(self, port: Function) -> None:
        """Wait until the slot's last command has completed or timed out."""
        is_tracked = port.address in self._tracked_slots
        issued = self._command_time_by_slot.get(port.address) if is_tracked else self._started_at
        if issued is None:
            return
        loop = asyncio.get_running_loop()
        backoff = Backoff(timing.READY_POLL_FIRST_S, _MAX_COMPLETION_POLL_S)
        while not await self.clear_command_completed(port):
            waited = loop.time() - issued
            if waited >= timing.COMMAND_COMPLETED_MAX_S:
                if is_tracked:
                    _log.warning("hotplug command timed out", port=str(port.address), issued_s_ago=round(waited, 3))
                return
            await asyncio.sleep(backoff.next_delay_s())


def _batch_operations(operations: Iterable[Operation], topology: Topology) -> Iterator[list[Operation]]:
    """Yield batches of operations that can be executed together: reads, or writes to distinct dwords.

    Driver operations on different ports are batched too, because the kernel may take seconds for each. A port waits for
    the ports above it: once rebound, one of them may be about to remove it, and Linux hangs if pciehp is bound to it
    meanwhile. Writes to several functions are batched only if none of them can affect another function.
    """
    batch: list[Operation] = []
    for operation in operations:
        if batch and not _can_join_batch(operation, batch, topology):
            yield batch
            batch = []
        batch.append(operation)
    if batch:
        yield batch


def _can_join_batch(operation: Operation, batch: Sequence[Operation], topology: Topology) -> bool:
    if operation.verb is Verb.READ:
        return batch[0].verb is Verb.READ
    if operation.verb in _PORT_SERVICE_VERBS:
        return operation.verb is batch[0].verb and not any(
            operation.function in topology.path_to_root(other.function)
            or other.function in topology.path_to_root(operation.function)
            for other in batch
        )
    if not {operation.verb, batch[0].verb} <= WRITE_VERBS:
        return False
    dword = operation.function, operation.offset // _DWORD_BYTES
    if dword in ((other.function, other.offset // _DWORD_BYTES) for other in batch):
        return False
    return all(other.function == operation.function for other in batch) or all(
        affects_only_reporting(topology.get(access.function), access) for access in (*batch, operation)
    )


def _value_to_write(function: Function, operation: Operation, before: RegisterValue) -> RegisterValue:
    value = operation.value & all_ones(operation.width)
    if operation.verb is not Verb.READ_MODIFY_WRITE:
        return value
    if not is_answered(before):
        return NO_ANSWER
    kept = before & ~rw1c_bits_at(function, operation.offset, operation.width)
    return (kept & ~operation.mask) | (value & operation.mask)


def _supports_command_completed(port: Function) -> bool:
    return port.slot_capabilities is not None and SlotCapabilities.NO_COMMAND_COMPLETED not in port.slot_capabilities


def _is_bridge(image: bytes) -> bool:
    return bool(image[HEADER_TYPE.offset] & HeaderType.BRIDGE)

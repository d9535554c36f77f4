"""Check that a function is still the same device: before its first write after a reset, and before the unmask.

The kernel checks only function 0 (pciehp_device_replaced, Linux 6.11), but a multi-function card can come back with a
different function behind the first. A serial number identifies the whole card (§7.9.3). If it differs in one function,
all of them belong to another card, including those that have no other way to show it. A function that does not respond
is neither the same nor replaced: see IdentityCheckResult.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, TypeGuard

import msgspec

from holdfast.shared.handover.config_loss import (
    ANY_ADDRESS,
    ValidAddresses,
    decode_windows,
    has_lost_config,
    iter_memory_addresses,
)
from holdfast.shared.pcie import (
    FIRMWARE_FIELDS,
    NO_ANSWER,
    Address,
    Function,
    Identity,
    IdentityField,
    RegisterValue,
    Topology,
    is_answered,
    is_same_device,
)
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.bars import MEMORY_WINDOW_REGISTERS
from holdfast.shared.protocol.config_access import read_op, read_op_at, run_operation_groups
from holdfast.shared.protocol.fabric import FunctionOutcome, FunctionResult, LayoutChange, Operation, SavedFunction
from holdfast.shared.protocol.identity_reads import decode_identity, identity_read_ops

_VENDOR_ID_MASK: Final = 0xFFFF  # §7.5.1.1.1: below the Device ID
_DWORD_BYTES: Final = 4
_BAR_IO: Final = 0x1
_BRIDGE_BAR_COUNT: Final = 2  # §7.5.1.3: a type 1 header has two
_SERIAL_ONLY: Final = frozenset({IdentityField.SERIAL})


class IdentityCheckResult(msgspec.Struct, frozen=True):
    """The result of comparing a function's current identity and configuration with the saved ones."""

    function: Address
    responds: bool  # it completes requests, and is ready
    changed_fields: frozenset[IdentityField] = frozenset()  # empty if it does not respond
    is_unconfigured: bool = False  # the same device, but reset and no longer decoding memory
    accepted_changes: frozenset[IdentityField] = frozenset()  # changed too, but the lease allows that
    layout_change: LayoutChange | msgspec.UnsetType = msgspec.UNSET

    @property
    def is_replaced(self) -> bool:
        """Whether it has another identity, or a layout with which the kernel cannot use it."""
        has_stale_layout = self.responds and self.layout_change and self.layout_change.is_stale
        return bool(self.changed_fields or has_stale_layout)

    @property
    def is_same_device(self) -> bool:
        """Whether the function responds with its saved identity."""
        return self.responds and not self.is_replaced

    @property
    def is_intact(self) -> bool:
        """Whether it is the same device, and still configured."""
        return self.is_same_device and not self.is_unconfigured

    def to_outcome(self, *, removed: bool, given_up: bool = False) -> FunctionOutcome:
        """Return the outcome: recovered if the same, replaced if different, removed if it or its card is gone.

        `given_up`: it was not restored, so it has failed even if it responds now. So has a function that is
        unconfigured: it was reset again after the restore, and hotplug will find the latched change and configure it.
        """
        if self.layout_change and self.layout_change.is_gone:
            result = FunctionResult.REMOVED
        elif not self.responds:
            result = FunctionResult.REMOVED if removed else FunctionResult.FAILED
        elif self.is_replaced:
            result = FunctionResult.REPLACED
        else:
            result = FunctionResult.RECOVERED if self.is_intact and not given_up else FunctionResult.FAILED
        return FunctionOutcome(
            function=self.function,
            result=result,
            changed_fields=tuple(sorted(self.changed_fields or self.accepted_changes)),
            layout_change=msgspec.UNSET if self.changed_fields or removed else self.layout_change,
        )


def vendor_id_read_op(function: Function) -> Operation:
    """Return the read that shows whether a function is present and ready: Vendor ID and Device ID.

    A virtual function always returns all ones there (§9.3.4.1.1), so its Command and Status are read instead.
    """
    return read_op_at(function.address, function.probe_register.offset, _DWORD_BYTES)


def is_ready_response(value: RegisterValue) -> TypeGuard[int]:
    """Return whether the result of `vendor_id_read_op` is a response, and not RRS (§2.3.1)."""
    return is_answered(value) and value & _VENDOR_ID_MASK != reg.RRS_VENDOR_ID


def compare_identity(
    function: Function,
    expected: Identity,
    values: tuple[RegisterValue, ...],
    command: RegisterValue = NO_ANSWER,
    *,
    accepted_fields: Collection[IdentityField] = (),
) -> IdentityCheckResult:
    """Compare the results of `identity_read_ops` with the expected identity.

    `command`: the Command register, if the function was configured before. `accepted_fields`: fields that may differ,
    because the holder of the lease intends that.
    """
    current = decode_identity(function, values)
    if current is None:
        return IdentityCheckResult(function=function.address, responds=False)
    changed = expected.differences(current)
    unexpected = changed.difference(accepted_fields)
    was_reset = not unexpected and is_answered(command) and not command & reg.Command.MEMORY_SPACE
    return IdentityCheckResult(
        function=function.address,
        responds=True,
        changed_fields=unexpected,
        is_unconfigured=was_reset,
        accepted_changes=changed.intersection(accepted_fields),
    )


def command_register_read_op(function: Address) -> Operation:
    """Return the read that shows whether a function is configured. Only a reset clears Memory Space Enable."""
    return read_op_at(function, reg.COMMAND.offset, reg.COMMAND.width)


async def verify_functions(
    saved: Iterable[SavedFunction], topology: Topology, *, accepted_fields: Collection[IdentityField] = ()
) -> tuple[IdentityCheckResult, ...]:
    """Check the identity of every saved function in one step, and that it is still configured if it was.

    A function that is no longer in the topology counts as not responding.
    """
    pairs = [(expected, topology.find(expected.address)) for expected in saved]
    results = await run_operation_groups(
        () if function is None else _verification_read_ops(function, expected, topology) for expected, function in pairs
    )
    checks = []
    for (expected, function), values in zip(pairs, results, strict=True):
        if function is None:
            checks.append(IdentityCheckResult(function=expected.address, responds=False))
            continue
        count = len(identity_read_ops(function))
        configuration = values[count:]  # BARs and Command, if the function decoded memory before
        was_reset = configuration and is_unconfigured(configuration, saved_bars=list_saved_bars(expected))
        command = configuration[-1] if was_reset else NO_ANSWER
        accepted = (*accepted_fields, *expected.accepted_fields)
        check = compare_identity(function, expected.identity, values[:count], command, accepted_fields=accepted)
        checks.append(msgspec.structs.replace(check, layout_change=expected.layout_change))
    return tuple(_propagate_serial_change(checks, topology))


def _propagate_serial_change(
    checks: Sequence[IdentityCheckResult], topology: Topology
) -> Iterator[IdentityCheckResult]:
    """Yield the checks. If one function of a card has another serial number, mark all its functions as changed."""
    swapped_functions = [
        topology.get(sibling.function) for sibling in checks if IdentityField.SERIAL in sibling.changed_fields
    ]
    for check in checks:
        looks_unchanged = check.is_same_device and check.accepted_changes <= FIRMWARE_FIELDS
        swapped = looks_unchanged and any(
            is_same_device(topology.get(check.function), other) for other in swapped_functions
        )
        yield msgspec.structs.replace(check, changed_fields=_SERIAL_ONLY) if swapped else check


def _verification_read_ops(function: Function, saved: SavedFunction, topology: Topology) -> tuple[Operation, ...]:
    """Return the reads that identify a function. If it decoded memory, add those that show whether it still can."""
    saved_command = next((item.value for item in saved.registers if item.offset == reg.COMMAND.offset), 0)
    if not saved_command & reg.Command.MEMORY_SPACE:
        return identity_read_ops(function)
    if function.kind.is_bridge:
        return (*identity_read_ops(function), command_register_read_op(saved.address))
    return (*identity_read_ops(function), *configuration_read_ops(function, topology))


def list_saved_bars(saved: SavedFunction) -> list[int]:
    """Return the saved values of an endpoint's six BARs."""
    values = {register.offset: register.value for register in saved.registers}
    return [values.get(bar.offset, 0) for bar in reg.BAR]


def window_read_ops(function: Function, topology: Topology) -> tuple[Operation, ...]:
    """Return the reads of the memory windows of the port above an endpoint; none if it is below no port."""
    port = None if function.parent is None or function.kind.is_bridge else topology.find(function.parent)
    if port is None or not port.is_port:  # a conventional bridge may forward other addresses too
        return ()
    return tuple(read_op(port, register) for register in MEMORY_WINDOW_REGISTERS)


def decode_valid_addresses(windows: Sequence[RegisterValue], saved_bars: Sequence[int] = ()) -> ValidAddresses:
    """Return the addresses that an endpoint can have, from the results of `window_read_ops`."""
    values = [value for value in windows if is_answered(value)]
    if len(values) != len(MEMORY_WINDOW_REGISTERS) or not (decoded := decode_windows(values)):
        return ANY_ADDRESS  # the kernel may have assigned other addresses than the saved ones
    return ValidAddresses(tuple(filter(None, iter_memory_addresses(saved_bars))), decoded)


def configuration_read_ops(function: Function, topology: Topology) -> tuple[Operation, ...]:
    """Return the reads that `is_unconfigured` evaluates: those of `window_read_ops`, the BARs, and then Command."""
    bars = reg.BAR[:_BRIDGE_BAR_COUNT] if function.kind.is_bridge else reg.BAR
    own = (*(read_op(function, bar) for bar in bars), command_register_read_op(function.address))
    return (*window_read_ops(function, topology), *own)


def split_configuration(
    values: Sequence[RegisterValue], saved_bars: Sequence[int] = ()
) -> tuple[ValidAddresses, list[int], RegisterValue]:
    """Return the valid addresses, the BARs and Command, from the results of `configuration_read_ops`."""
    first_bar = -1 - len(reg.BAR)
    bars = [bar if is_answered(bar) else 0 for bar in values[first_bar:-1]]
    return decode_valid_addresses(values[:first_bar], saved_bars), bars, values[-1]


def is_unconfigured(
    values: Sequence[RegisterValue], *, saved_bars: Sequence[int] = (), must_decode: bool = False
) -> bool:
    """Apply `has_lost_config` to the results of `configuration_read_ops`. `must_decode` needs a memory BAR."""
    valid, bars, command = split_configuration(values, saved_bars)
    has_memory_bar = any(bar and not bar & _BAR_IO for bar in bars)
    return is_answered(command) and has_lost_config(command, bars, valid, must_decode=must_decode and has_memory_bar)

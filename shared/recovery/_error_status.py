"""Read, publish and clear the error status that was unreadable while the link was down.

No evidence is cleared before the lease is open (docs/design/leases.md#opening), and none is cleared unread. This clears
the errors that were latched when the lease was opened, and those that a reset causes by itself. Any other error that
appeared during the lease stays latched: it is a new cause, and its reporter will request a recovery of its own.
"""

from typing import Final

from holdfast.shared.pcie import ErrorRegisters, Function, aer_registers, decode_aer, is_answered
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.errors import (
    RESET_INDUCED_CORRECTABLE,
    RESET_INDUCED_UNCORRECTABLE,
    correctable_error_names,
    uncorrectable_error_names,
)
from holdfast.shared.protocol.config_access import EmitEvent, RunOperations, read_op, run_operation_groups, write_op
from holdfast.shared.protocol.events import ClearedErrors, RecoveryErrors
from holdfast.shared.protocol.fabric import Operation, SavedFunction

from ._restore import RestoreTarget

_ALL_BITS: Final = 0xFFFF_FFFF


async def report_and_clear_errors(
    targets: tuple[RestoreTarget, ...], *, rp_pio_ports: tuple[Function, ...] = ()
) -> None:
    """Read the error status of `targets`, record it as events, then clear the bits that this lease may clear.

    `rp_pio_ports` are the root ports among them that log RP PIO errors.
    """
    groups = [[read_op(device.function, register) for register in aer_registers(device.function)] for device in targets]
    *aer_values, latched = await run_operation_groups(
        (*groups, [read_op(port, reg.RP_PIO_STATUS) for port in rp_pio_ports])
    )
    clears: list[Operation] = []
    for target, values in zip(targets, aer_values, strict=True):
        errors = decode_aer(target.function, values)
        if errors is None:
            continue
        cleared = clearable_errors(target.saved, errors)
        if errors.uncorrectable_status or errors.correctable_status:
            await EmitEvent(target.saved.address, _make_errors_event(target.saved, errors, cleared))
        clears += _error_clear_operations(target.function, errors, cleared)
    clears += [
        write_op(port, reg.RP_PIO_STATUS, value)
        for port, value in zip(rp_pio_ports, latched, strict=True)
        if is_answered(value) and value
    ]
    if clears:
        await RunOperations(tuple(clears))


def clearable_errors(saved: SavedFunction, errors: ErrorRegisters) -> ClearedErrors:
    """Return the bits that this lease may clear.

    Uncorrectable: those seen at open (all, if the function did not respond then), and those that a reset causes.
    Correctable: only those that a reset causes and that appeared since open. aer counts and clears older ones.
    """
    original = _ALL_BITS if saved.uncorrectable_status is None else saved.uncorrectable_status
    return ClearedErrors(
        uncorrectable=errors.uncorrectable_status & (original | int(RESET_INDUCED_UNCORRECTABLE)),
        correctable=errors.correctable_status & int(RESET_INDUCED_CORRECTABLE) & ~(saved.correctable_status or 0),
    )


def _make_errors_event(saved: SavedFunction, errors: ErrorRegisters, cleared: ClearedErrors) -> RecoveryErrors:
    return RecoveryErrors(
        uncorrectable=errors.uncorrectable_status,
        correctable=errors.correctable_status,
        names=(
            *uncorrectable_error_names(errors.uncorrectable_status),
            *correctable_error_names(errors.correctable_status),
        ),
        reports=errors.uncorrectable_reports,
        cleared=cleared,
        was_unreadable=saved.uncorrectable_status is None or bool(saved.was_reserved),
    )


def _error_clear_operations(
    function: Function, errors: ErrorRegisters, cleared: ClearedErrors
) -> tuple[Operation, ...]:
    """Return the writes that clear exactly these RW1C bits."""
    all_known = cleared.uncorrectable == errors.uncorrectable_status
    bits = (
        (reg.UNCORRECTABLE_STATUS, cleared.uncorrectable),
        (reg.CORRECTABLE_STATUS, cleared.correctable),
        # Correctable Detected is left to aer, like the correctable errors themselves.
        (reg.DEVICE_STATUS, errors.device_status & int(reg.UNCORRECTABLE_DETECTED) if all_known else 0),
    )
    return tuple(write_op(function, register, value) for register, value in bits if value)

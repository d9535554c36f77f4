"""Errors by the names that the kernel prints (drivers/pci/pcie/aer.c), and what a function's AER registers say of them."""

from collections.abc import Sequence
from enum import StrEnum
from functools import lru_cache
from typing import Final

import msgspec

from . import registers as r
from ._address import Address
from ._answer import Value, all_ones, answered
from ._topology import Function

# What a reset provokes by itself: found set during a lease, these are no new cause.
PROVOKED_UNCORRECTABLE: Final = (
    r.Uncorrectable.SURPRISE_DOWN
    | r.Uncorrectable.COMPLETION_TIMEOUT
    | r.Uncorrectable.UNSUPPORTED_REQUEST
    | r.Uncorrectable.UNEXPECTED_COMPLETION
)
PROVOKED_CORRECTABLE: Final = (
    r.Correctable.RECEIVER_ERROR
    | r.Correctable.BAD_TLP
    | r.Correctable.BAD_DLLP
    | r.Correctable.REPLAY_ROLLOVER
    | r.Correctable.REPLAY_TIMEOUT
)

_PHYSICAL: Final = int(r.Correctable.RECEIVER_ERROR)
_DATA_LINK_COR: Final = int(
    r.Correctable.BAD_TLP | r.Correctable.BAD_DLLP | r.Correctable.REPLAY_ROLLOVER | r.Correctable.REPLAY_TIMEOUT
)
_DATA_LINK_UNCOR: Final = int(r.Uncorrectable.DATA_LINK_PROTOCOL)  # the kernel prints SDES as Transaction Layer


class Severity(StrEnum):
    """The severity of an error message (PCIe r6.2 §6.2.2)."""

    CORRECTABLE = "correctable"
    NONFATAL = "nonfatal"
    FATAL = "fatal"


class ErrorReport(msgspec.Struct, frozen=True, kw_only=True):
    """The decoded errors of one function. `status` has the unmasked bits; `first` is named by the First Error Pointer.

    `header` is the logged TLP header (four dwords), if the first error logs one.
    """

    severity: Severity
    status: int = 0  # facts of earlier releases have neither of the two
    mask: int = 0
    names: tuple[str, ...]
    first: str | None = None
    header: tuple[int, ...] | None = None

    @property
    def layer(self) -> str:
        """Return the layer as the kernel prints it (AER_GET_LAYER_ERROR)."""
        if self.severity is Severity.CORRECTABLE:
            if self.status & _PHYSICAL:
                return "Physical Layer"
            return "Data Link Layer" if self.status & _DATA_LINK_COR else "Transaction Layer"
        return "Data Link Layer" if self.status & _DATA_LINK_UNCOR else "Transaction Layer"


def uncorrectable_names(status: int) -> tuple[str, ...]:
    """Return the kernel's short names of all set bits, lowest bit first; `Bit n` for a bit without a name."""
    return _named(status, r.Uncorrectable)


def correctable_names(status: int) -> tuple[str, ...]:
    """Return the kernel's short names of all set bits, lowest bit first; `Bit n` for a bit without a name."""
    return _named(status, r.Correctable)


@lru_cache(1024)  # a flood of errors has few different ones
def _named(status: int, bits: type[r.KernelNamed]) -> tuple[str, ...]:
    names = {int(bit): bit.kernel_name for bit in bits}
    return tuple(names.get(1 << bit, f"Bit {bit}") for bit in range(32) if status >> bit & 1)


def dpc_reason(status: int) -> r.DpcReason | None:
    """Return why containment was triggered (§7.9.14.4); None for a reserved code."""
    reason = (status & r.DPC_REASON) >> r.DPC_REASON_SHIFT
    extension = (status & r.DPC_REASON_EXTENSION) >> r.DPC_REASON_EXTENSION_SHIFT
    if reason < r.DpcReason.RP_PIO:
        return r.DpcReason(reason)
    return r.DpcReason(r.DpcReason.RP_PIO + extension) if extension <= 1 else None


# --- The registers of AER ---


class ErrorRegisters(msgspec.Struct, frozen=True):
    """What one function's error registers held, all read in one step.

    `first` is the first-error pointer (meaningful only while the bit it names is set), `header` the logged TLP header.
    """

    function: Address
    uncorrectable_status: int = 0
    uncorrectable_mask: int = 0
    uncorrectable_severity: int = 0
    correctable_status: int = 0
    correctable_mask: int = 0
    device_status: int = 0
    first: int = 0
    header: tuple[int, ...] = ()

    @property
    def correctable(self) -> ErrorReport | None:
        """The unmasked correctable errors, decoded; None where there is none."""
        mask = self.correctable_mask
        bits = self.correctable_status & ~mask
        names = correctable_names(bits)
        return ErrorReport(severity=Severity.CORRECTABLE, status=bits, mask=mask, names=names) if bits else None

    @property
    def uncorrectable(self) -> tuple[ErrorReport, ...]:
        """The unmasked uncorrectable errors, split by severity: fatal first, either may be missing (§6.2.3.2)."""
        unmasked, fatal = self.uncorrectable_status & ~self.uncorrectable_mask, self.uncorrectable_severity
        found = ((Severity.FATAL, unmasked & fatal), (Severity.NONFATAL, unmasked & ~fatal))
        return tuple(self._report(severity, bits) for severity, bits in found if bits)

    def _report(self, severity: Severity, bits: int) -> ErrorReport:
        leads = bool(bits >> self.first & 1)
        return ErrorReport(
            severity=severity,
            status=bits,
            mask=self.uncorrectable_mask,
            names=uncorrectable_names(bits),
            first=uncorrectable_names(1 << self.first)[0] if leads else None,
            header=self.header if leads and any(self.header) else None,
        )


def aer_registers(function: Function) -> tuple[r.Register, ...]:
    """Return every register that `decode_aer` wants; none for a function without AER."""
    if not function.capabilities.aer:
        return ()
    return (*r.AER, *((r.DEVICE_STATUS,) if function.has(r.DEVICE_STATUS) else ()))


def decode_aer(function: Function, values: Sequence[Value]) -> ErrorRegisters | None:
    """Read the values of `aer_registers(function)`. None: no AER, or no answer, which is never an error (P9)."""
    registers = aer_registers(function)
    held = {register: value for register, value in zip(registers, values, strict=True) if answered(value)}
    deciding = {*registers} - {*r.HEADER_LOG}  # a logged TLP may hold all ones
    if not registers or not deciding <= held.keys():
        return None
    return ErrorRegisters(
        function=function.address,
        uncorrectable_status=held[r.UNCORRECTABLE_STATUS],
        uncorrectable_mask=held[r.UNCORRECTABLE_MASK],
        uncorrectable_severity=held[r.UNCORRECTABLE_SEVERITY],
        correctable_status=held[r.CORRECTABLE_STATUS],
        correctable_mask=held[r.CORRECTABLE_MASK],
        device_status=held.get(r.DEVICE_STATUS, 0),
        first=held[r.AER_CONTROL] & r.FIRST_ERROR_POINTER,
        header=tuple(held.get(register, all_ones(register.width)) for register in r.HEADER_LOG),
    )

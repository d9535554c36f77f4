"""The reads that identify a function, and their decoding. No I/O."""

from typing import Final

from holdfast.shared.config_space.guard import PLACEHOLDER_IDS
from holdfast.shared.pcie import Function, Identity, RegisterValue, is_answered
from holdfast.shared.pcie import registers as reg

from .config_access import read_op, read_op_at
from .fabric import Operation

_DWORD_BYTES: Final = 4
_EXTENDED_ID_MASK: Final = 0xFFFF  # §7.6.3: the id in an extended capability's header
_CLASS_CODE_SHIFT: Final = 8  # §7.5.1.1.6: the class code is above the revision
_REVISION_MASK: Final = 0xFF


def identity_read_ops(function: Function) -> tuple[Operation, ...]:
    """Return the reads that identify a function. `decode_identity` takes their values in this order."""
    ids = (reg.VENDOR_ID, reg.DEVICE_ID) if function.physical_function is None else ()
    reads = [read_op(function, register) for register in (*ids, reg.REVISION_AND_CLASS)]
    if not function.kind.is_bridge:
        reads.append(read_op(function, reg.SUBSYSTEM))
    if function.capabilities.serial_number:
        reads.append(read_op_at(function.address, function.capabilities.serial_number, _DWORD_BYTES))
        reads.extend(read_op(function, register) for register in reg.SERIAL_NUMBER_REGISTERS)
    return tuple(reads)


def decode_identity(function: Function, values: tuple[RegisterValue, ...]) -> Identity | None:
    """Decode the results of `identity_read_ops`. Return None if the function did not respond, or responded with RRS.

    A bridge's subsystem ID is in a capability that Holdfast does not read, so the saved value is used. The same goes
    for the vendor and device ID of a virtual function, which its physical function defines.
    """
    assert len(values) == len(identity_read_ops(function))  # a missing value would look like a missing device
    responses = [value for value in values if is_answered(value)]
    if len(responses) != len(values):
        return None
    if function.physical_function is not None:
        responses = [function.identity.vendor, function.identity.device, *responses]
    elif responses[0] == reg.RRS_VENDOR_ID or is_placeholder_for(function, responses[1] << 16 | responses[0]):
        return None
    vendor, device, class_and_revision, *rest = responses
    subsystem = function.identity.subsystem if function.kind.is_bridge else rest.pop(0)
    serial = None
    if rest and rest[0] & _EXTENDED_ID_MASK == reg.ExtendedCapabilityId.SERIAL_NUMBER:
        serial = rest[2] << 32 | rest[1]
    return Identity(
        vendor=vendor,
        device=device,
        class_code=class_and_revision >> _CLASS_CODE_SHIFT,
        revision=class_and_revision & _REVISION_MASK,
        subsystem=subsystem,
        serial=serial,
    )


def is_placeholder_for(function: Function, ids: RegisterValue) -> bool:
    """Return whether a switch has answered `vendor_id_read_op` in the place of a function that is not ready."""
    return ids == PLACEHOLDER_IDS != function.identity.device << 16 | function.identity.vendor

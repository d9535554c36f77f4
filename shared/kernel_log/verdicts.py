"""Decide what the result of a kernel recovery means for one function, for the kernel service and the diagnosis.

The kernel logs one result for all functions below a port, and it can be wrong for a function in both directions:

- After a non-fatal error it gives up if any function has no error callbacks. It has reset nothing, and resumes no
  driver, so a function works unless its driver has stopped it in error_detected.
- Linux 5.7 to 5.10 and RHEL 8.3 and 8.4 replace the votes with the result of the reset. They then report success even
  if a function has no callbacks, and have called slot_reset for no driver.
- It reports success even if nvme then fails to restart its controller.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

# A removal by pciehp belongs to a recovery if it is logged this close to it.
MAX_REMOVAL_LEAD_S: Final = 0.1  # pciehp may log the link change just before DPC logs the containment
MAX_REMOVAL_DELAY_S: Final = 5.0  # this also applies to a reset
# By the error_detected callback of each driver, for pci_channel_io_normal.
_CONTINUING_DRIVERS: Final = frozenset({"amdgpu", "mpt3sas", "nvme"})
_STOPPING_DRIVERS: Final = frozenset({"bnxt_en", "e1000e", "i40e", "ice", "ixgbe", "mlx5_core", "tg3"})
_NOT_RESUMED: Final = "the kernel has given up the recovery from a non-fatal error, and has not resumed the driver"
_NOT_RESTORED: Final = "the kernel has reset the device, and has skipped the driver's slot_reset callback"


class RecoveryFacts(NamedTuple):
    """The evidence about one ended recovery."""

    has_succeeded: bool  # as the kernel has logged
    was_reset: bool
    is_nonfatal: bool
    lacks_callback: bool  # any of its functions
    stopped_drivers: frozenset[str]  # they have logged that they gave up, or a stop without a restart
    drivers: frozenset[str]  # of all its functions


class Aftermath(Enum):
    """The state in which a recovery has left a driver."""

    RESUMED = auto()
    UNCHANGED = auto()
    DOUBTFUL = auto()
    FAILED = auto()


class FunctionResult(NamedTuple):
    """The result for one function."""

    aftermath: Aftermath
    doubt: str = ""  # why its driver may have failed


def decide_function_result(recovery: RecoveryFacts, driver: str | None, *, has_callback: bool) -> FunctionResult:
    """Return the result for a function that is still present."""
    if not has_callback:  # its driver was neither stopped nor resumed, so only a reset harms it
        return FunctionResult(Aftermath.FAILED if recovery.was_reset else Aftermath.UNCHANGED)
    if recovery.has_succeeded:
        is_skipped = recovery.was_reset and (recovery.lacks_callback or driver in recovery.stopped_drivers)
        return FunctionResult(Aftermath.DOUBTFUL, _NOT_RESTORED) if is_skipped else FunctionResult(Aftermath.RESUMED)
    if recovery.was_reset or not recovery.is_nonfatal or driver in _STOPPING_DRIVERS | recovery.stopped_drivers:
        return FunctionResult(Aftermath.FAILED)
    if driver in _CONTINUING_DRIVERS:
        return FunctionResult(Aftermath.UNCHANGED)
    # If every function has callbacks, the recovery has failed because a driver gave up.
    is_cause = not recovery.lacks_callback and recovery.drivers - _CONTINUING_DRIVERS <= {driver}
    return FunctionResult(Aftermath.FAILED) if is_cause else FunctionResult(Aftermath.DOUBTFUL, _NOT_RESUMED)

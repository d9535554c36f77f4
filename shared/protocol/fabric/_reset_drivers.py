"""The Linux drivers that may stay bound while the kernel resets their function.

The kernel resets a function whether or not its driver implements `reset_prepare` and `reset_done` (struct
pci_error_handlers), and sysfs does not show which drivers do. Any driver that is not listed here is unbound first.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from holdfast.shared.pcie import Address

from ._host import UseKind

_KERNEL_RESET_PREFIX: Final = "kernel-reset:"
_DISK_USES: Final = frozenset(
    {UseKind.MOUNTED, UseKind.SWAP, UseKind.VOLUME_MEMBER, UseKind.EXCLUSIVELY_CLAIMED, UseKind.OPEN_IN_PROCESS}
)
_NETWORK_USES: Final = frozenset({UseKind.NETWORK_INTERFACE})

# The drivers that have both callbacks in Linux 6.1, each with the uses that continue after the reset.
DRIVERS_WITH_RESET_CALLBACKS: Final[Mapping[str, frozenset[UseKind]]] = {
    "nvme": _DISK_USES,
    "cxgb4": _NETWORK_USES,
    "i40e": _NETWORK_USES,
    "ice": _NETWORK_USES,
    "mhi-pci-generic": frozenset(),
    "mwifiex_pcie": frozenset(),
    "qla2xxx": frozenset(),
}
# These keep no state in the device themselves. A process that has the device open counts as a use.
STATELESS_DRIVERS: Final = frozenset({"pci-stub", "vfio-pci"})
# The entry of `Open.overrides` which states that the holder will unbind the drivers, and honours `awaited_unbinds`. It
# is not a field of its own for the same reason as `kernel_reset_override`.
UNBINDS_DRIVERS_OVERRIDE: Final = "holder:unbinds-drivers"
# Further such entries: the lease is for a step of an escalation, or its holder will cut the power of the slot.
ESCALATES_OVERRIDE: Final = "holder:escalates"
CUTS_POWER_OVERRIDE: Final = "holder:cuts-power"


def driver_handles_reset(driver: str) -> bool:
    """Return whether the driver may stay bound during a reset by the kernel."""
    return driver in DRIVERS_WITH_RESET_CALLBACKS or driver in STATELESS_DRIVERS


def kernel_reset_override(function: Address) -> str:
    """Return the entry of `Open.overrides` which states that the kernel will reset this function and no other.

    It is not a field of its own, because release 0.1.1 would refuse that. Earlier fabrics ignore the entry.
    """
    return f"{_KERNEL_RESET_PREFIX}{function}"


def is_kernel_reset(overrides: Iterable[str]) -> bool:
    """Return whether these entries of `Open.overrides` announce a reset by the kernel."""
    return any(entry.startswith(_KERNEL_RESET_PREFIX) for entry in overrides)

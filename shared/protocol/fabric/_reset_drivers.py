"""The Linux drivers that may stay bound while the kernel resets their function.

The kernel resets a function whether or not its driver implements `reset_prepare` and `reset_done` (struct
pci_error_handlers), and sysfs does not show which drivers do. Any driver that is not listed here is unbound first.
"""

from collections.abc import Mapping
from typing import Final

from ._host import UseKind

_DISK_USES: Final = frozenset(
    {UseKind.MOUNTED, UseKind.SWAP, UseKind.VOLUME_MEMBER, UseKind.EXCLUSIVELY_CLAIMED, UseKind.OPEN_IN_PROCESS}
)
_NETWORK_USES: Final = frozenset({UseKind.NETWORK_INTERFACE, UseKind.SETTINGS})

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


def driver_handles_reset(driver: str) -> bool:
    """Return whether the driver may stay bound during a reset by the kernel."""
    return driver in DRIVERS_WITH_RESET_CALLBACKS or driver in STATELESS_DRIVERS

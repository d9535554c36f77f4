"""Root ports whose links really go down. QEMU's own links always stay up."""

from pathlib import Path
from typing import Final, Literal

from .guest import Guest
from .kernels import Kernel

MODULES: Final = Path(__file__).parent / "modules"
_CONTROL: Final = "/sys/module/link_ports/parameters/control"

# Described at the top of modules/link_ports.c.
Action = Literal["pull", "yank", "seat", "drop", "dpc", "edr", "ghes", "unblock", "restore"]


def load_modules(guest: Guest, kernel: Kernel, *modules: str) -> None:
    """Build and load test modules, each given as "NAME [PARAMETER=VALUE ...]". Raises UnavailableError, BuildError."""
    directory = kernel.build(MODULES)
    parts = (module.partition(" ") for module in modules)
    guest.run(" && ".join(f"/run/busybox insmod {directory}/{name}.ko {options}" for name, _, options in parts))


def set_parameters(guest: Guest, module: str, **parameters: int) -> None:
    """Set parameters of a loaded module."""
    directory = f"/sys/module/{module}/parameters"
    guest.run(" && ".join(f"echo {value:d} > {directory}/{name}" for name, value in parameters.items()))


class LinkPorts:
    """Root ports on the guest's bus 0 that are controlled by the module `link_ports`."""

    def __init__(self, guest: Guest, kernel: Kernel, *ports: str) -> None:
        """Load the module; `enumerate` makes it take effect. Raises UnavailableError, BuildError."""
        self._guest, self._ports = guest, ports
        load_modules(guest, kernel, "link_ports devices=" + ",".join(f"0x{_device(port)}" for port in ports))

    def enumerate(self) -> None:
        """Remove the ports with their cards and rescan the bus."""
        removals = "; ".join(f"echo 1 > /sys/bus/pci/devices/{port}/remove" for port in self._ports)
        self._guest.run(f"{removals}; echo 1 > /sys/bus/pci/rescan")

    def act(self, action: Action, *ports: str) -> None:
        """Apply an action to the ports, within milliseconds of each other."""
        self._guest.run(self.command(action, *ports))

    def command(self, action: Action, *ports: str) -> str:
        """Return the shell command for `act`, for sequences that must be timed inside the guest."""
        return " && ".join(f"echo {_device(port)} {action} > {_CONTROL}" for port in ports)

    def removal_s(self, port: str) -> float | None:
        """Return the time from the last pull or yank until the device left sysfs; None if it is still there."""
        times = dict(line.split() for line in self._guest.run(f"cat {_CONTROL}").splitlines())
        microseconds = int(times[_device(port)])
        return None if microseconds < 0 else microseconds / 1e6


def _device(port: str) -> str:
    """Return the device number of an address, in hex."""
    return port.rpartition(":")[2].partition(".")[0]

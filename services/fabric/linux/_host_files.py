"""Who keeps the error registers: what a host's files say of its firmware.

A kernel asks its firmware for AER (_OSC), and has a service at the ports once that was granted. No service then means that the
firmware keeps them, unless the kernel was told not to ask. Then the firmware's table of error sources is asked: where there is
none, there is no firmware first either (ACPI 6.5 §18.4).
"""

from typing import Final

from shared.protocol.fabric import PortService
from shared.runtime.linux import PciFiles, read_text

from ._port_services import services

# Kernel parameters without which there would be services, each with the value that takes them away.
_NOT_ASKED: Final = (("pci", "noaer"), ("pci", "nomsi"), ("pcie_ports", "compat"))


def errors_kept(files: PciFiles) -> tuple[bool, str] | None:
    """Tell whether the firmware keeps AER and DPC; and if it only may, the kernel parameter because of which that is not known.

    None: no port here reports errors.
    """
    reporting = [at for at in files.functions() if (files.directory(at) / "aer_rootport_total_err_fatal").exists()]
    if not reporting:
        return None
    if any(PortService.AER in services(files, port, driven=driven) for port in reporting for driven in (True, False)):
        return False, ""
    parameter = _kept_from_asking(read_text(files.root / "proc/cmdline") or "")
    return not parameter or (files.root / "sys/firmware/acpi/tables/HEST").exists(), parameter


def _kept_from_asking(command_line: str) -> str:
    given = [word.partition("=") for word in command_line.split()]
    told = {(name, value) for name, _, values in given for value in values.split(",")}
    return next(("=".join(option) for option in _NOT_ASKED if option in told), "")

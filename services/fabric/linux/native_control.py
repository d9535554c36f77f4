"""Determine from sysfs and /proc whether the kernel or the firmware controls AER and hotplug.

The kernel requests AER from the firmware (_OSC), and creates an AER service on the ports if that is granted. A missing
service therefore means that the firmware keeps control, unless a kernel parameter suppressed the request. In that case
the firmware's table of error sources (HEST) decides: without one, there is no firmware-first handling either (ACPI 6.5
§18.4).
"""

from itertools import takewhile
from typing import Final

from holdfast.shared.linux import PciSysfs, list_directory, parse_address_or_none, read_text
from holdfast.shared.pcie import Address, parse_function
from holdfast.shared.pcie.registers import CONFIG_SPACE_SIZE, EXTENDED_START
from holdfast.shared.protocol.fabric import PortService
from holdfast.shared.recovery import describe_error_owner, describe_hotplug_owner
from holdfast.shared.recovery.injection import FORCING_PARAMETER

from .config_space import ConfigAccessError, read_config
from .port_services import available_services

# Kernel parameters that stop Linux from requesting control. It requests nothing unless it supports ASPM, MSI and
# extended config space (drivers/acpi/pci_root.c, ACPI_PCIE_REQ_SUPPORT). pci=noaer affects AER and DPC only, and
# therefore comes last.
_PARAMETERS_BLOCKING_NATIVE_CONTROL: Final = (
    "pcie_ports=compat",
    "pcie_aspm=off",
    "pci=nomsi",
    "pci=nommconf",
    "pci=noaer",
)
_SLOTS_DIR: Final = "sys/bus/pci/slots"
_FIRMWARE_DIRECTORIES: Final = ("sys/firmware", "proc/1/root/sys/firmware")


def may_firmware_have(files: PciSysfs, path: str) -> bool:
    """Return whether the host has this path below /sys/firmware; True if that directory is hidden.

    Docker covers it with an empty one, and a firmware-first server would then count as native. The host's first process
    still sees it. Test: test_hest_is_found_from_a_container.
    """
    directories = [files.root / name for name in _FIRMWARE_DIRECTORIES]
    if not directories[0].exists():
        return False
    visible = next(filter(list_directory, directories), None)
    return visible is None or (visible / path).exists()


def may_have_hest(files: PciSysfs) -> bool:
    """Return whether the firmware may have a table of error sources. Without one it handles and reports no error."""
    return may_firmware_have(files, "acpi/tables/HEST")


def detect_firmware_first(files: PciSysfs) -> tuple[bool, str] | None:
    """Return whether the firmware keeps control of AER and DPC, and any kernel parameter that makes this uncertain.

    Return None if no port reports errors.
    """
    # A VMD domain can have native AER although the firmware keeps control of the host's own root ports.
    functions = (function for function in files.list_functions() if not function.is_behind_vmd)
    reporting = [
        port for port in functions if (files.function_directory(port) / "aer_rootport_total_err_fatal").exists()
    ]
    service_drivers = list_directory(files.root / "sys/bus/pci_express/drivers")
    if not reporting and service_drivers and "aer" not in service_drivers:  # built without CONFIG_PCIEAER, or pci=noaer
        return may_have_hest(files), find_blocking_parameter(files)
    if not reporting:
        return None
    if any(PortService.AER in available_services(files, port) for port in reporting):
        # The parameter creates the service without asking the firmware, which may go on handling errors too.
        is_forced = FORCING_PARAMETER in _read_parameters(files) and may_have_hest(files)
        return False, FORCING_PARAMETER if is_forced else ""
    parameter = find_blocking_parameter(files)
    return not parameter or may_have_hest(files), parameter


def find_blocking_parameter(files: PciSysfs) -> str:
    """Return the kernel parameter that stopped Linux from requesting native control, or an empty string."""
    options = _read_parameters(files)
    return next((option for option in _PARAMETERS_BLOCKING_NATIVE_CONTROL if option in options), "")


def _read_parameters(files: PciSysfs) -> set[str]:
    """Return the kernel's parameters as NAME=VALUE, one for each value of a list."""
    words = takewhile(lambda word: word != "--", (read_text(files.root / "proc/cmdline") or "").split())
    parameters = [word.replace('"', "").partition("=") for word in words]
    return {f"{name.replace('-', '_')}={value}" for name, _, values in parameters for value in values.split(",")}


def find_acpiphp_bridges(files: PciSysfs) -> tuple[Address, ...]:
    """Return the bridges with a slot that has a hotplug driver, as its `power` file shows, but no pciehp service."""
    slots = (files.root / _SLOTS_DIR / name for name in list_directory(files.root / _SLOTS_DIR))
    buses = {
        ":".join((read_text(slot / "address") or "").split(":")[:2]) for slot in slots if (slot / "power").exists()
    }
    # /sys/class/pci_bus/BUS links to BRIDGE/pci_bus/BUS. A root bus has no bridge with an address.
    bridges = (
        parse_address_or_none((files.root / "sys/class/pci_bus" / bus).resolve().parent.parent.name) for bus in buses
    )
    return tuple(
        sorted(
            port for port in bridges if port is not None and PortService.HOTPLUG not in available_services(files, port)
        )
    )


def find_own_mode_obstacle(files: PciSysfs, root_port: Address) -> str:
    """Return why mode own cannot take a root port, or "". It needs native AER, and native hotplug on every slot."""
    parameter = find_blocking_parameter(files)
    if PortService.AER not in available_services(files, root_port):
        why = describe_error_owner(parameter) if parameter else "the firmware has not granted it, or the port lacks AER"
        return f"the kernel has no native AER at {root_port}: {why}"
    acpiphp = find_acpiphp_bridges(files)
    for port in (root_port, *files.list_subtree(root_port)):
        if port in acpiphp:
            return f"acpiphp controls the slot of {port}"
        if PortService.HOTPLUG not in available_services(files, port) and _is_hotplug_capable(files, port):
            return f"the kernel has no native hotplug at {port}: {describe_hotplug_owner(parameter)}"
    return ""


def _is_hotplug_capable(files: PciSysfs, port: Address) -> bool:
    try:
        image = read_config(files.function_directory(port) / "config", 0, EXTENDED_START)
    except ConfigAccessError:
        return False  # the function was removed
    function = parse_function(port, image.ljust(CONFIG_SPACE_SIZE, b"\0"), None)
    return function is not None and function.hotplug_capable

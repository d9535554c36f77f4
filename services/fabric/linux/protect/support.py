"""Determine from sysfs and /proc which modes can act on each port, and why the others cannot."""

import gzip
from collections.abc import Collection
from typing import Final

from holdfast.services.fabric.linux.interface_names import find_naming_obstacle
from holdfast.services.fabric.linux.native_control import find_blocking_parameter, find_own_mode_obstacle
from holdfast.services.fabric.linux.port_services import available_services, read_services
from holdfast.shared.handover.slot import ConfigSpace, is_locked_down
from holdfast.shared.linux import HostUnreadableError, PciSysfs, link_target_name, list_directory, read_text
from holdfast.shared.pcie import Address, Function, Topology
from holdfast.shared.pcie.registers import SlotCapabilities
from holdfast.shared.protocol.fabric import HostSupport, PortService, PortSupport
from holdfast.shared.recovery import describe_hotplug_owner

from .activity import RecoveryMonitor

_SLOTS_DIR: Final = "sys/bus/pci/slots"
_REASON_NO_SLOT: Final = "not a hotplug slot, so pciehp never removes its device"
_REASON_ACPIPHP: Final = "acpiphp drives this slot, not pciehp"
# By the slot capabilities that need a write to config space.
_LOCKDOWN_REASONS: Final = {
    SlotCapabilities.ATTENTION_BUTTON: (
        "under kernel lockdown, a press of the attention button could be neither signalled nor cancelled"
    ),
    SlotCapabilities.POWER_CONTROLLER | SlotCapabilities.POWER_INDICATOR: (
        "under kernel lockdown, the power indicator would stay on after the card is pulled"
    ),
}
# These call pci_ignore_hotplug() when they suspend a card, which they may have done before Holdfast started.
_DRIVERS_THAT_CUT_POWER: Final = frozenset({"amdgpu", "nouveau", "nvidia", "radeon"})
_ATS_CONTROL_OFFSET: Final = 6  # PCIe r6.2 §10.5.1.3
_ATS_ENABLE: Final = 0x8000


def find_protect_obstacles(
    files: PciSysfs, recoveries: RecoveryMonitor, slots: Collection[Address], topology: Topology
) -> dict[Address, str]:
    """Return the slots that must stay with the kernel in mode protect, each with the reason."""
    reasons = {slot: _find_slot_obstacle(files, recoveries, topology.get(slot), topology) for slot in slots}
    return {slot: why for slot, why in reasons.items() if why}


def may_be_passed_through(files: PciSysfs, function: Address) -> bool:
    """Return whether a function has a VFIO driver. After a reset its BARs stay zero until the VM restores them."""
    try:
        return "vfio" in (files.driver_name(function) or "")
    except HostUnreadableError:
        return True


def _is_pciehp_bound(files: PciSysfs, slot: Address) -> bool:
    return PortService.HOTPLUG in read_services(files, slot, bound=True)


def _find_slot_obstacle(files: PciSysfs, recoveries: RecoveryMonitor, slot: Function, topology: Topology) -> str:
    try:
        if PortService.HOTPLUG not in available_services(files, slot.address):
            return _explain_missing_pciehp(files, slot)
        card_obstacles = (_find_card_obstacle(files, function) for function in topology.descendants(slot.address))
        return (
            _find_lockdown_obstacle(files, slot)
            or recoveries.find_detection_obstacle(topology.path_to_root(slot.address))
            or next(filter(None, card_obstacles), "")
            or (_find_unbind_obstacle(files, slot, topology) if _is_pciehp_bound(files, slot.address) else "")
        )
    except (OSError, HostUnreadableError) as error:
        return f"cannot inspect the slot: {error}"


def _find_lockdown_obstacle(files: PciSysfs, slot: Function) -> str:
    capabilities = slot.slot_capabilities or 0
    reason = next((why for needed, why in _LOCKDOWN_REASONS.items() if capabilities & needed == needed), "")
    return reason if reason and is_locked_down(files.root) else ""


def _find_unbind_obstacle(files: PciSysfs, slot: Function, topology: Topology) -> str:
    """Return why pciehp must not be unbound now. A slot that is protected already has no such obstacle."""
    for function in topology.children(slot.address):
        # Only unbinding that driver keeps a VM from resetting the card, and /dev/vfio/N would lose its owner by that.
        if may_be_passed_through(files, function.address):
            return f"{function.address} is bound to a VFIO driver, whose resets are safe only with pciehp"
    return find_naming_obstacle(files, slot.address)


def _find_card_obstacle(files: PciSysfs, function: Function) -> str:
    """Return why a function is safe only while pciehp sees the events of its slot; an empty string if it is not."""
    if function.kind.is_bridge or function.physical_function is not None:
        return ""
    address, directory = function.address, files.function_directory(function.address)
    driver = files.driver_name(address)
    if driver in _DRIVERS_THAT_CUT_POWER and read_text(directory / "power/control") == "auto":
        return f"{driver} may switch {address} off while it is idle; write `on` to its power/control to prevent that"
    ats = function.capabilities.ats or 0
    # pciehp marks a device as disconnected only if it sees the link go down, or finds an empty slot without a power
    # controller. Otherwise Intel's IOMMU driver waits forever for the device to flush its translation cache.
    has_intel_iommu = ats and (link_target_name(directory / "iommu") or "").startswith("dmar")
    if has_intel_iommu and ConfigSpace(directory).read(ats + _ATS_CONTROL_OFFSET) & _ATS_ENABLE:
        return f"{address} uses ATS, so removing it after a link loss could lock up the host; `pci=noats` avoids that"
    return ""


def _explain_missing_pciehp(files: PciSysfs, slot: Function) -> str:
    """Return why a slot has no pciehp service. A slot that has a power file all the same belongs to acpiphp."""
    if not files.function_directory(slot.address).exists():
        return "the kernel has just removed it"
    address = f"{slot.address.domain:04x}:{slot.secondary_bus:02x}:00"
    slot_dirs = (files.root / _SLOTS_DIR / name for name in list_directory(files.root / _SLOTS_DIR))
    has_driver = any(
        read_text(slot_dir / "address") == address and (slot_dir / "power").exists() for slot_dir in slot_dirs
    )
    return _REASON_ACPIPHP if has_driver else describe_hotplug_owner(find_blocking_parameter(files))


def read_host_support(files: PciSysfs, recoveries: RecoveryMonitor, topology: Topology) -> HostSupport:
    """Return, for each port, why each operating mode (guard, protect, own) is unavailable; empty if it is available."""
    ports = [function for function in topology if function.is_port]
    obstacles = find_protect_obstacles(
        files, recoveries, [port.address for port in ports if port.hotplug_capable], topology
    )
    firmware_reasons = {_REASON_ACPIPHP, describe_hotplug_owner(find_blocking_parameter(files))}
    own_obstacles = {root.address: find_own_mode_obstacle(files, root.address) for root in ports if root.parent is None}
    return HostSupport(
        ports=tuple(
            PortSupport(
                port=port.address,
                guard=why if (why := obstacles.get(port.address)) in firmware_reasons else "",
                protect=obstacles.get(port.address, "") if port.hotplug_capable else _REASON_NO_SLOT,
                own=own_obstacles.get(topology.path_to_root(port.address)[-1], "it is not below a root port"),
            )
            for port in ports
        ),
        pciehp_waits_for_dpc=_waits_for_dpc(files),
        probe_obstacle=recoveries.probe_obstacle,
    )


def _waits_for_dpc(files: PciSysfs) -> bool | None:
    """Return whether pciehp waits up to 4 s for DPC (pci_dpc_recovered, since Linux 5.14); None if that is unknown.

    It needs CONFIG_PCIE_EDR or the host bridge's native_dpc flag, which sysfs does not show. Only ACPI clears that
    flag; without EDR it is set again by `pcie_ports=` alone, and only in some releases.
    """
    release = read_text(files.root / "proc/sys/kernel/osrelease") or ""
    config = _read_kernel_config(files, release)
    if config is None:
        return None
    if "\nCONFIG_PCIE_DPC=y" not in config:
        return False
    version = tuple(int(part) for part in release.split(".")[:2] if part.isdecimal())
    if version < (5, 14):
        return None  # distributions have backported the wait
    if "\nCONFIG_PCIE_EDR=y" in config or not (files.root / "sys/firmware/acpi").exists():
        return True
    forced = {"pcie_ports=native", "pcie_ports=dpc-native"} & {*(read_text(files.root / "proc/cmdline") or "").split()}
    return None if forced and version > (6, 1) else False


def _read_kernel_config(files: PciSysfs, release: str) -> str | None:
    try:
        plain = read_text(files.root / f"boot/config-{release}") or read_text(
            files.root / f"lib/modules/{release}/config"
        )
        return plain or gzip.decompress((files.root / "proc/config.gz").read_bytes()).decode()
    except (OSError, HostUnreadableError):
        return None

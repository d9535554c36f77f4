"""Determine from a boot's `_OSC` lines who controls a port, and which mode of Holdfast would have kept its device."""

import re
from typing import Final

import msgspec

from holdfast.shared.kernel_log import KernelLog, logged, select_events
from holdfast.shared.pcie import Address

from ._history import Outage
from ._states import Signal
from .kinds import ContextLineKind

_HOST_BRIDGE_REGEX: Final = re.compile(
    r"\(domain (?P<domain>[0-9a-f]+) \[bus (?P<first>[0-9a-f]+)(?:-(?P<last>[0-9a-f]+))?\]"
)
_FEATURES_REGEX: Final = re.compile(r"OS (?P<verb>now controls|supports) \[(?P<features>[^]]*)\]")

_MAX_BUS_NUMBER: Final = 0xFF


class HostBridgeControl(msgspec.Struct):
    """The result of `_OSC` for one host bridge. None: the log does not have that line or value."""

    domain: int | None = None
    buses: range = range(_MAX_BUS_NUMBER + 1)
    granted: frozenset[str] | None = None
    supported: frozenset[str] | None = None


def read_host_bridges(log: KernelLog) -> list[HostBridgeControl]:
    """Return the host bridges of one boot. Each one's `_OSC` lines follow the line that announces it."""
    bridges = [HostBridgeControl()]
    for event in select_events(log.events, logged.ClassifiedLine):
        text = log.source_line(event.line)
        if ContextLineKind.HOST_BRIDGE in event.kinds and (match := _HOST_BRIDGE_REGEX.search(text)):
            buses = range(int(match["first"], 16), int(match["last"] or match["first"], 16) + 1)
            bridges.append(HostBridgeControl(int(match["domain"], 16), buses))
        elif ContextLineKind.OSC in event.kinds:
            match = _FEATURES_REGEX.search(text)
            features = frozenset(match["features"].split() if match else ())
            if match and match["verb"] == "supports":
                bridges[-1].supported = features
            else:
                bridges[-1].granted = features
    return bridges


def find_host_bridge(bridges: list[HostBridgeControl], function: Address) -> HostBridgeControl:
    """Return the host bridge above a function, or the `_OSC` lines that name none."""
    return next((item for item in bridges if item.domain == function.domain and function.bus in item.buses), bridges[0])


def advise_mode(outage: Outage, port: Address, bridge: HostBridgeControl) -> str:
    """Return the mode or command that would have prevented a removal during a reset or recovery, or why none would."""
    failure = outage.find_first(Signal.FAILURE)
    if port.is_behind_vmd:
        return "No Holdfast mode would have helped: Holdfast cannot control slots behind Intel VMD."
    removal = outage.find_last(Signal.REMOVAL)
    died_in_reset = failure and removal and outage.recovery is None and failure.event.line < removal.event.line
    if (
        failure is not None
        and (failure.is_from_port_above or died_in_reset)
        and outage.find_last(Signal.LINK_UP, Signal.ENUMERATED) is None
    ):
        return "No Holdfast mode would have helped: the link or the device did not come back."
    if bridge.granted is not None and "PCIeHotplug" not in bridge.granted:
        return (
            "No Holdfast mode would have helped on this host: _OSC did not grant native hotplug (PCIeHotplug). "
            "Enable it in the firmware setup, then use `holdfast up --real --mode protect`."
        )
    if outage.recovery is None:
        target = port if outage.device is None else outage.device
        return (
            f"Holdfast masks hotplug during a reset: in mode guard or protect, use `holdfast reset {target}`, or run "
            f"the tool that resets it as `holdfast hold {target} -- COMMAND`. Mode protect also covers resets "
            f"through sysfs and VFIO. {_describe_osc_control(bridge)}"
        )
    firmware_first = bridge.granted is not None and "AER" not in bridge.granted
    if firmware_first and outage.recovery.is_contained and bridge.supported and "EDR" not in bridge.supported:
        return (
            "No Holdfast mode would have helped with this kernel: the firmware controls DPC, and _OSC shows no EDR "
            "support. Use a kernel with CONFIG_PCIE_EDR, then `holdfast up --real --mode protect`."
        )
    return (
        "Mode protect (`holdfast up --real --mode protect`) defers hotplug until the recovery has ended, and keeps "
        f"the device if it comes back. {_describe_osc_control(bridge)}"
    )


def _describe_osc_control(bridge: HostBridgeControl) -> str:
    if bridge.granted is None:
        return "It needs native hotplug; this log has no _OSC lines, so check `dmesg | grep _OSC` for PCIeHotplug."
    if "AER" in bridge.granted:
        return "_OSC grants Linux native hotplug and AER on this host."
    return "_OSC grants Linux native hotplug; the firmware keeps AER, so do not use mode own."

"""Decide whether a port may be tested, and which steps it supports. No I/O."""

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Final

import msgspec

from holdfast.shared.pcie import Address, Function
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.peers import find_peer_link
from holdfast.shared.pcie.reset_bans import find_bus_reset_ban
from holdfast.shared.protocol.fabric import DRIVERS_WITH_RESET_CALLBACKS, HostSupport, Mode, PortSupport, Use, UseKind
from holdfast.shared.recovery.injection import AerError, find_dpc_obstacle, find_error_obstacle

from .state import HostState

# The errors that are fatal by default (PCIe r6.2 §7.8.4.4), and that no reset causes.
_FATAL_ERRORS: Final = (
    reg.Uncorrectable.MALFORMED_TLP,
    reg.Uncorrectable.RECEIVER_OVERFLOW,
    reg.Uncorrectable.FLOW_CONTROL_PROTOCOL,
    reg.Uncorrectable.DATA_LINK_PROTOCOL,
)
KERNEL_BUS_RESET: Final = "bus"  # in `reset_method`
_LOCKDOWN_REASON: Final = "kernel lockdown forbids the write to config space"
_NO_SLOT_REASON: Final = "the port is not a hotplug slot"


class Step(StrEnum):
    """The steps, in the order in which they run. The last one compares the port with its state before the first."""

    TAKEOVER = "takeover"
    KERNEL_RESET = "kernel-reset"
    HOLD = "hold"
    BUS_RESET = "bus-reset"
    DPC = "dpc"
    FATAL_ERROR = "fatal-error"
    KILLED_CLIENT = "killed-client"
    PULL = "pull"
    LINUX_ALONE = "linux-alone"
    RESTORED = "restored"


# The steps that take the link down.
TRACED_STEPS: Final = frozenset(
    {Step.KERNEL_RESET, Step.HOLD, Step.BUS_RESET, Step.DPC, Step.FATAL_ERROR, Step.PULL, Step.LINUX_ALONE}
)
STEP_DESCRIPTIONS: Final = {
    Step.TAKEOVER: "have mode protect take the slot from pciehp",
    Step.KERNEL_RESET: "have the kernel reset the bus of the protected slot, with the driver bound",
    Step.HOLD: "unbind the drivers under a hold, and take the link down",
    Step.BUS_RESET: "reset the bus",
    Step.DPC: "trigger a DPC containment",
    Step.FATAL_ERROR: "inject a fatal AER error",
    Step.KILLED_CLIENT: "kill the client of a hold",
    Step.PULL: "ask you to pull the card and to reseat it, once slowly and once quickly",
    Step.LINUX_ALONE: "trigger a DPC containment without protection, which may remove the device",
    Step.RESTORED: "check that the port is as it was",
}


class Conditions(msgspec.Struct, frozen=True, kw_only=True):
    """The host's configuration and the user's options, which select the steps together with the port's registers."""

    support: HostSupport | None = None  # None on the simulator
    running_mode: Mode | None = None  # of a real host's services; None if the test starts its own
    injector_obstacle: str = ""  # why aer_inject cannot be used
    kernel_parameter: str = ""  # that makes it uncertain whether the firmware handles errors
    despite_firmware: bool = False
    optional_steps: frozenset[Step] = frozenset()
    kernel_has_edr: bool | None = None  # None: unknown
    osc_granted: Mapping[Address, tuple[str, ...]] = {}  # by port, as far as the log still has it

    def find_support(self, port: Function) -> PortSupport:
        """Return what mode protect does with a port. On the simulator, nothing keeps it from any."""
        ports = () if self.support is None else self.support.ports
        return next((entry for entry in ports if entry.port == port.address), PortSupport(port=port.address))


def find_refusal(state: HostState, port: Function, uses: Iterable[Use]) -> str:
    """Return why a port must not be tested at all, which no service is needed for; an empty string if it may."""
    below = {function.address for function in state.topology.descendants(port.address)}
    busy = (use for use in uses if use.function in below and use.kind is not UseKind.DRIVER_BOUND)
    fragile = find_bus_reset_ban(port.address, state.topology)
    if port.address.is_behind_vmd:
        return "it is behind Intel VMD"
    if not below:
        return "no device responds below the port"
    if described := "; ".join(dict.fromkeys(use.detail or use.name for use in busy)):
        return f"in use: {described}"
    others = [function for function in state.topology if function.address not in below]
    for function in state.topology.descendants(port.address):
        if link := find_peer_link(function.identity, others):
            return f"{function.address}: {link.risk}"
    # Unbinding the driver of a physical function removes its virtual functions, and their settings do not return.
    physical = (function.physical_function for function in state.topology.descendants(port.address))
    if state.topology.has_kernel and (owner := next(filter(None, physical), None)):
        return f"the virtual functions of {owner} would lose their settings; write 0 to its sriov_numvfs"
    return f"the kernel marks {fragile} as not surviving a bus reset" if fragile else ""


def choose_fatal_error(state: HostState, port: Function) -> reg.Uncorrectable | None:
    """Return an error that is fatal and not masked at the port; None if there is none."""
    usable = state.read(port, reg.UNCORRECTABLE_SEVERITY) & ~state.read(port, reg.UNCORRECTABLE_MASK)
    return next((error for error in _FATAL_ERRORS if usable & error), None)


def plan_steps(state: HostState, port: Function, conditions: Conditions) -> dict[Step, str]:
    """Return the steps in order, each with the reason to skip it, or an empty string."""
    topology = state.topology
    no_dpc = find_dpc_obstacle(
        port,
        topology,
        state.read,
        state.bound_services,
        despite_firmware=conditions.despite_firmware,
        kernel_parameter=conditions.kernel_parameter,
    )
    unprotected = _find_missing_protection(port, conditions)
    reasons = {
        Step.TAKEOVER: unprotected,
        Step.KERNEL_RESET: unprotected or _find_kernel_reset_obstacle(state, port),
        Step.HOLD: _LOCKDOWN_REASON if topology.locked_down else "",
        Step.BUS_RESET: _LOCKDOWN_REASON if topology.locked_down else "",
        Step.DPC: no_dpc or unprotected,
        Step.FATAL_ERROR: _find_fatal_error_obstacle(state, port, conditions) or unprotected,
        Step.KILLED_CLIENT: "",
        Step.PULL: "" if port.hotplug_capable else _NO_SLOT_REASON,
        Step.LINUX_ALONE: _find_comparison_obstacle(state, conditions) or no_dpc,
        Step.RESTORED: "",
    }
    unwanted = {Step.PULL, Step.LINUX_ALONE} - conditions.optional_steps
    if conditions.support is None or not port.hotplug_capable:  # pciehp has no slot here
        unwanted |= {Step.TAKEOVER, Step.KERNEL_RESET}
    return {step: why for step, why in reasons.items() if step not in unwanted}


def _find_missing_protection(port: Function, conditions: Conditions) -> str:
    if conditions.running_mode not in {None, Mode.PROTECT}:
        return f"the services run in mode {conditions.running_mode}; stop them, and selftest starts its own"
    if port.hotplug_capable and (why := conditions.find_support(port).protect):
        return f"mode protect leaves this slot to the kernel: {why}"
    return ""


def _find_kernel_reset_obstacle(state: HostState, port: Function) -> str:
    below = [function.address for function in state.topology.descendants(port.address)]
    if len(below) != 1:
        return "the kernel resets the bus only for a card with one function"
    if KERNEL_BUS_RESET not in state.reset_methods.get(below[0], "").split():
        return f"{below[0]} has no bus reset in its reset_method, which needs Linux 5.15"
    if (driver := state.drivers.get(below[0])) and driver not in DRIVERS_WITH_RESET_CALLBACKS:
        return f"driver {driver} is not known to survive a reset while it is bound"
    return ""


def _find_fatal_error_obstacle(state: HostState, port: Function, conditions: Conditions) -> str:
    error = choose_fatal_error(state, port)
    why = find_error_obstacle(AerError(port.address, error or 0), state.topology, state.read, state.bound_services)
    if not why and state.topology.firmware_first and not conditions.despite_firmware:
        why = "the firmware handles AER on this host"
    return why or (f"{port.address} has no unmasked fatal error" if error is None else conditions.injector_obstacle)


def _find_comparison_obstacle(state: HostState, conditions: Conditions) -> str:
    if not state.topology.has_kernel:
        return "the simulator has no Linux; `holdfast demo` compares with a recorded one"
    if conditions.running_mode not in {None, Mode.GUARD}:
        return f"the services run in mode {conditions.running_mode}; stop them, and selftest starts its own"
    return ""

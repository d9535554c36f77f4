"""The one table that chooses the remedy for a fault. No I/O.

The first row that applies wins. Causes that no reset can cure come first, then what has been tried, then the obstacles
to a reset, and last the resets themselves.
"""

from collections.abc import Callable
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from holdfast.shared.health.remedies import Remedy, RemedyAction, RemedyTarget
from holdfast.shared.pcie import Address, AddressError, Function, Identity
from holdfast.shared.pcie.card_switch import CardSwitch
from holdfast.shared.pcie.peers import PEERS_OVERRIDE, PeerLink
from holdfast.shared.pcie.registers import SlotCapabilities

_STORAGE_CLASS = 0x01
_ACCELERATOR_CLASS = 0x12
RESCAN_INSTRUCTION: Final = (
    "stop its users, remove it through sysfs and rescan; if that fails, switch the host off and on"
)


class FaultCause(StrEnum):
    """Why a device does not work, as far as that determines the remedy. The values are stored."""

    SILENT = "silent"  # or it has left the kernel
    MISSING_FUNCTION = "missing_function"  # the same, but the first function of its card works
    DRIVER = "driver"  # it responds
    DOUBTED = "doubted"  # it may work
    UNOPENED = "unopened"  # since its failure; its driver leaves its start to a program or a VM
    SLOW_LINK = "slow_link"
    EMPTY_SLOT = "empty_slot"
    NO_ADDRESS_SPACE = "no_address_space"
    REFUSED = "refused"  # by its driver, for its identity or configuration
    VF_OFFLINE = "vf_offline"  # a virtual function that has never started
    DEMANDS_REBOOT = "demands_reboot"
    IN_VM = "in_vm"  # a log shows its failure under VFIO
    BLOCKED = "blocked"  # an unbind or a removal has not returned


class Fault(msgspec.Struct, frozen=True):
    """The inputs of the table. A reader omits what it cannot know."""

    cause: FaultCause
    device: str  # or the port that has lost it
    port: Function | None = None
    identity: Identity | None = None
    is_switch: bool = False
    looks_empty: bool = False  # its slot detects no card, but presence there only follows the link
    others: tuple[str, ...] = ()  # the other devices below its port
    physical_function: Address | None = None
    is_passed_through: bool = False
    peer_link: PeerLink | None = None
    has_lost_peer: bool = False  # the vendor's tool cannot reset them together
    users: str = ""  # that a reset would break, or for which the kernel waits
    stop_command: str = ""
    is_array_member: bool = False  # one of the `users` is ended by taking the drive out of its array
    is_read_only: bool = False
    tried: str = ""  # the resets that have not helped
    switch: CardSwitch | None = None  # the card's own, if the power of the slot above it has not been tried

    @property
    def is_behind_vmd(self) -> bool:
        """Whether the device is one that no hold or reset can see."""
        try:
            return Address.parse(self.device).is_behind_vmd
        except AddressError:  # a log may have only the driver's name for it
            return False

    @property
    def is_hot_swappable(self) -> bool:
        """Whether the card can be reseated while the host runs. A GPU cannot, although its slot often claims so."""
        if self.port is None or not self.port.hotplug_capable:
            return False
        kind = None if self.identity is None else self.identity.class_code >> 16
        if self.identity is not None and (
            self.identity.is_display or self.identity.is_nvswitch or kind == _ACCELERATOR_CLASS
        ):
            return False
        features = SlotCapabilities.HOTPLUG_SURPRISE | SlotCapabilities.POWER_CONTROLLER
        return kind == _STORAGE_CLASS or bool((self.port.slot_capabilities or 0) & features)


def _make_reset_command(fault: Fault, host: RemedyTarget, *options: str) -> str:
    if fault.is_switch or fault.others:
        return host.make_command("reset", fault.device, *options, "--subtree")
    return host.make_command("reset", fault.device, *options)


def _escalate(fault: Fault, host: RemedyTarget) -> str:
    return _make_reset_command(fault, host, "--escalate")


def _escalate_switch(fault: Fault, host: RemedyTarget) -> str:
    assert fault.switch is not None
    return host.make_command("reset", fault.switch.upstream, "--escalate", "--subtree")


def _reset(fault: Fault, host: RemedyTarget) -> str:
    if fault.cause is FaultCause.SLOW_LINK:
        return _make_reset_command(fault, host, "--method", "bus")
    return _escalate(fault, host)


def _reset_with_peers(fault: Fault, host: RemedyTarget) -> str:
    assert fault.peer_link is not None
    return host.make_command(
        "hold",
        fault.device,
        *fault.peer_link.peers,
        "--drivers",
        "keep",
        "--override",
        PEERS_OVERRIDE,
        "--",
        *fault.peer_link.tool,
    )


def _may_cost_redundancy(fault: Fault) -> bool:
    """Return whether freeing the device would take a drive that may work out of its array.

    Two such remedies together could break the array. The refusal of the reset names that command while it is safe.
    """
    return fault.cause in {FaultCause.SLOW_LINK, FaultCause.DOUBTED} and fault.is_array_member


class _Row(NamedTuple):
    applies: Callable[[Fault], object]
    action: RemedyAction
    reason: str
    instruction: str
    command: Callable[[Fault, RemedyTarget], str] = lambda *_: ""


_COLD_BOOT: Final = "drain the host, and switch it off and on; if that does not help, reseat or replace the card"
_RESEAT_COLD: Final = "the next time that the host is off, reseat the card, and check its riser and cable"
_UNOPENED: Final = "only a start shows whether it works again, or the host needs a reboot"
_VMD: Final = "Holdfast cannot reset a device behind Intel VMD"
_ROWS: Final = (
    _Row(lambda fault: fault.cause is FaultCause.BLOCKED and fault.stop_command,
         RemedyAction.STOP_USERS, "the kernel is waiting because {users}, whose exit would hang the host",
         "{log_in}stop that program only after you have run", lambda fault, _: fault.stop_command),
    _Row(lambda fault: fault.cause is FaultCause.BLOCKED and fault.users,
         RemedyAction.STOP_USERS, "the kernel is waiting because {users}", "stop that program"),
    _Row(lambda fault: fault.cause is FaultCause.BLOCKED,
         RemedyAction.REBOOT, "the kernel is still waiting for a driver, so a reset could hang the host",
         "stop the programs that use the card; "
         "if the wait lasts, drain the host and reboot it, or switch it off and on"),
    _Row(lambda fault: fault.cause is FaultCause.DEMANDS_REBOOT,
         RemedyAction.REBOOT, "its driver has asked for a reboot",
         "drain the host and reboot it; if it is then missing, switch the host off and on"),
    _Row(lambda fault: fault.cause is FaultCause.NO_ADDRESS_SPACE,
         RemedyAction.INSPECT, "no reset creates address space",
         "for the boot setting that does, run", lambda *_: "holdfast explain"),
    _Row(lambda fault: fault.cause is FaultCause.REFUSED,
         RemedyAction.INSPECT, "its driver has refused it, which no reset changes",
         "for the driver's messages, run", lambda *_: "holdfast explain"),
    _Row(lambda fault: fault.cause is FaultCause.VF_OFFLINE,
         RemedyAction.INSPECT, "a virtual function starts only once its physical function has set it up",
         "for the steps, run", lambda *_: "holdfast explain"),
    _Row(lambda fault: fault.cause is FaultCause.EMPTY_SLOT,
         RemedyAction.INSERT, "no card is detected in {slot}", "reseat or replace the card"),
    _Row(lambda fault: fault.cause is FaultCause.IN_VM or (fault.physical_function and fault.is_passed_through),
         RemedyAction.RESET_IN_VM, "it is passed through", "reset it from inside its VM, or restart that VM"),

    # What has been tried
    _Row(lambda fault: fault.tried and fault.physical_function,
         RemedyAction.ESCALATE, "{tried} has not helped",
         "to reset its physical function with all virtual functions, run",
         lambda fault, host: host.make_command("reset", fault.physical_function, "--escalate")),
    _Row(lambda fault: fault.tried and fault.cause is FaultCause.MISSING_FUNCTION,
         RemedyAction.INSPECT, "{tried} has not brought this function back, but the first function of its card works",
         "check whether the card's image or firmware still has this function"),
    _Row(lambda fault: fault.tried and fault.switch and fault.cause in {FaultCause.SILENT, FaultCause.DRIVER},
         RemedyAction.ESCALATE, "{tried} has not helped, but {upper_slot} above its switch has a power controller",
         "to reset the whole card{with_others}, and switch that slot off and on if necessary, run", _escalate_switch),
    _Row(lambda fault: fault.tried and fault.is_hot_swappable,
         RemedyAction.RESEAT, "{tried} has not helped",
         "reseat the card in {slot}{with_others}; if it fails again, replace it"),
    _Row(lambda fault: fault.tried and fault.cause is FaultCause.SLOW_LINK,
         RemedyAction.COLD_BOOT, "{tried} has not helped", _RESEAT_COLD),
    _Row(lambda fault: fault.tried and fault.cause in {FaultCause.DRIVER, FaultCause.UNOPENED},
         RemedyAction.REBOOT, "{tried} has not helped, although the card responds", "drain the host and reboot it"),
    _Row(lambda fault: fault.tried,
         RemedyAction.COLD_BOOT, "{tried} has not helped", _COLD_BOOT),

    # A reset would not show whether it works
    _Row(lambda fault: fault.cause is FaultCause.UNOPENED and fault.is_passed_through,
         RemedyAction.INSPECT, _UNOPENED, "start its VM or program"),
    _Row(lambda fault: fault.cause is FaultCause.UNOPENED,
         RemedyAction.INSPECT, _UNOPENED, "{log_in}run", lambda *_: "nvidia-smi -pm 1"),

    # Obstacles to a reset
    _Row(lambda fault: fault.is_behind_vmd and fault.cause is FaultCause.SLOW_LINK,
         RemedyAction.COLD_BOOT, _VMD, _RESEAT_COLD),
    _Row(lambda fault: fault.is_behind_vmd,
         RemedyAction.COLD_BOOT, _VMD, "{if_broken}" + RESCAN_INSTRUCTION),
    _Row(lambda fault: fault.peer_link and fault.cause is FaultCause.SLOW_LINK,
         RemedyAction.COLD_BOOT, "{peers}", _RESEAT_COLD),
    _Row(lambda fault: fault.peer_link and (fault.cause is FaultCause.SILENT or fault.has_lost_peer),
         RemedyAction.COLD_BOOT, "{peers}", _COLD_BOOT),
    _Row(lambda fault: fault.peer_link and fault.is_passed_through,
         RemedyAction.RESET_IN_VM, "it is passed through, so the host's GPU tools cannot reach it",
         "reset it from inside its VM, or restart that VM"),
    _Row(lambda fault: fault.is_read_only,
         RemedyAction.CHANGE_MODE, "mode observe refuses a reset",
         "{if_broken}set HOLDFAST_MODE=guard in /etc/holdfast/holdfast.conf, restart the services, and run",
         lambda fault, host: _reset_with_peers(fault, host) if fault.peer_link else _reset(fault, host)),
    _Row(lambda fault: fault.peer_link,
         RemedyAction.VENDOR_RESET, "{peers}",
         "{if_broken}{log_in}stop all GPU jobs and, for this step, daemons such as Fabric Manager; then run",
         _reset_with_peers),
    _Row(lambda fault: fault.users and fault.stop_command and not _may_cost_redundancy(fault),
         RemedyAction.STOP_USERS, "it is in use ({users})",
         "{if_broken}{log_in}free it and reset it{with_others} with",
         lambda fault, host: f"{fault.stop_command} && {_reset(fault, host)}"),
    _Row(lambda fault: fault.users,
         RemedyAction.STOP_USERS, "it is in use ({users})",
         "{if_broken}stop using it, and then reset it{with_others} with", _reset),

    # The resets
    _Row(lambda fault: fault.cause is FaultCause.SLOW_LINK,
         RemedyAction.RETRAIN, "a bus reset retrains the link", "stop using the device{with_others}, and run", _reset),
    _Row(lambda fault: fault.looks_empty,
         RemedyAction.ESCALATE, "no card is detected in {slot}, but a dead card looks the same",
         "insert the card; if it is still there, a reset may bring it back{with_others}: run", _escalate),
    _Row(lambda _: True,
         RemedyAction.ESCALATE, "a reset may bring it back{with_others}", "{if_broken}run", _escalate),
)  # fmt: skip


def _name_slot(port: Function | None) -> str:
    return "its slot" if port is None else f"slot {port.slot_number} (port {port.address})"


def choose_remedy(fault: Fault, host: RemedyTarget) -> Remedy:
    """Return the next step for a fault."""
    row = next(row for row in _ROWS if row.applies(fault))
    link = fault.peer_link
    others = fault.others
    if row.command is _escalate_switch and fault.switch and fault.port:
        others += fault.switch.list_others(fault.port)
    words = {
        "users": fault.users,
        "tried": fault.tried,
        "peers": link and link.risk,
        "slot": _name_slot(fault.port),
        "upper_slot": _name_slot(None if fault.switch is None else fault.switch.port_above),
        "with_others": f" (this also interrupts {', '.join(others)})" if others else "",
        "log_in": host.log_in,
        "if_broken": "if it does not work, " if fault.cause is FaultCause.DOUBTED else "",
    }
    reason = row.reason.format_map(words)
    instruction = row.instruction.format_map(words)
    affects = others if link is None else tuple(map(str, link.peers))
    return Remedy(row.action, fault.device, reason, instruction, row.command(fault, host), affects)

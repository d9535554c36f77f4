"""Choose the steps of `reset --escalate` from the state of a card, and what its user has to do afterwards. No I/O."""

from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum
from typing import Final

import msgspec

from holdfast.shared.failures import ExitCode, Failure
from holdfast.shared.pcie import Address, Identity, Topology
from holdfast.shared.protocol.requests import ResetStep

from ._outcome import Outcome

PEERS_OVERRIDE: Final = "peers"
_NVIDIA, _AMD = 0x10DE, 0x1002
_INSTINCT_CLASSES: Final = frozenset({0x0380, 0x1200})  # GPUs without an output
_RESTORE_BY_BASE_CLASS: Final = {
    0x01: "the mounts of its disks, and their membership in a RAID array or a volume",
    0x02: "the addresses and routes of its interfaces, and their membership in a bond or a bridge",
}


class CardState(StrEnum):
    """The state of a card, as far as it determines the steps."""

    WORKING = "working"
    DRIVER_FAILED = "driver_failed"  # it responds, but its driver has given up or has not started it
    SILENT = "silent"  # the kernel lists it and its link is up, but it reads all ones
    UNLISTED = "unlisted"  # its link is up, but the kernel does not list it
    LINK_DOWN = "link_down"
    POWERED_OFF = "powered_off"  # not on request: hotplug does that to a card that does not come up
    PULLED = "pulled"  # the slot's presence pins detect no card


_FUNCTION, _BUS, _ENUMERATION, _POWER = ResetStep
# The steps that can help in each state, in the order in which they are tried.
STEPS_BY_STATE: Final[Mapping[CardState, tuple[ResetStep, ...]]] = {
    CardState.WORKING: (_FUNCTION, _BUS, _ENUMERATION, _POWER),
    CardState.DRIVER_FAILED: (_FUNCTION, _BUS, _ENUMERATION, _POWER),
    CardState.SILENT: (_BUS, _ENUMERATION, _POWER),
    CardState.UNLISTED: (_ENUMERATION, _BUS, _POWER),
    CardState.LINK_DOWN: (_BUS, _POWER),
    CardState.POWERED_OFF: (_POWER,),
    CardState.PULLED: (),
}


def list_remaining_steps(state: CardState, tried: Collection[ResetStep]) -> tuple[ResetStep, ...]:
    """Return the steps that are left. Each runs at most once, and a function reset adds nothing to any other."""
    return tuple(step for step in STEPS_BY_STATE[state] if step not in tried and not (tried and step is _FUNCTION))


class StepResult(StrEnum):
    """The result of one step."""

    CURED = "cured"  # the card works afterwards
    FAILED = "failed"
    SKIPPED = "skipped"
    PLANNED = "planned"  # in a dry run


class StepReport(msgspec.Struct, frozen=True):
    """One step. `why` is the state of the card after it, or the reason for skipping it."""

    step: ResetStep
    result: StepResult
    why: str
    lease: str | None = None
    duration_s: float | None = None


class NextAction(StrEnum):
    """The operator's next action after an escalation."""

    NOTHING = "nothing"
    ESCALATE = "escalate"  # only after a reset without that option
    STOP_PROCESSES = "stop_processes"
    REBOOT = "reboot"
    COLD_BOOT = "cold_boot"
    CHECK_CARD = "check_card"


class Escalation(Outcome, frozen=True):
    """The result of `reset --escalate`. `lease` is that of the last step; empty if none has run.

    `found` describes the card before the first step. `advice` explains `next_action`. `not_restored` lists what the card
    has lost with its driver. `refused` is set if a device in use has stopped the escalation.
    """

    found: str = ""
    steps: tuple[StepReport, ...] = ()
    next_action: NextAction = NextAction.NOTHING
    advice: str = ""
    not_restored: tuple[str, ...] = ()
    refused: str | None = None

    @property
    def exit_code(self) -> ExitCode:
        """POLICY after a refusal, and otherwise the ExitCode of the worst verdict."""
        return super().exit_code if self.refused is None else ExitCode.POLICY


class SlotEmpty(Failure):
    """No reset has run, because the slot is empty. The command line prints `outcome` instead of the message."""

    def __init__(self, card: str, outcome: Escalation) -> None:
        super().__init__(ExitCode.ABSENT, f"reset {card}: its slot is empty. {outcome.advice}")
        self.outcome = outcome


def advise_after_last_step(
    state: CardState, reports: Iterable[StepReport], port: Address, *, is_detected: bool
) -> tuple[NextAction, str]:
    """Return what to do about a card that still does not work. `is_detected`: nothing shows that its slot is empty."""
    if not is_detected:
        unused = f"if it was pulled on purpose, run `holdfast power off {port}`"
        return NextAction.CHECK_CARD, f"No card is detected. Check that it is seated; {unused}"
    if state is CardState.DRIVER_FAILED:
        return NextAction.REBOOT, "The card responds, so run `holdfast explain` for its driver's messages. Then reboot"
    if any(report.step is _POWER and report.result is StepResult.FAILED for report in reports):
        return NextAction.CHECK_CARD, (
            "Check the card's seating, its cable and its auxiliary power. If it has auxiliary power, which the slot "
            "does not cut, switch the host off and on first"
        )
    return NextAction.COLD_BOOT, "Drain the host, and switch it off and on; a warm reboot may not be enough"


def advise_on_blocked_kernel(programs: Collection[str], *, is_listed: bool) -> tuple[NextAction, str]:
    """Return what to do about a kernel operation that has not returned. `is_listed`: the kernel still has the card."""
    if programs:
        waiting = "; ".join(programs)
        return NextAction.STOP_PROCESSES, f"The kernel is waiting because {waiting}. Stop that, and repeat this command"
    if not is_listed:  # a function stays listed until its driver has returned
        return NextAction.CHECK_CARD, (
            "The kernel has removed the card, and is still busy with its slot; pciehp may be retrying a card that does "
            "not respond. Check the card's seating, its cable and its auxiliary power"
        )
    return NextAction.REBOOT, (
        "A driver has not released the card, so a further step could hang the host. Drain the host and reboot it. "
        "The reboot may hang too; then switch the host off and on"
    )


def list_unrestored(identities: Iterable[Identity]) -> tuple[str, ...]:
    """Return what the users of these functions must set up again, because their drivers were bound again."""
    lost = (_RESTORE_BY_BASE_CLASS.get(identity.class_code >> 16) for identity in identities)
    return tuple(dict.fromkeys(item or "the state of the programs that used it" for item in lost))


def find_peer_link(identity: Identity, port: Address, topology: Topology) -> tuple[str, str] | None:
    """Return the interconnect that probably links a GPU to others, and the vendor's command that resets them together.

    Config space does not show these links, so a bridge between two cards is missed.
    """
    others = [function.identity for function in topology if port not in topology.path_to_root(function.address)]
    if identity.vendor == _NVIDIA and identity.is_display:
        has_switch = any(other.is_nvswitch for other in others)
        return ("NVLink", "nvidia-smi --gpu-reset") if has_switch else None
    is_instinct = identity.vendor == _AMD and identity.class_code >> 8 in _INSTINCT_CLASSES
    if is_instinct and any((other.vendor, other.device) == (_AMD, identity.device) for other in others):
        return "XGMI", "amd-smi reset --gpureset --gpu all"
    return None

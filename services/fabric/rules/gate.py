"""The gate: decide whether an operation may take devices from their users. No I/O.

Every such operation passes `GATE_TABLE` as the last check for its lease, so all clients get the same answer, and a dry
run gets that of the real run. `risks` finds the inputs, and `gate_refusals` words the result.
"""

from collections.abc import Collection, Iterable
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple

from holdfast.shared.decisions.tables import DecisionRow, DecisionTable, when
from holdfast.shared.protocol.fabric import Open, Priority, Use, UseKind
from holdfast.shared.protocol.requests import Cause

INJECTION_CAUSE: Final = "inject"  # of a request that is only checked, and never granted


class GatedOperation(Enum):
    """An operation that can take a device from its users."""

    HOLD = auto()
    RESET = auto()  # also each step of an escalation
    RESET_IN_HOLD = auto()
    POWER_OFF = auto()
    REPAIR = auto()  # of a mask or a link-down that has no lease
    SECOND_STAGE = auto()
    INJECTION = auto()  # an error that the self-test or an operator causes


class RiskKind(StrEnum):
    """A way in which an operation can do harm. If a row has `Ruling.UNLESS_KIND`, the value is its override."""

    BOUND_DRIVER = "driver"
    USE = "use"  # such as a mount, an interface that is up, or an open node
    UNBIND_BLOCKER = "blocker"  # a use for which NVIDIA's drivers or VFIO would wait in their unbind
    ONLY_COPY = "only-copy"  # of the root file system or the ledger
    SETTINGS = "settings"
    PEERS = "peers"
    OTHER_HALF = "other-half"
    DRIVER_RESETS = "driver-resets"
    VIRTUAL_CHANNELS = "virtual-channels"
    SURPRISE_DOWN = "surprise-down"
    HOTPLUG = "hotplug"


class Risk(NamedTuple):
    """A risk that was found at the port of an operation."""

    kind: RiskKind
    description: str
    # False if the operation avoids it: the function is not reset, its driver handles the reset, and so on. An override
    # may still name it.
    applies: bool = True
    use: Use | None = None
    advice: str = ""  # how to avoid it


class Ruling(Enum):
    """Whether a risk refuses an operation, and what lifts that refusal."""

    ALLOW = auto()
    REFUSE = auto()
    UNLESS_USE = auto()  # `--override` with the name or the kind of the use
    UNLESS_KIND = auto()  # `--override` with the kind of the risk


class GateConditions(NamedTuple):
    """The inputs of `GATE_TABLE`."""

    operation: GatedOperation
    risk: RiskKind


_HOLD: Final = frozenset({GatedOperation.HOLD})
_RESET: Final = frozenset({GatedOperation.RESET})
_RESET_IN_HOLD: Final = frozenset({GatedOperation.RESET_IN_HOLD})
_POWER_OFF: Final = frozenset({GatedOperation.POWER_OFF})
_REPAIR: Final = frozenset({GatedOperation.REPAIR})
_SECOND_STAGE: Final = frozenset({GatedOperation.SECOND_STAGE})
_INJECTION: Final = frozenset({GatedOperation.INJECTION})
_RESETS: Final = _RESET | _RESET_IN_HOLD
_ALL: Final = frozenset(GatedOperation) - _REPAIR  # that has its own rows
_WITHOUT_OVERRIDES: Final = _SECOND_STAGE | _INJECTION
_USES: Final = frozenset({RiskKind.USE, RiskKind.SETTINGS})

GATE_TABLE: Final = DecisionTable[GateConditions, Ruling](
    GateConditions,
    DecisionRow("G1", when(risk=RiskKind.BOUND_DRIVER, operation=_HOLD),
        Ruling.UNLESS_USE, "only the user knows whether the tool needs the driver; `--drivers` says so"),
    DecisionRow("G2", when(risk=RiskKind.BOUND_DRIVER, operation=_ALL - _HOLD),
        Ruling.ALLOW, "the driver is notified or unbound"),

    DecisionRow("G3", when(risk=RiskKind.USE, operation=_HOLD | _RESETS | _POWER_OFF),
        Ruling.UNLESS_USE, "I/O would fail, and data could be lost"),
    DecisionRow("G4", when(risk=RiskKind.SETTINGS, operation=_HOLD | _RESETS),
        Ruling.UNLESS_USE, "an unbind discards them"),
    DecisionRow("G5", when(risk=RiskKind.SETTINGS, operation=_POWER_OFF),
        Ruling.ALLOW, "the user wants the card to be removed"),
    DecisionRow("G6", when(risk=_USES, operation=_INJECTION),
        Ruling.REFUSE, "a test is not worth any risk"),
    DecisionRow("G7", when(risk=_USES | {RiskKind.ONLY_COPY}, operation=_SECOND_STAGE),
        Ruling.ALLOW, "the failed recovery has ended the use already"),
    DecisionRow("G8", when(risk=RiskKind.UNBIND_BLOCKER, operation=_ALL),
        Ruling.REFUSE, "the unbind could wait for ever, and no user is there to end it"),
    DecisionRow("G9", when(risk=RiskKind.ONLY_COPY, operation=_ALL - _SECOND_STAGE),
        Ruling.REFUSE, "Holdfast could not finish without that drive"),

    DecisionRow("G10", when(risk=RiskKind.PEERS, operation=_RESETS | _POWER_OFF),
        Ruling.UNLESS_KIND, "the linked GPUs could hang"),
    DecisionRow("G11", when(risk=RiskKind.PEERS, operation=_WITHOUT_OVERRIDES),
        Ruling.REFUSE, "the linked GPUs could hang"),
    DecisionRow("G12", when(risk=RiskKind.PEERS, operation=_HOLD),
        Ruling.ALLOW, "a hold resets nothing, and is how the vendor's tool resets linked GPUs"),

    DecisionRow("G13", when(risk=RiskKind.OTHER_HALF, operation=_RESET | _POWER_OFF),
        Ruling.UNLESS_KIND, "the card's other link may lose power too"),
    DecisionRow("G14", when(risk=RiskKind.DRIVER_RESETS, operation=_HOLD | _RESET),
        Ruling.UNLESS_KIND, "a reset during the unbind of pciehp can crash the kernel"),
    DecisionRow("G15", when(risk=RiskKind.VIRTUAL_CHANNELS, operation=_RESETS),
        Ruling.UNLESS_KIND, "only the kernel restores their arbitration tables"),
    DecisionRow("G16", when(risk=RiskKind.SURPRISE_DOWN, operation=_HOLD | _RESET),
        Ruling.UNLESS_KIND, "the firmware may restart the host"),
    DecisionRow("G17", when(risk=RiskKind.HOTPLUG, operation=_HOLD),
        Ruling.UNLESS_KIND, "the device may be removed under the tool"),

    DecisionRow("G18", when(risk=RiskKind.OTHER_HALF, operation=_ALL - _RESET - _POWER_OFF),
        Ruling.ALLOW, "it cuts no power"),
    DecisionRow("G19", when(risk=RiskKind.DRIVER_RESETS, operation=_ALL - _HOLD - _RESET),
        Ruling.ALLOW, "it does not unbind pciehp, or unbinds such a driver first"),
    DecisionRow("G20", when(risk=RiskKind.VIRTUAL_CHANNELS, operation=_ALL - _RESETS),
        Ruling.ALLOW, "the channels are restored at least as well as without Holdfast"),
    DecisionRow("G21", when(risk=RiskKind.SURPRISE_DOWN, operation=_ALL - _HOLD - _RESET),
        Ruling.ALLOW, "Linux takes the link down in the same way"),
    DecisionRow("G22", when(risk=RiskKind.HOTPLUG, operation=_ALL - _HOLD),
        Ruling.ALLOW, "Linux does not mask such a slot either"),

    DecisionRow("G23", when(risk=RiskKind.DRIVER_RESETS, operation=_REPAIR),
        Ruling.REFUSE, "it unbinds pciehp as a hold does, and its request has no overrides"),
    DecisionRow("G24", when(risk=frozenset(RiskKind) - {RiskKind.DRIVER_RESETS}, operation=_REPAIR),
        Ruling.ALLOW, "it takes no link down"),
)  # fmt: skip


def classify_operation(request: Open) -> GatedOperation | None:
    """Return None for a lease that takes nothing from a user, or whose devices have stopped working already."""
    if request.cause == Cause.SECOND_STAGE:
        return GatedOperation.SECOND_STAGE
    if request.cause == INJECTION_CAUSE:
        return GatedOperation.INJECTION
    if request.repairs_orphan:
        return GatedOperation.REPAIR
    if request.priority is Priority.HOLD:
        return GatedOperation.HOLD
    if request.priority is Priority.USER and request.cause != Cause.ORPHAN_REPAIR:
        return GatedOperation.RESET if request.intent.enclosing_hold is None else GatedOperation.RESET_IN_HOLD
    if request.priority is Priority.SLOT_OPERATION and request.intent.cuts_power:
        return GatedOperation.POWER_OFF
    return None


def find_ruling(operation: GatedOperation, risk: Risk) -> Ruling:
    """Return the ruling on one risk."""
    return GATE_TABLE.evaluate(GateConditions(operation, risk.kind)).result if risk.applies else Ruling.ALLOW


def is_named(risk: Risk, overrides: Collection[str]) -> bool:
    """Return whether one of the overrides names a risk."""
    if risk.use is None:
        return risk.kind in overrides
    return risk.use.name in overrides or risk.use.kind in overrides


def list_refusing_risks(operation: GatedOperation, risks: Iterable[Risk], overrides: Collection[str]) -> list[Risk]:
    """Return the risks for which the operation is refused."""
    refusing = []
    for risk in risks:
        ruling = find_ruling(operation, risk)
        if ruling is Ruling.REFUSE or (ruling is not Ruling.ALLOW and not is_named(risk, overrides)):
            refusing.append(risk)
    return refusing


def list_unmatched_overrides(risks: Collection[Risk], overrides: Iterable[str]) -> tuple[str, ...]:
    """Return the overrides that name no risk. Their user may have named the wrong device.

    `open` always matches, because a script cannot know whether a daemon has the device open at this moment.
    """
    checked = (name for name in dict.fromkeys(overrides) if name != UseKind.OPEN_IN_PROCESS)
    return tuple(name for name in checked if not any(is_named(risk, (name,)) for risk in risks))

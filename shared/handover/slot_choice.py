"""Decide whether mode protect takes a slot from pciehp. No I/O.

A slot is taken only where Linux alone can lose a card that Holdfast would keep, and a drive's slot only on request.
The fabric applies `SLOT_CHOICE_TABLE` to a live host, `holdfast selftest` before the services run, and `holdfast plan`
to a dump. `holdfast doctor` prints the fabric's result.
"""

from collections.abc import Mapping, Sequence
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple

from holdfast.shared.decisions.tables import DecisionRow, DecisionTable, when
from holdfast.shared.pcie import Address, Function, Topology

from .protect_risks import DRIVERS_BY_KERNEL_CALL, KernelCall, Overrides, Risk, RiskKind, describe_risks, is_accepted
from .reading import CardKind, classify_card

_MASS_STORAGE_CLASS: Final = 0x01
_UNREADABLE_CLASS_CODE: Final = 0xFF_FFFF
DRIVE_RISK: Final = (
    "a script that resets a drive can lose its file system, a drive that is swapped during a recovery can get the "
    "old one's writes, and the slot has no files `power` and `attention`"
)


class Content(Enum):
    """The kind of card in a slot."""

    NOTHING = auto()
    UNKNOWN = auto()
    DRIVE = auto()  # or a storage controller, at any depth
    BAYS = auto()  # a switch with hotplug slots, which may get drives at any time
    ADAPTER = auto()  # a card that is none of the others
    ACCELERATOR = auto()  # or any other card whose driver can reset it, as mlx5 does for new firmware


class Choice(StrEnum):
    """Whether a slot is protected, or the reason for which it stays with pciehp."""

    EMPTY = "empty"
    UNKNOWN = "unknown"
    DRIVE = "drive"
    NO_GAIN = "no_gain"
    RISK = "risk"
    IMPOSSIBLE = "impossible"  # the firmware, the kernel or the installation rules protection out; no row gives this
    PROTECTED = "protected"

    @property
    def is_intended(self) -> bool:
        """Whether nothing is wrong with a slot that has this result."""
        return self not in {Choice.UNKNOWN, Choice.IMPOSSIBLE}


class ChoiceConditions(NamedTuple):
    """The inputs of `SLOT_CHOICE_TABLE`. Where the last two are unknown, they have the value that protects the slot."""

    content: Content
    accepts_drive: bool  # by the override
    has_risk: bool  # one of `protect_risks` that no override accepts
    has_dpc: bool  # enabled at or above the port
    ignores_own_resets: bool  # as in `KernelTraits`


_DRIVES: Final = when(content={Content.DRIVE, Content.BAYS})
_ADAPTER: Final = when(content=Content.ADAPTER)
_SAFE: Final = when(has_risk=False)

# The explanation of a row that takes a card is its gain. tests/simulation/test_slot_choice.py shows each of them.
SLOT_CHOICE_TABLE: Final = DecisionTable[ChoiceConditions, Choice](
    ChoiceConditions,
    DecisionRow("C1", when(content=Content.UNKNOWN),
        Choice.UNKNOWN, "a function in the slot cannot be read, and may be a drive"),

    # --- Nothing to gain, or too much to lose ---
    DecisionRow("C2", when(content=Content.NOTHING, accepts_drive=False),
        Choice.EMPTY, "it is empty, and pciehp must enumerate the next card"),
    DecisionRow("C3", when(content=Content.DRIVE, accepts_drive=False),
        Choice.DRIVE, "it holds a drive or a storage controller"),
    DecisionRow("C4", when(content=Content.BAYS, accepts_drive=False),
        Choice.DRIVE, "it holds a switch with hotplug bays"),
    DecisionRow("C5", _ADAPTER | when(has_dpc=False, ignores_own_resets=True),
        Choice.NO_GAIN,
        "nothing can be gained, because DPC is off and this kernel ignores the link changes of its own resets"),

    # --- A gain, but a risk that no override accepts ---
    DecisionRow("C6", when(content={Content.NOTHING, Content.DRIVE, Content.BAYS}, accepts_drive=True, has_risk=True),
        Choice.RISK),
    DecisionRow("C7", _ADAPTER | when(has_dpc=True, has_risk=True),
        Choice.RISK),
    DecisionRow("C8", _ADAPTER | when(has_dpc=False, ignores_own_resets=False, has_risk=True),
        Choice.RISK),
    DecisionRow("C9", when(content=Content.ACCELERATOR, has_risk=True),
        Choice.RISK),

    # --- Protected ---
    DecisionRow("C10", _SAFE | when(content=Content.NOTHING, accepts_drive=True),
        Choice.PROTECTED, "nothing while the slot is empty"),
    DecisionRow("C11", _SAFE | _DRIVES | when(accepts_drive=True),
        Choice.PROTECTED, "keeps a drive through a DPC recovery"),
    DecisionRow("C12", _SAFE | _ADAPTER | when(has_dpc=True),
        Choice.PROTECTED, "keeps the device through a DPC recovery that pciehp would not wait for"),
    DecisionRow("C13", _SAFE | _ADAPTER | when(has_dpc=False, ignores_own_resets=False),
        Choice.PROTECTED,
        "keeps the device through the kernel's own bus resets, which pciehp can take for a removal before Linux 6.16"),
    DecisionRow("C14", _SAFE | when(content=Content.ACCELERATOR),
        Choice.PROTECTED, "keeps the device when its driver resets the link, and through any recovery"),
)  # fmt: skip


class KernelTraits(NamedTuple):
    """The features of a kernel's pciehp. None means unknown."""

    # It ignores the changes of link and in-band presence that DPC and the kernel's bus resets cause (Linux 6.16).
    ignores_own_resets: bool | None = None
    waits_for_dpc: bool | None = None


class SlotTraits(NamedTuple):
    """A slot, as far as it decides who has it."""

    path: Sequence[Address]  # the port, and the bridges above it
    content: Content
    has_dpc: bool | None  # enabled at or above the port; None if that is unknown
    declares_pins: bool
    risks: Sequence[Risk] = ()


class SlotChoice(NamedTuple):
    """The result for one slot."""

    choice: Choice
    why_not: str = ""  # why it stays with pciehp, and what an override would gain and risk
    gain: str = ""  # of protecting it, with the overrides that it needs
    holds_drives: bool = False
    loses_drive: bool = False  # Linux alone can remove its drive in a DPC recovery of ordinary length


def classify_content(
    slot: Address,
    topology: Topology,
    drivers: Mapping[Address, str | None],
    *,
    has_block_device: bool = False,
    has_resetting_driver: bool = False,
) -> Content:
    """Return what is in a slot. `drivers` has every function that the kernel has below it.

    Only a live host can show a block device, or that a driver with an unknown name resets its card.
    """
    functions = topology.descendants(slot)
    classes = {function.identity.class_code for function in functions}
    if has_block_device or _MASS_STORAGE_CLASS in {code >> 16 for code in classes}:
        return Content.DRIVE
    if _UNREADABLE_CLASS_CODE in classes or not all(map(topology.find, drivers)):
        return Content.UNKNOWN
    if any(function.hotplug_capable for function in functions):
        return Content.BAYS
    if not functions:
        return Content.NOTHING
    is_accelerator = has_resetting_driver or _is_accelerator(topology.children(slot), drivers)
    return Content.ACCELERATOR if is_accelerator else Content.ADAPTER


def _is_accelerator(card: Sequence[Function], drivers: Mapping[Address, str | None]) -> bool:
    """Return whether a card's driver is known to reset it, or it gets an accelerator's delays for such a reset."""
    is_passed_through = any("vfio" in (drivers.get(function.address) or "") for function in card)
    if any(drivers.get(function.address) in DRIVERS_BY_KERNEL_CALL[KernelCall.RESET_BUS] for function in card):
        return True
    class_codes = [function.identity.class_code for function in card]
    return classify_card(class_codes, may_reset_bus=not is_passed_through) is CardKind.ACCELERATOR


def choose_slot(slot: SlotTraits, kernel: KernelTraits, overrides: Overrides = ()) -> SlotChoice:
    """Decide who has a slot."""
    port = slot.path[0]
    risks = [risk for risk in slot.risks if not is_accepted(overrides, slot.path, risk.kind)]
    conditions = ChoiceConditions(
        slot.content,
        accepts_drive=is_accepted(overrides, slot.path, RiskKind.DRIVE),
        has_risk=bool(risks),
        has_dpc=slot.has_dpc is not False,
        ignores_own_resets=bool(kernel.ignores_own_resets),
    )
    row = SLOT_CHOICE_TABLE.evaluate(conditions)
    if row.result in {Choice.UNKNOWN, Choice.EMPTY, Choice.NO_GAIN}:
        return SlotChoice(row.result, row.explanation)
    gain = SLOT_CHOICE_TABLE.evaluate(conditions._replace(has_risk=False, accepts_drive=True)).explanation
    holds_drives = slot.content in {Content.DRIVE, Content.BAYS}
    loses_drive = False
    if holds_drives:
        gain, loses_drive = _describe_drive_gain(gain, slot, kernel)
    if row.result is Choice.DRIVE:
        risks.insert(0, Risk(RiskKind.DRIVE, f"{row.explanation}. With protection, {DRIVE_RISK}"))
    why_not = describe_risks(port, risks) if risks else ""
    return SlotChoice(row.result, why_not, gain, holds_drives, loses_drive)


def _describe_drive_gain(gain: str, slot: SlotTraits, kernel: KernelTraits) -> tuple[str, bool]:
    """Qualify the gain for a drive. Also return whether Linux alone can lose it in an ordinary DPC recovery."""
    if slot.has_dpc is False and kernel.ignores_own_resets:
        return "nothing, because DPC is off and this kernel ignores the link changes of its own resets", False
    if slot.has_dpc is False:
        return "little, because DPC is off and pciehp rarely takes a bus reset for a removal", False
    if kernel.waits_for_dpc is False:
        return f"{gain}, for which this kernel's pciehp does not wait", bool(slot.has_dpc)
    if slot.declares_pins or kernel.ignores_own_resets:
        return f"{gain} of more than 4 s, which is rare, and only if the slot has presence pins", False
    when_lost = "this kernel" if kernel.ignores_own_resets is False else "Linux before 6.16"
    is_lost = bool(slot.has_dpc) and kernel.ignores_own_resets is False
    return f"{gain}; {when_lost} removes it then, unless its slot has presence pins", is_lost


def _qualify_gain(slot: Address, choices: Mapping[Address, SlotChoice], topology: Topology) -> SlotChoice:
    chosen = choices[slot]
    above = (port for port in topology.path_to_root(slot)[1:] if port in choices)
    if chosen.gain and (port := next((port for port in above if choices[port].choice is Choice.DRIVE), None)):
        return chosen._replace(gain=f"{chosen.gain}, unless pciehp removes the switch in slot {port}")
    return chosen


def leave_slots_above(choices: Mapping[Address, SlotChoice], topology: Topology) -> dict[Address, SlotChoice]:
    """Return the choices with each slot above one of pciehp's left to pciehp too. Slots are chosen as subtrees."""
    result = {slot: _qualify_gain(slot, choices, topology) for slot in choices}
    for slot, below in choices.items():
        for bridge in topology.ancestors(slot) if below.choice is not Choice.PROTECTED else ():
            if (above := result.get(bridge.address)) is not None and above.choice is Choice.PROTECTED:
                why_not = f"slot {slot} below it stays with the kernel"
                result[bridge.address] = above._replace(choice=below.choice, why_not=why_not)
    return result

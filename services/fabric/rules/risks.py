"""Find the risks of an operation, on which the gate then rules."""

import re
import shlex
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from holdfast.services.fabric.ledger.effects import QueryDeviceUses, QueryRememberedCards, QueryVfioFunctions
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.health_rules.card_failures import ACCEPT_COMMAND
from holdfast.shared.health_rules.cards import UnreadableCards
from holdfast.shared.health_rules.inventory import list_missing_cards
from holdfast.shared.pcie import Address, Function, Topology
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.peers import (
    NVIDIA_VENDOR,
    find_link_to_lost,
    find_other_half,
    find_peer_link,
    may_be_one_card,
    may_have_peers,
)
from holdfast.shared.protocol.fabric import (
    DRIVERS_WITH_RESET_CALLBACKS,
    Intent,
    Open,
    Priority,
    ReactionKind,
    Scope,
    Use,
    UseKind,
    driver_handles_reset,
)
from holdfast.shared.recovery import describe_link_down_effect, is_link_down_risk

from .coverage import is_firmware_first_at, read_subtree_reactions
from .driver_resets import find_colliding_drivers, find_known_resetting_drivers
from .gate import GatedOperation, Risk, RiskKind

_NVME_CONTROLLER_REGEX: Final = re.compile(r"nvme\d+")
_BLOCKS_UNBIND: Final = frozenset({UseKind.OPEN_IN_PROCESS, UseKind.EXCLUSIVELY_CLAIMED, UseKind.VFIO})
_RISK_BY_USE_KIND: Final = {
    UseKind.DRIVER_BOUND: RiskKind.BOUND_DRIVER,
    UseKind.SETTINGS: RiskKind.SETTINGS,
}


async def find_risks(
    state: FabricState, request: Open, port: Address, operation: GatedOperation, *, claims_disks: bool
) -> tuple[Risk, ...]:
    """Return the risks at a port. `claims_disks`: its unused disks cannot be mounted from now on."""
    if operation is GatedOperation.REPAIR:
        return tuple(await _find_driver_reset_risks(state, request, port))
    topology = state.topology
    affected = list_affected_functions(topology, request, port)
    peers = await _find_peer_risks(topology, request, port, affected)
    if operation is GatedOperation.SECOND_STAGE:
        return peers or await _find_unbind_blockers(topology, port)
    # The other steps of an escalation affect the whole port, and have the same overrides.
    checked = _with_virtual_functions(topology, _list_subtree(topology, port)) if request.overrides else affected
    uses = await QueryDeviceUses(tuple(sorted(checked)), claim_for=request.id if claims_disks else None)
    return (
        *_list_use_risks(uses, request.intent, affected),
        *peers,
        *_list_other_halves(topology, port, request.intent),
        *_list_virtual_channel_risks(state, request.intent, port, affected),
        *await _find_driver_reset_risks(state, request, port),
        *await _find_reaction_risks(state, request, port),
    )


def list_affected_functions(topology: Topology, request: Open, port: Address) -> frozenset[Address]:
    """Return the functions that an operation resets, or may. The reset of one also affects its virtual functions."""
    if request.intent.kernel_reset is not None:
        return _with_virtual_functions(topology, {request.intent.kernel_reset})
    if request.scope is Scope.LINK_RESET or request.intent.cuts_power:
        return _with_virtual_functions(topology, _list_subtree(topology, port))
    return _with_virtual_functions(topology, {request.port})


def _list_subtree(topology: Topology, port: Address) -> set[Address]:
    return {function.address for function in topology.subtree(port)}


def _with_virtual_functions(topology: Topology, functions: Collection[Address]) -> frozenset[Address]:
    return frozenset(
        item.address for item in topology if item.address in functions or item.physical_function in functions
    )


# --- Uses ---


def _list_use_risks(uses: Sequence[Use], intent: Intent, affected: Collection[Address]) -> Iterator[Risk]:
    surviving = _list_surviving_kinds(intent.kernel_reset, [use for use in uses if use.function in affected])
    for use in uses:
        applies = use.function in affected and (use.kind not in surviving or _may_be_admin_command(use))
        if use.kind is UseKind.DRIVER_BOUND and (intent.unbinds_drivers or intent.keeps_drivers):
            applies = False
        if intent.keeps_drivers and (use.kind is UseKind.SETTINGS or use.name == "nvidia_drm"):  # only for an unbind
            applies = False
        description = f"{use.function}: {use.detail or use.name}"
        yield Risk(_RISK_BY_USE_KIND.get(use.kind, RiskKind.USE), description, applies, use)
        if use.is_vital and (intent.unbinds_drivers or intent.cuts_power):
            yield Risk(RiskKind.ONLY_COPY, description, applies)


def _list_surviving_kinds(function: Address | None, uses: Sequence[Use]) -> frozenset[UseKind]:
    """Return the kinds of use that continue after the kernel has reset `function`; None: the kernel does not reset.

    The kernel does not notify the drivers of virtual functions. If there are any, all drivers are unbound first.
    """
    drivers = {use.function: use.name for use in uses if use.kind is UseKind.DRIVER_BOUND}
    if function is None or drivers.keys() != {function}:
        return frozenset()
    return DRIVERS_WITH_RESET_CALLBACKS.get(drivers[function], frozenset())


def would_break_mounts(risks: Sequence[Risk], intent: Intent, affected: Collection[Address]) -> bool:
    """Return whether a file system that is mounted after the check would lose its disk by this operation."""
    uses = [risk.use for risk in risks if risk.use is not None and risk.use.function in affected]
    return UseKind.MOUNTED not in _list_surviving_kinds(intent.kernel_reset, uses)


def keeps_driver(risks: Sequence[Risk], intent: Intent) -> bool:
    """Return whether the kernel resets a function whose driver stays bound."""
    uses = (risk.use for risk in risks if risk.use is not None and risk.kind is RiskKind.BOUND_DRIVER)
    return any(use.function == intent.kernel_reset and driver_handles_reset(use.name) for use in uses)


def _may_be_admin_command(use: Use) -> bool:
    """Return whether a program may be formatting a drive, or loading its firmware. nvme-cli also takes a namespace."""
    return bool(_NVME_CONTROLLER_REGEX.fullmatch(use.name) or use.is_open_in_nvme_cli)


async def _find_unbind_blockers(topology: Topology, port: Address) -> tuple[Risk, ...]:
    """Return the users for which NVIDIA's drivers or VFIO would wait. Since release 595, nvidia then waits for ever."""
    below = topology.descendants(port)
    functions = {item.address for item in below if item.identity.vendor == NVIDIA_VENDOR and not item.kind.is_bridge}
    functions.update(await QueryVfioFunctions(tuple(item.address for item in below)))
    uses = await QueryDeviceUses(tuple(sorted(functions))) if functions else ()
    return tuple(
        Risk(RiskKind.UNBIND_BLOCKER, f"{use.function}: {use.detail or use.name}", use=use)
        for use in uses
        if use.kind in _BLOCKS_UNBIND
    )


# --- Other cards ---


def _split_at(topology: Topology, port: Address) -> tuple[list[Function], list[Function]]:
    """Return the physical endpoints at or below a port, and the others."""
    inside = _list_subtree(topology, port)
    endpoints = [item for item in topology if not item.kind.is_bridge and item.physical_function is None]
    own = [item for item in endpoints if item.address in inside]
    others = [item for item in endpoints if item.address not in inside]
    return own, others


async def _find_peer_risks(
    topology: Topology, request: Open, port: Address, affected: Collection[Address]
) -> tuple[Risk, ...]:
    """Return the GPUs at a port that may be linked to others.

    One that has dropped off the bus counts on either side (test_a_gpu_that_has_dropped_out_is_still_a_peer).
    """
    own, others = _split_at(topology, port)
    if not any(may_have_peers(function.identity) for function in (*own, *others)):
        return ()
    cards = await QueryRememberedCards()
    missing = [] if isinstance(cards, UnreadableCards) else list_missing_cards(cards, topology)
    lost = {card.address: card.identity for card in missing if port not in card.path}
    risks = []
    for function in own:
        if link := find_link_to_lost(function.identity, lost):
            advice = _advise_for_lost_peer(link.peers[0])
        elif link := find_peer_link(function.identity, others):
            hold = ("holdfast", "hold", *map(str, (function.address, *link.peers)), "--drivers", "keep", "--")
            advice = f"Stop all GPU jobs. To reset the GPUs together, run `{shlex.join((*hold, *link.tool))}`"
        else:
            continue
        applies = function.address in affected
        risks.append(Risk(RiskKind.PEERS, f"{function.address}: {link.risk}", applies, advice=advice))
    for card in (card for card in missing if port in card.path):
        if link := find_peer_link(card.identity, others):
            applies = request.scope is Scope.LINK_RESET  # the slot of a pulled card may be switched off
            advice = _advise_for_lost_peer(card.address)
            risks.append(Risk(RiskKind.PEERS, f"{card.address}: {link.risk}", applies, advice=advice))
    if isinstance(cards, UnreadableCards):
        risks += _list_unknown_peer_risks(topology, request, port, affected, cards.why)
    return tuple(risks)


def _list_unknown_peer_risks(
    topology: Topology, request: Open, port: Address, affected: Collection[Address], why: str
) -> Iterator[Risk]:
    """Yield what only the list of cards could rule out: a missing twin of a GPU here, or a missing GPU here."""
    own, others = _split_at(topology, port)
    advice = "Try again, or see `holdfast check`"
    for function in filter(_can_be_linked, own):
        description = f"{function.address}: cannot determine whether a linked GPU is missing, because {why}"
        yield Risk(RiskKind.PEERS, description, function.address in affected, advice=advice)
    if any(map(_can_be_linked, others)):
        for vacant in (item for item in topology.subtree(port) if item.is_port and not topology.children(item.address)):
            description = f"{vacant.address}: cannot determine whether it has lost a linked GPU, because {why}"
            yield Risk(RiskKind.PEERS, description, request.scope is Scope.LINK_RESET, advice=advice)


def _can_be_linked(function: Function) -> bool:
    """Return whether a second card of this model would count as a peer."""
    return find_peer_link(function.identity, (function,)) is not None


def _advise_for_lost_peer(lost: Address) -> str:
    return (
        f"{lost} is missing, so switch the host off and on instead. If that card was removed on purpose, run "
        f"`{ACCEPT_COMMAND.format(lost)}`"
    )


def _list_other_halves(topology: Topology, port: Address, intent: Intent) -> Iterator[Risk]:
    own, others = _split_at(topology, port)
    for function in own:
        if (half := find_other_half(function.identity, others)) is not None:
            why = (
                f"{half} has the same serial number as the card below {port}, so it may also lose power with that slot"
            )
            applies = intent.cuts_power and may_be_one_card(function, half, topology)
            yield Risk(RiskKind.OTHER_HALF, why, applies, advice=f"Make sure that nothing uses {half}")


# --- The card and its port ---


def _list_virtual_channel_risks(
    state: FabricState, intent: Intent, port: Address, affected: Collection[Address]
) -> Iterator[Risk]:
    advice = "Use --method kernel" if state.topology.has_kernel else ""
    for function in state.topology.descendants(port) or (state.topology.get(port),):
        if _uses_virtual_channels(state, function):
            why = f"{function.address} may use several virtual channels, whose arbitration Holdfast cannot restore"
            applies = function.address in affected and function.address != intent.kernel_reset
            yield Risk(RiskKind.VIRTUAL_CHANNELS, why, applies, advice=advice)


def _uses_virtual_channels(state: FabricState, function: Function) -> bool:
    """Return whether a second channel is enabled, on the link or inside a multi-function device."""
    snapshot = state.snapshot_of(function.address)
    controls = filter(function.has_register, (*reg.VC_RESOURCE_CONTROL[1:], *reg.MFVC_RESOURCE_CONTROL[1:]))
    return snapshot is not None and any(
        (snapshot.saved_value_of(control, function.capabilities.base_offset(control) or 0) or 0) & reg.VC_ENABLE
        for control in controls
    )


async def _find_driver_reset_risks(state: FabricState, request: Open, port: Address) -> list[Risk]:
    colliding = await find_colliding_drivers(state, request, port)
    # Whether pciehp has the slot at this moment must not decide whether the override matches.
    is_overridden = RiskKind.DRIVER_RESETS in request.overrides
    if is_overridden and not state.topology.has_kernel:  # a recipe for a real host must run there too
        return [Risk(RiskKind.DRIVER_RESETS, "the simulator's drivers reset no slot", applies=False)]
    drivers = await find_known_resetting_drivers(state.topology, port) if is_overridden else colliding
    advice = "If the tool works without the driver, use --drivers unbind" if request.priority is Priority.HOLD else ""
    if request.repairs_orphan:
        advice = "Unbind that driver through sysfs first, and bind it again after the repair"
    return [Risk(RiskKind.DRIVER_RESETS, item.description, item in colliding, advice=advice) for item in drivers]


async def _find_reaction_risks(state: FabricState, request: Open, port: Address) -> list[Risk]:
    """Return the reactions to the loss of a link that cannot be masked.

    A Secondary Bus Reset never causes Surprise Down. Nor should a power cut, but no register shows that a port obeys.
    """
    is_hold = request.priority is Priority.HOLD
    if not (is_hold or request.intent.cuts_power or request.overrides):
        return []
    kernel_handles_errors = state.topology.locked_down and not is_firmware_first_at(state, port)
    risks = []
    for reaction in await read_subtree_reactions(state, port):
        if reaction.kind is not ReactionKind.DPC:  # that also needs an unmasked error, which most tools never cause
            drops_link = (
                request.scope is Scope.LINK_RESET if is_hold else request.intent.cuts_power and reaction.port == port
            )
            effect = describe_link_down_effect(reaction, kernel_handles_errors=kernel_handles_errors)
            applies = drops_link and is_link_down_risk(reaction)
            risks.append(Risk(RiskKind(reaction.kind), reaction.description, applies, advice=effect))
    return risks

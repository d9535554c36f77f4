"""Remember a host's cards and their failures, also across a reboot. No I/O: `linux.InventoryFile` stores the list.

Theory of operation
-------------------
The kernel's log and the services' records end with a boot. Without a list, a host that starts with one card too few
looks like a host that never had it. `check` and the kernel service both maintain the list, so either works alone.

Bus numbers move when a card is added or removed. A card is therefore recognised by its place, which is the device and
function numbers on the way from the root, and by its model. A new card of the same kind replaces a missing one.
"""

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from holdfast.shared.health import Health
from holdfast.shared.pcie import Address, Topology

from .card_failures import (
    ACCEPT_ADVICE,
    NOT_STARTED_CHECK,
    evaluate_failures,
    is_acknowledged,
    list_open_signs,
    update_failure,
)
from .cards import Card, Evidence
from .device_states import FunctionReading
from .devices import CARD_MISSING_CHECK, STILL_FAILED_CHECK
from .failures import Sign, is_over
from .findings import AuditFinding, make_finding, make_unknown

INVENTORY_CHECK: Final = "card_list"
INVENTORY_CHECKS: Final = frozenset({CARD_MISSING_CHECK, NOT_STARTED_CHECK, STILL_FAILED_CHECK, INVENTORY_CHECK})
WHOLE_INVENTORY: Final = "cards"  # stands for the function in a finding about the list itself
_MODESETTING_DRIVERS_BY_VENDOR: Final = {0x1002: ("amdgpu", "radeon"), 0x8086: ("i915", "xe")}
_MAX_FORMER_NAMES: Final = 64  # of one card; container runtimes give an interface random names


# From the most to the least exact. Two cards are the same, or one replaces the other, if a key is equal.
_MATCH_KEYS: Final[tuple[Callable[[Card], Hashable], ...]] = (
    lambda card: (card.vendor, card.device, card.place),
    lambda card: (card.vendor, card.device, card.path[0].device, card.path[0].function, len(card.path)),
    lambda card: (card.vendor, card.device),
    lambda card: card.place,
    lambda card: card.class_code >> 16,
)


def update_cards(
    remembered: Iterable[Card], functions: Sequence[FunctionReading], evidence: Evidence, boot_id: str
) -> tuple[Card, ...]:
    """Return the new list: the cards that are present, and those that are missing without an excuse."""
    by_card = _group_by_card(functions)
    found = {_make_card(group[0], boot_id): group for group in by_card}
    # The next boot gives the names to other devices.
    remembered = (card if card.boot_id == boot_id else msgspec.structs.replace(card, names=()) for card in remembered)
    previous, missing = _match(remembered, found)
    # While a card is being removed, one of its further functions can look like a card of its own.
    listed = {(item.path, item.identity.vendor, item.identity.device) for item in functions}
    missing = [card for card in missing if (card.path, card.vendor, card.device) not in listed]
    cards = [_update_present(card, previous.get(card), group, evidence) for card, group in found.items()]
    for path in evidence.lost:
        if not any(path[-1].shares_device(card.address) or path[-1] in card.path for card in (*cards, *missing)):
            missing.append(Card(path, boot_id, failed_by=evidence.reporter))
    cards += filter(None, (_update_missing(card, evidence, boot_id) for card in missing))
    current = {*evidence.logged_names, *((name, item.address) for item in functions for name in item.names)}
    return tuple(_update_names(card, current, boot_id) for card in sorted(cards, key=lambda card: card.path))


def list_missing_cards(remembered: Iterable[Card], topology: Topology) -> list[Card]:
    """Return the cards that a topology lacks without an excuse. The list need not be up to date."""
    endpoints = (item for item in topology if not item.kind.is_bridge and item.physical_function is None)
    paths = ((topology.path_to_root(item.address)[::-1], item.identity) for item in endpoints)
    functions = (FunctionReading(path, identity, has_driver=False, state=None) for path, identity in paths)
    _, missing = _match(remembered, [_make_card(group[0], "") for group in _group_by_card(functions)])
    return [card for card in missing if not card.is_excused]


def _group_by_card(functions: Iterable[FunctionReading]) -> Iterable[list[FunctionReading]]:
    """Group the functions of a card. Those on a root bus belong to the chipset, and each stands alone."""
    groups: dict[Hashable, list[FunctionReading]] = {}
    for function in sorted(functions, key=lambda function: function.address):
        address = function.address
        key = (address.domain, address.bus, address.device) if len(function.path) > 1 else address
        groups.setdefault(key, []).append(function)
    return groups.values()


def _make_card(function: FunctionReading, boot_id: str) -> Card:
    identity = function.identity
    return Card(function.path, boot_id, identity.vendor, identity.device, identity.class_code)


def _match(remembered: Iterable[Card], found: Iterable[Card]) -> tuple[dict[Card, Card], list[Card]]:
    """Return the remembered card of each found one that has one, and the remembered cards that are left."""
    pairs: dict[Card, Card] = {}
    # Of several missing cards of one model, a new one replaces a failed one last.
    missing = sorted(remembered, key=lambda card: bool(card.failed_by))
    new = list(found)
    for key in _MATCH_KEYS:
        candidates: dict[Hashable, list[Card]] = {}
        for card in new:
            candidates.setdefault(key(card), []).append(card)
        left = []
        for card in missing:
            same = candidates.get(key(card), []) if key is _MATCH_KEYS[0] or not card.is_excused else []
            if match := next((other for other in same if _may_replace(other, card)), None):
                same.remove(match)
                pairs[match] = card
            else:
                left.append(card)
        missing = left
        new = [card for card in new if card not in pairs]
    for card, unidentified in zip(
        [card for card in new if _is_physical_card(card)],
        [card for card in missing if not (card.vendor or card.is_excused)],
        strict=False,
    ):
        pairs[card] = unidentified
        missing.remove(unidentified)
    return pairs, missing


def _is_physical_card(card: Card) -> bool:
    return len(card.path) > 1 and not card.identity.is_virtual


def _may_replace(new: Card, old: Card) -> bool:
    """Return False for a volume in place of a drive, and for a card that waits for its firmware under another class."""
    is_same_model = (new.vendor, new.device) == (old.vendor, old.device)
    is_old_broken = bool(old.failed_by or old.unstarted)
    is_comparable = is_same_model or _is_physical_card(new) or not (is_old_broken or new.identity.is_virtual)
    is_same_kind = new.class_code >> 8 == old.class_code >> 8 or (new.identity.is_display and old.identity.is_display)
    if is_old_broken and not (is_same_model or is_same_kind or new.place == old.place):
        return False  # such as an HBA in another slot than the dead drive
    return is_comparable and (new.identity.is_essential or not old.identity.is_essential)


def _update_present(
    card: Card, previous: Card | None, functions: Sequence[FunctionReading], evidence: Evidence
) -> Card:
    is_same = previous is not None and (previous.vendor, previous.device) == (card.vendor, card.device)
    previous = previous if previous is not None and is_same else card
    # That of a working card is not read, so it would go stale if that card were replaced.
    known_serial = previous.serial if previous.failed_by or previous.unstarted or previous.accepted else None
    serial = next((item.serial for item in functions if item.serial is not None), known_serial)
    is_same = (
        previous.boot_id == card.boot_id and previous.has_function(card.address) and previous.serial in {None, serial}
    )
    earlier = previous if is_same else card
    detached_at = earlier.detached_at
    if all(function.state is not None for function in functions):
        is_detached = any(function.facts.detached_interface for function in functions)
        detached_at = (detached_at or evidence.uptime_s) if is_detached else None
    card = msgspec.structs.replace(card, names=earlier.names, detached_at=detached_at, serial=serial)
    return _update_starts(update_failure(card, earlier, functions, evidence), previous, functions, evidence)


def _update_starts(card: Card, previous: Card, functions: Sequence[FunctionReading], evidence: Evidence) -> Card:
    """Return a card with those of its functions that a driver has failed to start."""
    essential = [function for function in functions if function.identity.is_essential]
    idle = {function.address.function for function in essential if not _has_started(function, evidence)}
    failed = (
        item.address.function for item in essential if not item.has_driver and item.address in evidence.failed_probes
    )
    unstarted = idle & {*(() if _is_declined(card, previous, evidence) else previous.unstarted), *failed}
    accepted = idle & {*previous.accepted} if _is_same_specimen(card, previous, functions[0]) else set()
    if any(item.address in evidence.acknowledged for item in functions):
        accepted |= unstarted
    return msgspec.structs.replace(
        card,
        unstarted=tuple(sorted(unstarted - accepted)),
        accepted=tuple(sorted(accepted)),
        inode=functions[0].inode if unstarted or accepted else None,
    )


def _is_declined(card: Card, previous: Card, evidence: Evidence) -> bool:
    """Return whether the command line now forbids a GPU's driver. Release 0.6.0 recorded that as a failed probe."""
    is_old_record = previous.boot_id != card.boot_id or previous.inode is None
    drivers = _MODESETTING_DRIVERS_BY_VENDOR.get(card.vendor, ()) if card.identity.is_display else ()
    options = evidence.command_line.split()
    return is_old_record and any("nomodeset" in options or f"{driver}.modeset=0" in options for driver in drivers)


def _is_same_specimen(card: Card, previous: Card, first: FunctionReading) -> bool:
    """Return False if anything shows that another card of its model has replaced a card."""
    if previous.serial is not None:
        return card.serial == previous.serial
    is_enumerated_again = previous.boot_id == card.boot_id and previous.inode not in {None, first.inode}
    return previous.place == card.place and not is_enumerated_again


def _has_started(function: FunctionReading, evidence: Evidence) -> bool:
    """Return whether a probe has succeeded. Sysfs shows a driver from the start of its probe."""
    return is_over(Sign.PROBE, function.proofs) and (function.is_registered or not evidence.is_booting)


def accept_cards(
    cards: Iterable[Card], functions: Iterable[FunctionReading], address: Address | None, boot_id: str
) -> dict[Card, Card]:
    """Return the new record of the card with this address, or with None of each, if only the list reports it.

    If another card has taken the address of a missing one, the address stands for the missing one.
    """
    present = {group[0].path: group for group in _group_by_card(functions)}
    accepted = {}
    for card in (card for card in cards if not card.is_excused and (address is None or card.has_function(address))):
        own = _find_functions(card, present) if card.boot_id == boot_id else []
        is_hidden = address and not any(item.state is not None and item.state.has_failed for item in own)
        if not own or card.unstarted or (is_hidden and list_open_signs(card, own)):
            accepted[card] = _accept(card, boot_id, is_present=bool(own))
    of_earlier_boots = {card: new for card, new in accepted.items() if card.boot_id != boot_id}
    return of_earlier_boots if address and of_earlier_boots else accepted


def _accept(card: Card, boot_id: str, *, is_present: bool) -> Card:
    accepted = tuple(sorted({*card.accepted, *card.unstarted})) if is_present else ()
    return msgspec.structs.replace(
        card, boot_id=boot_id, failed_by="", signs=(), unstarted=(), accepted=accepted, is_excused=not is_present
    )


def _update_missing(card: Card, evidence: Evidence, boot_id: str) -> Card | None:
    """Return the record of a card that is absent; None once an intended absence has outlasted a boot."""
    path = set(card.path)
    has_failed = bool(card.failed_by or card.unstarted)
    excused = _accept(card, boot_id, is_present=False)
    if not path.isdisjoint(evidence.switched_off):
        return msgspec.structs.replace(excused, is_switched_off=True)
    if card.boot_id != boot_id:  # its addresses may now be those of other cards
        return None if card.is_excused or (card.identity.is_virtual and not has_failed) else _forget_acceptance(card)
    if card.is_excused or is_acknowledged(card, path, evidence):
        return excused
    if not path.isdisjoint(evidence.failed):
        return msgspec.structs.replace(_forget_acceptance(card), failed_by=card.failed_by or evidence.reporter)
    # Only software removes a function from a root bus.
    is_orderly = not _is_physical_card(card) or not path.isdisjoint(evidence.powered_off)
    return excused if is_orderly and not has_failed else _forget_acceptance(card)


def _forget_acceptance(card: Card) -> Card:
    """Without a serial number, the card that returns may be another one."""
    return card if card.serial is not None else msgspec.structs.replace(card, accepted=())


def _update_names(card: Card, current: Collection[tuple[str, Address]], boot_id: str) -> Card:
    """Return a card with its current names, and the former ones that no other card has taken since.

    A dying driver deletes its names before the card leaves. Keeping them also means that a name which comes and goes
    does not change the list.
    """
    if card.boot_id != boot_id:
        return card
    own = {(name, address.function) for name, address in current if card.has_function(address)}
    taken = {name for name, _ in current}
    former = [entry for entry in card.names if entry[0] not in taken][:_MAX_FORMER_NAMES]
    return msgspec.structs.replace(card, names=tuple(sorted({*own, *former})))


def list_lost_names(cards: Iterable[Card], functions: Sequence[FunctionReading]) -> dict[str, tuple[Address, ...]]:
    """Return the last address for each name of a function that is gone or does not work.

    A multipath disk has several.
    """
    in_use = {hop for function in functions for hop in function.path}
    not_working = {item.path for item in functions if item.state is None or not item.state.works}
    lost: dict[str, tuple[Address, ...]] = {}
    for card in cards:
        for name, number in card.names:
            address = card.function_address(number)
            if address not in in_use or (*card.path[:-1], address) in not_working:
                lost[name] = (*lost.get(name, ()), address)
    return lost


def evaluate_cards(
    cards: Iterable[Card], functions: Iterable[FunctionReading], evidence: Evidence, boot_id: str
) -> Iterator[AuditFinding]:
    """Yield a finding for each card of an updated list that is missing since a reboot, or whose failure is not over."""
    present = {group[0].path: group for group in _group_by_card(functions)}
    domains = {0, *(path[-1].domain for path in present)}
    for card in (card for card in cards if not card.is_excused):
        accept = ACCEPT_ADVICE.format(card.address)
        if card.boot_id == boot_id:
            yield from evaluate_failures(card, _find_functions(card, present), evidence)
        elif card.failed_by or card.unstarted:
            why = f"missing: this {card.description} had failed before a reboot, and is not back"
            advice = f"switch the host off and on, or check the card; {accept}"
            yield make_finding(card.address, CARD_MISSING_CHECK, Health.FAILED, why, advice)
        elif card.address.domain in domains or not evidence.is_booting:  # a driver creates the domains of Intel VMD
            why = f"missing: the host had this {card.description} before a reboot"
            yield make_finding(card.address, CARD_MISSING_CHECK, Health.DEGRADED, why, f"check the card; {accept}")


def _find_functions(card: Card, present: Mapping[tuple[Address, ...], list[FunctionReading]]) -> list[FunctionReading]:
    """Return none if the card is absent. A placeholder may have its address."""
    functions = present.get(card.path, [])
    return functions if functions and functions[0].identity.class_code == card.class_code else []


def make_unread_states(why: str) -> AuditFinding:
    """Return the finding for a host whose cards could not be listed."""
    return make_unknown(WHOLE_INVENTORY, INVENTORY_CHECK, f"their state has not been read: {why}")

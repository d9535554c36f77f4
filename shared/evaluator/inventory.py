"""Compare a host's cards with those that it had before a reboot. No I/O: `linux.update_inventory` stores the list.

Theory of operation
-------------------
The kernel's log and the services' records end with a boot. Without a list, a host that starts with one card too few
looks like a host that never had it. `check` and the kernel service both maintain the list, so either works alone.

A card that leaves during a boot is reported by the rules that saw it leave. The list only records whether they called
it failed, and reports the card from the next boot on.

Bus numbers move when a card is added or removed. A card is therefore recognised by its place, which is the device and
function numbers on the way from the root, and by its model. A new card of the same kind replaces a missing one.
"""

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from holdfast.shared.health import Health
from holdfast.shared.pcie import Address, Identity, class_name

from .device_states import FunctionReading
from .devices import RESET_ADVICE
from .findings import AuditFinding, make_finding, make_unknown

CARD_MISSING_CHECK: Final = "card_missing"
NOT_STARTED_CHECK: Final = "not_started"
INVENTORY_CHECK: Final = "card_list"
INVENTORY_CHECKS: Final = frozenset({CARD_MISSING_CHECK, NOT_STARTED_CHECK, INVENTORY_CHECK})
WHOLE_INVENTORY: Final = "cards"  # stands for the function in a finding about the list itself
ACCEPT_COMMAND: Final = "holdfast check --acknowledge {}"
_MAX_FORMER_NAMES: Final = 64  # of one card; container runtimes give an interface random names


class Card(msgspec.Struct, frozen=True, omit_defaults=True):
    """A remembered card, as its first function was last seen. The ids are 0 if it was lost before it was listed."""

    path: tuple[Address, ...]
    boot_id: str
    vendor: int = 0
    device: int = 0
    class_code: int = 0
    failed_by: str = ""  # the reporter that has called it failed in that boot
    unstarted: tuple[int, ...] = ()  # the functions that a driver has failed to start, and none has started since
    accepted: tuple[int, ...] = ()  # such functions that an operator does not need
    is_excused: bool = False  # it is absent on purpose, and is listed only so that its return replaces no other card
    names: tuple[tuple[str, int], ...] = ()  # that it has had in that boot, each with the number of its function

    @property
    def address(self) -> Address:
        """Its last address."""
        return self.path[-1]

    def has_function(self, address: Address) -> bool:
        """Return whether an address is that of one of its functions. On a root bus, each function is a card."""
        return self.address.shares_device(address) if len(self.path) > 1 else self.address == address

    @property
    def place(self) -> Hashable:
        """Its position in the tree, without the bus numbers that the firmware or the kernel assigns to bridges."""
        return self.path[0], *((hop.device, hop.function) for hop in self.path[1:])

    @property
    def is_essential(self) -> bool:
        """Whether jobs are likely to need it."""
        return Identity(self.vendor, self.device, self.class_code, revision=0, subsystem=0).is_essential

    @property
    def description(self) -> str:
        """Its kind and model."""
        return f"{class_name(self.class_code)} [{self.vendor:04x}:{self.device:04x}]" if self.vendor else "card"


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """A reporter's data for this boot, apart from the functions that the kernel lists."""

    reporter: str
    overrules: bool = False  # it has asked the other reporter, so a card that it does not call failed is not
    failed: Collection[Address] = ()  # functions and ports
    lost: Collection[tuple[Address, ...]] = ()  # the paths of those failed functions that the kernel does not list
    failed_probes: Collection[Address] = ()
    switched_off: Collection[Address] = ()  # ports that Holdfast keeps off on request, also after a reboot
    powered_off: Collection[Address] = ()  # ports whose slot is off, and about which nothing is reported
    acknowledged: Collection[
        Address
    ] = ()  # functions and ports whose failure in this boot an operator has acknowledged
    accepted: Collection[Address] = ()  # cards whose absence an operator is accepting, by their last address
    is_booting: bool = False
    logged_names: Collection[tuple[str, Address]] = ()  # names that sysfs does not have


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
    cards = [_update_present(card, previous.get(card), group, evidence) for card, group in found.items()]
    for path in evidence.lost:
        if not any(path[-1].shares_device(card.address) or path[-1] in card.path for card in (*cards, *missing)):
            missing.append(Card(path, boot_id, failed_by=evidence.reporter))
    cards += filter(None, (_update_missing(card, evidence, boot_id) for card in missing))
    current = {*evidence.logged_names, *((name, item.address) for item in functions for name in item.names)}
    return tuple(_update_names(card, current, boot_id) for card in sorted(cards, key=lambda card: card.path))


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
    missing, new = sorted(remembered, key=lambda card: bool(card.failed_by)), list(found)
    for key in _MATCH_KEYS:
        candidates: dict[Hashable, list[Card]] = {}
        for card in new:
            candidates.setdefault(key(card), []).append(card)
        left = []
        for card in missing:
            same = candidates.get(key(card), []) if key is _MATCH_KEYS[0] or not card.is_excused else []
            # A card that has failed may appear with another class, as one does that waits for its firmware.
            if match := next((other for other in same if other.is_essential or not card.is_essential), None):
                same.remove(match)
                pairs[match] = card
            else:
                left.append(card)
        missing, new = left, [card for card in new if card not in pairs]
    for card, unidentified in zip(
        new, [card for card in missing if not (card.vendor or card.is_excused)], strict=False
    ):
        pairs[card] = unidentified
        missing.remove(unidentified)
    return pairs, missing


def _update_present(
    card: Card, previous: Card | None, functions: Sequence[FunctionReading], evidence: Evidence
) -> Card:
    is_same = previous is not None and (previous.vendor, previous.device) == (card.vendor, card.device)
    previous = previous if previous is not None and is_same else card
    addresses = {function.address for function in functions}
    failed_by = previous.failed_by if previous.boot_id == card.boot_id else ""
    if not addresses.union(card.path).isdisjoint(evidence.failed):
        failed_by = failed_by or evidence.reporter
    elif evidence.overrules or failed_by == evidence.reporter:
        failed_by = ""
    card = msgspec.structs.replace(
        card, failed_by=failed_by, names=previous.names if previous.path == card.path else ()
    )
    return _update_starts(card, previous, functions, evidence)


def _update_starts(card: Card, previous: Card, functions: Sequence[FunctionReading], evidence: Evidence) -> Card:
    """Return a card with those of its functions that a driver has failed to start."""
    essential = [function for function in functions if function.identity.is_essential]
    idle = {function.address.function for function in essential if not _has_started(function, evidence)}
    failed = (
        item.address.function for item in essential if not item.has_driver and item.address in evidence.failed_probes
    )
    unstarted, accepted = idle & {*previous.unstarted, *failed}, idle & {*previous.accepted}
    if any(item.address in evidence.accepted or item.address in evidence.acknowledged for item in functions):
        accepted |= unstarted
    return msgspec.structs.replace(
        card, unstarted=tuple(sorted(unstarted - accepted)), accepted=tuple(sorted(accepted))
    )


def _has_started(function: FunctionReading, evidence: Evidence) -> bool:
    """Return whether a driver has started a function. Sysfs shows a driver from the start of its probe."""
    works = function.state is not None and function.state.works
    return works and (function.is_registered or not evidence.is_booting)


def _update_missing(card: Card, evidence: Evidence, boot_id: str) -> Card | None:
    """Return the record of a card that is absent; None once an intended absence has outlasted a boot."""
    path = set(card.path)
    excused = msgspec.structs.replace(card, boot_id=boot_id, failed_by="", unstarted=(), is_excused=True)
    if card.address in evidence.accepted or not path.isdisjoint(evidence.switched_off):
        return excused
    if card.boot_id != boot_id:  # its addresses may now be those of other cards
        return None if card.is_excused else card
    if card.is_excused or not path.isdisjoint(evidence.acknowledged):
        return excused
    if not path.isdisjoint(evidence.failed):
        return msgspec.structs.replace(card, failed_by=card.failed_by or evidence.reporter)
    # Only software removes a function from a root bus, as a hypervisor does with a volume that is detached.
    is_orderly = len(card.path) == 1 or not path.isdisjoint(evidence.powered_off)
    return excused if is_orderly and not (card.failed_by or card.unstarted) else card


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
    """Return the last address for each name of a function that is gone or does not work. A multipath disk has several."""
    in_use = {hop for function in functions for hop in function.path}
    not_working = {item.path for item in functions if item.state is None or not item.state.works}
    lost: dict[str, tuple[Address, ...]] = {}
    for card in cards:
        for name, number in card.names:
            address = Address(card.address.domain, card.address.bus, card.address.device, number)
            if address not in in_use or (*card.path[:-1], address) in not_working:
                lost[name] = (*lost.get(name, ()), address)
    return lost


def evaluate_cards(
    cards: Iterable[Card], functions: Iterable[FunctionReading], boot_id: str, *, is_booting: bool
) -> Iterator[AuditFinding]:
    """Yield a finding for each card of an updated list that is missing since a reboot, or that did not start."""
    present = {function.address for function in functions}
    domains = {0, *(address.domain for address in present)}
    for card in cards:
        accept = f"if it is not needed: {ACCEPT_COMMAND.format(card.address)}"
        if card.boot_id == boot_id:
            for number in (*card.unstarted, *card.accepted) if card.address in present else ():
                why = f"the driver of this {card.description} has failed, and none has started it since"
                function = Address(card.address.domain, card.address.bus, card.address.device, number)
                health = Health.FAILED if number in card.unstarted else Health.HEALTHY
                advice = f"see `holdfast explain`, then {RESET_ADVICE.format(function)}; {accept}"
                yield make_finding(function, NOT_STARTED_CHECK, health, why, advice)
        elif card.failed_by or card.unstarted:
            why = f"missing: this {card.description} had failed before a reboot, and is not back"
            advice = f"switch the host off and on, or check the card; {accept}"
            yield make_finding(card.address, CARD_MISSING_CHECK, Health.FAILED, why, advice)
        elif card.address.domain in domains or not is_booting:  # a driver creates some domains, such as Intel VMD's
            why = f"missing: the host had this {card.description} before a reboot"
            yield make_finding(card.address, CARD_MISSING_CHECK, Health.DEGRADED, why, f"check the card; {accept}")


def make_unread_states(why: str) -> AuditFinding:
    """Return the finding for a host whose cards could not be listed."""
    return make_unknown(WHOLE_INVENTORY, INVENTORY_CHECK, f"their state has not been read: {why}")

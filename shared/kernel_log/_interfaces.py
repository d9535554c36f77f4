"""Find the function of a message that names only a network interface, from earlier lines of the same boot."""

import re
from typing import Final, NamedTuple

import msgspec

from ._log_line import parse_logged_address
from .logged import ClassifiedLine

# `igb 0000:01:00.0 eth0: ...`, or in older drivers `igb 0000:01:00.0: eth0: ...`.
_DECLARATION_REGEX: Final = re.compile(
    r"(?P<driver>[\w-]+) (?P<address>[0-9a-f]{4,8}:[0-9a-f]{2}:[01][0-9a-f]\.[0-7])"
    r"(?: |: (?=(?:eth|en)\w*\d))(?P<interface>[\w.-]{1,15}): (?:renamed from (?P<old_name>[\w.-]+))?"
)
_REFERENCE_REGEXES: Final = (
    re.compile(r"NETDEV WATCHDOG: (?P<interface>[\w.-]+) \((?P<driver>[\w-]+)\)"),
    re.compile(r"^(?P<driver>[\w-]+): (?P<interface>[\w.-]+):? "),
)


class InterfaceDeclaration(NamedTuple):
    """The names in a line that has both an interface and an address. `old_name`: the line reports a renaming."""

    driver: str
    address: str
    interface: str
    old_name: str


def parse_declaration(body: str) -> InterfaceDeclaration | None:
    """Return the interface that a line names together with an address, if any."""
    match = _DECLARATION_REGEX.match(body)
    return None if match is None else InterfaceDeclaration(**match.groupdict(""))


class InterfaceTracker:
    """Remembers the function of each network interface, by boot, driver and name."""

    def __init__(self) -> None:
        self._address_by_interface: dict[tuple[int, str, str], str] = {}

    def declare(self, boot: int, declared: InterfaceDeclaration) -> None:
        """Record the function of an interface."""
        self._address_by_interface.pop((boot, declared.driver, declared.old_name), None)
        self._address_by_interface[boot, declared.driver, declared.interface] = declared.address

    def add_function(self, event: ClassifiedLine, boot: int, body: str) -> ClassifiedLine:
        """Return the event of a line with the function of its interface, or unchanged if that is not known."""
        if event.function is None:
            for match in filter(None, (regex.search(body) for regex in _REFERENCE_REGEXES)):
                if address := self._address_by_interface.get((boot, match["driver"], match["interface"])):
                    return msgspec.structs.replace(event, function=parse_logged_address(address), instance=None)
        return event

"""`holdfast dump`: print config space in the format of `lspci -xxxx`, which `lspci -F` can decode.

A function that does not respond is reported on stderr and skipped: all ones is not data (P9), and lspci cannot parse
it.
"""

import sys
from typing import Annotated, Final

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import Session, resolve_device
from holdfast.shared.command.connection import session_command
from holdfast.shared.health_rules.image import PROTECTED_MARK
from holdfast.shared.pcie import Address, Function, format_hex_dump
from holdfast.shared.protocol.fabric import list_reserved_functions
from holdfast.shared.terminal.output import print_status
from holdfast.shared.terminal.parameters import Argument

_ALL_ONES: Final = b"\xff"


@session_command
async def dump(
    session: Session,
    function: Annotated[list[str] | None, Argument(help="The functions to dump. Default: all.")] = None,
) -> None:
    """Dump config space in the format of `lspci -xxxx`, which `lspci -F` can decode."""
    names = function or []
    topology = await session.topology()
    devices = (await session.devices()).values() if names else ()
    addresses = [resolve_device(name, topology, devices) for name in names] or [
        function.address for function in topology
    ]
    reserved = list_reserved_functions((await session.leases()).leases, topology)
    texts = []
    for address, config in zip(addresses, await session.dump(addresses), strict=True):
        if config.strip(_ALL_ONES):
            known = topology.find(address)
            is_protected = known is not None and known.hotplug_capable and topology.control(address).is_protected
            texts.append(format_as_lspci(address, known, config, is_protected=is_protected))
        elif address in reserved:
            print_status(f"{address} is not read while it is held, reset or recovered; skipped")
        else:
            print_status(f"{address} does not respond; skipped")
    if not texts and not reserved.isdisjoint(addresses):
        raise Failure(ExitCode.HELD, "nothing to dump until the lease has closed; see `holdfast lease list`")
    if addresses and not texts:
        raise Failure(ExitCode.ABSENT, "nothing to dump: the device is removed or in reset; see `holdfast status`")
    sys.stdout.write("\n".join(texts))


def format_as_lspci(address: Address, function: Function | None, config: bytes, *, is_protected: bool = False) -> str:
    """Format one config space as lspci does: a header line, then offsets and bytes in hexadecimal."""
    name = "no function" if function is None else str(function.identity)
    return "\n".join((f"{address} {name}{PROTECTED_MARK if is_protected else ''}", *format_hex_dump(config), ""))

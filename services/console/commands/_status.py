"""`status`: what the services and the registers say right now, port by port."""

from collections.abc import Iterator
from typing import Final

from rich.text import Text

from services.console.session import on_bus
from services.console.terminal import Json, console, print_json, print_table, tell
from shared.client import HostClient, PortRow, dashed

_SPARE: Final = ("SERIAL", "GEN", "LEASE", "CHANNEL", "MASK")  # on a narrow terminal; the least needed first


@on_bus
async def status(session: HostClient, *, as_json: Json = False) -> None:
    """Show every port, its slot and devices, and every service."""
    host = await session.status()
    if as_json:
        print_json(host)
        return
    columns = ("PORT", "SLOT", "STATE", "LINK", "MASK", "LEASE", "DEVICE", "SERIAL", "DRIVER", "GEN", "CHANNEL")
    print_table(
        columns,
        [cells for row in host.ports for cells in _cells(row)],
        empty=f"host {session.host} has no ports",
        spare=_SPARE,
    )
    for delay in (await session.leases()).delays or ():
        tell(delay.says)
    console().print()
    alive = {True: Text("answers", style="green"), False: Text("silent", style="red")}
    cells = [(asked.service, alive[asked.alive], asked.owner, asked.standby) for asked in host.services]
    print_table(("SERVICE", "STATE", "OWNER", "STANDBY"), cells)


def _cells(row: PortRow) -> Iterator[tuple[object, ...]]:
    """Yield a line for each device of the port; the port's own columns stand in the first."""
    slower = f"{row.link} (degraded: could be {row.link_could})"
    link = row.link or "no answer" if row.link_could is None else Text(slower, style="yellow")
    mask = Text("masked", style="yellow") if row.masked else None
    mask = mask if row.quarantine is None else Text("quarantine", style="bold red")
    own: tuple[object, ...] = (row.port, row.slot, row.state, link, mask, row.lease)
    if not row.devices:
        yield (*own, *(None,) * 5)
    for card in row.devices:
        device = card.function if card.present else Text(f"{card.function} (gone)", style="red")
        yield (*own, device, dashed(card.identity.serial), card.driver, card.generation, card.channel)
        own = ("",) * len(own)

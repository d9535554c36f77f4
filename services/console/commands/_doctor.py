"""`doctor` asks whether everything is there and answers, and looks for masks that no lease explains."""

import asyncio
import re
from collections.abc import Collection, Iterator, Sequence
from datetime import timedelta
from enum import StrEnum
from typing import Final

import msgspec
from rich.text import Text

from services.console.session import Session, on_bus
from services.console.terminal import ExitCode, Failure, Json, print_json, print_table
from shared.client import HostPort, ServiceState, ask_services, look_at_ports, orphan_masks
from shared.pcie import Address, Topology
from shared.protocol.fabric import Enumerated, LeaseList, Mode, PortService, PortSupport
from shared.protocol.facts import FindingMade
from shared.protocol.routes import port_drivers
from shared.runtime import wall_clock


class Grade(StrEnum):
    """How a check ended."""

    OK = "ok"
    WARNING = "warning"  # worth a look, and no failure
    BAD = "bad"
    UNKNOWN = "unknown"  # it could not be looked at


class CheckUp(msgspec.Struct, frozen=True):
    """One line of the report. `code` is how the command ends because of it."""

    name: str
    grade: Grade
    says: str
    code: ExitCode = ExitCode.OK


_RESETS: Final = {
    Mode.OBSERVE: "no device is written to; HOLDFAST_MODE=guard allows holds and resets",
    Mode.GUARD: (
        "pciehp is taken off a port while it is held or reset, and bound again after it; removals that would hang the host are"
        " disentangled (HOLDFAST_RESCUE=off ends that)"
    ),
    Mode.PROTECT: "Holdfast drives hotplug; the kernel keeps AER, DPC and EDR, so drivers stay bound in a recovery",
    Mode.OWN: "Holdfast drives the ports that HOLDFAST_OWN names, and the kernel the others",
}
_DPC_WAIT: Final = {
    True: "this kernel's pciehp waits up to 4 s for a DPC recovery, and removes the device if it takes longer",
    False: "this kernel's pciehp does not wait for a DPC recovery (built without EDR or DPC), and removes the device at once",
    None: "not known whether this kernel's pciehp waits for a DPC recovery; if so, for 4 s at most",
}
_KEEPS_RESETS_OFF: Final = (5, 15)  # the release that brought `reset_method`
_ANY_RESET: Final = (
    "before Linux 5.15 nobody can be kept from resetting a card while a hold or a reset begins or ends, and the kernel can"
    " crash by it: write nothing to a card's `reset` then"
)
_WHO_RESETS: Final = (
    "a function that can be reset alone is reset by the kernel, which restores the most and tells the driver; several at"
    " once by Holdfast, in the same way on every kernel"
)
_AGAIN_S: Final = 1.0  # until the second look at masks that no lease explains
_LATELY: Final = timedelta(days=1)
_STYLES: Final = {Grade.OK: "green", Grade.WARNING: "yellow", Grade.BAD: "bold red", Grade.UNKNOWN: "yellow"}


@on_bus
async def doctor(session: Session, *, as_json: Json = False) -> ExitCode:
    """Check the bus, the services, the leases and the links. Masks that no lease explains are found, too."""
    services = await ask_services(session)
    checks = [CheckUp("bus", Grade.OK, "connected, JetStream answers"), *map(_service, services)]
    try:
        listed, host = await session.leases(), await session.enumerated(support=True)
        ports = await look_at_ports(session, host.topology, listed)
        checks += map(_service, _lacking(host, services))
        checks += [
            *_host(host, ports),
            *_support(host),
            *_masks(ports, await _orphans(session, host.topology, ports)),
            *_leases(listed),
            *_delays(listed),
            *_quarantines(listed),
            *_links(ports),
        ]
        checks += _findings(await _made_lately(session))
    except Failure as failure:
        checks.append(CheckUp("slots and leases", Grade.UNKNOWN, str(failure), failure.code))
    if as_json:
        print_json(*checks)
    else:
        rows = [(check.name, Text(check.grade, style=_STYLES[check.grade]), check.says) for check in checks]
        print_table(("CHECK", "RESULT", "FINDING"), rows)
    return max(check.code for check in checks)


def _lacking(host: Enumerated, found: Sequence[ServiceState]) -> Iterator[ServiceState]:
    """Yield the services that are not there, and that ports taken off a kernel need: nobody else listens to these."""
    here = {state.service for state in found}
    needed = port_drivers(host.mode) if host.topology.is_shared else frozenset()
    yield from (ServiceState(service, alive=False, owner=None) for service in sorted(needed - here))


def _service(state: ServiceState) -> CheckUp:
    """Say who acts for the host, and who would if that one died."""
    name = f"service {state.service}"
    if not state.alive:
        says = f"does not answer; start it: python -m services.{state.service}, or its container"
        return CheckUp(name, Grade.BAD, says, ExitCode.UNREACHABLE)
    standby = f"; standing by: {', '.join(state.standby)}" if state.standby else ""
    return CheckUp(name, Grade.OK, f"answers{standby}")


def _host(host: Enumerated, ports: Sequence[HostPort]) -> Iterator[CheckUp]:
    """Say who drives the ports of a real host, and what that means for a reset."""
    if not host.kernel:
        return
    yield CheckUp("host", Grade.OK, f"Linux {host.kernel}, mode {host.mode}: {_RESETS[host.mode]}")
    if host.locked_down:
        yield CheckUp("lockdown", Grade.WARNING, "the kernel lets nobody write config space: holds are refused")
    if host.mode is not Mode.OBSERVE:
        is_old = _release(host.kernel) < _KEEPS_RESETS_OFF
        yield CheckUp("resets", *((Grade.WARNING, _ANY_RESET) if is_old else (Grade.OK, _WHO_RESETS)))
    driven = [
        f"{(service.name or '').lower()} of {', '.join(at)}"
        for service in PortService
        if (at := [str(port.function.address) for port in ports if port.driven and service in port.driven])
    ]
    yield CheckUp("port services", Grade.OK, f"the kernel drives {'; '.join(driven) or 'none'}")


def _support(host: Enumerated) -> Iterator[CheckUp]:
    """Report whether pciehp waits for DPC, which modes can act on each port, and what mode own puts at risk."""
    if host.support is msgspec.UNSET:
        return
    yield CheckUp("pciehp and DPC", Grade.OK, _DPC_WAIT[host.support.pciehp_waits_for_dpc])
    for port in host.support.ports:
        yield _port_modes(host, port)
    for use in host.support.at_risk:
        says = f"{use.detail or use.name}: in mode own a fatal error unbinds its driver; HOLDFAST_MODE=protect keeps it"
        yield CheckUp(f"device {use.function}", Grade.WARNING, says)


def _port_modes(host: Enumerated, port: PortSupport) -> CheckUp:
    obstacles = {Mode.GUARD: port.guard, Mode.PROTECT: port.protect, Mode.OWN: port.own}
    available = ", ".join((Mode.OBSERVE, *(mode for mode, why in obstacles.items() if not why)))
    parts = [f"modes: {available}", *(f"not {mode}: {why}" for mode, why in obstacles.items() if why)]
    function, grade = host.topology.find(port.port), Grade.OK
    if host.mode is Mode.PROTECT and function is not None and function.hotplug_capable:
        protected = host.topology.is_protected(port.port)
        why = f": {port.unprotected}" if port.unprotected not in {"", port.protect} else ""
        parts.insert(0, "protected" if protected else f"stays with the kernel{why}")
        grade = Grade.OK if protected or not port.selected else Grade.WARNING
    return CheckUp(f"port {port.port}", grade, "; ".join(parts))


def _release(kernel: str) -> tuple[int, ...]:
    """Return the first two numbers of a kernel's release: (6, 1) of 6.1.0-42-amd64."""
    return tuple(map(int, re.findall(r"\d+", kernel)[:2]))


async def _orphans(session: Session, topology: Topology, ports: Sequence[HostPort]) -> frozenset[Address]:
    """Return the slots with an orphan mask. Where there is one it looks again: a lease may just have begun, or ended."""
    found = orphan_masks(ports)
    if found:
        await asyncio.sleep(_AGAIN_S)
        found &= orphan_masks(await look_at_ports(session, topology, await session.leases()))
    return found


def _masks(ports: Sequence[HostPort], orphans: Collection[Address]) -> Iterator[CheckUp]:
    """Tell of slots whose removals would go unnoticed, although no lease and no quarantine covers them."""
    slots = [port.function for port in ports if port.function.hotplug_capable]
    if not orphans:
        yield CheckUp("masks", Grade.OK, f"no orphan among {len(slots)} slots")
    for slot in (port for port in slots if port.address in orphans):
        says = "is masked and no lease covers it: a removal would go unnoticed; `holdfast audit --fix` ends that"
        yield CheckUp(f"mask of {slot.address}", Grade.BAD, f"slot {slot.slot_number} {says}", ExitCode.FAILED)


def _leases(listed: LeaseList) -> Iterator[CheckUp]:
    silent = [lease for lease in listed.leases if lease.silent_s > lease.allowed_s]
    if not silent:
        yield CheckUp("leases", Grade.OK, f"{len(listed.leases)} open, none silent")
    for lease in silent:
        since = f"{lease.holder} has been silent for {lease.silent_s:.1f} s on {lease.port}"
        says = f"{since}; its mask lasts until a coordinator adopts it: is one running?"
        yield CheckUp(f"lease {lease.id}", Grade.BAD, says, ExitCode.FAILED)


def _delays(listed: LeaseList) -> Iterator[CheckUp]:
    """Tell of slots in which the kernel waits for a driver or a program."""
    for delay in listed.delays or ():
        yield CheckUp(f"change of {delay.port}", Grade.WARNING, delay.says)


def _quarantines(listed: LeaseList) -> Iterator[CheckUp]:
    """Tell of ports whose devices are out of service until an operator releases them."""
    if not listed.quarantines:
        yield CheckUp("quarantines", Grade.OK, "no port is in quarantine")
    for quarantine in listed.quarantines:
        says = f"held down for {quarantine.age_s:.0f} s: {quarantine.why}; `{quarantine.release}` brings it back"
        yield CheckUp(f"quarantine of {quarantine.port}", Grade.BAD, says, ExitCode.FAILED)


def _links(ports: Sequence[HostPort]) -> Iterator[CheckUp]:
    """Tell of links that run slower or narrower than both of their ends can."""
    slow = [(port.function.address, port.link) for port in ports if port.link is not None and port.link.could]
    if not slow:
        yield CheckUp("links", Grade.OK, f"none of {len(ports)} is degraded")
    for port, link in slow:
        says = f"degraded: it runs at {link.text}, both ends can do {link.could}; reseat the card, or look at its cable"
        yield CheckUp(f"link of {port}", Grade.WARNING, says)


async def _made_lately(session: Session) -> dict[tuple[str, str], FindingMade]:
    """Return the findings of the last day, each kind once for a device."""
    since, found = wall_clock() - _LATELY, dict[tuple[str, str], FindingMade]()
    async for _, fact in session.newest_facts((FindingMade.what,)):
        if fact.at < since:
            break
        if (finding := fact.read(FindingMade)) is not None:
            found.setdefault((finding.kind, str(fact.port)), finding)
    return dict(reversed(found.items()))


def _findings(found: dict[tuple[str, str], FindingMade]) -> Iterator[CheckUp]:
    if not found:
        yield CheckUp("findings", Grade.OK, "nothing was found in the last day")
    for (_, device), finding in found.items():
        says = (
            f"{finding.title} ({finding.certainty}), in the last day; `holdfast history {device} --explain` says more"
        )
        yield CheckUp(f"finding at {device}", Grade.WARNING, says)

"""Detect a link that came back slower or narrower. Retrain it once, and report it if that does not help.

The device still counts as recovered: it responds with its identity and is configured. It has only lost bandwidth, which
an operator wants to know and no driver notices. Degradation is determined from the registers, so closing the lease
gives the same result as rolling forward.
"""

from collections.abc import Iterable

import msgspec

from holdfast.shared.pcie import Address, Function, LinkRate, Topology, is_answered
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.config_access import (
    EmitEvent,
    decode_link_rate,
    link_status_op,
    read_op,
    run_operations,
    set_bit,
)
from holdfast.shared.protocol.events import RecoveryProgress
from holdfast.shared.protocol.fabric import FunctionOutcome, FunctionResult, SavedLink
from holdfast.shared.protocol.procedures import PortResult
from holdfast.shared.protocol.records import Step

from ._link import LinkAndReadyTimeouts, await_retrain, clear_bandwidth_status


async def read_current_links(links: Iterable[SavedLink], topology: Topology) -> dict[Address, SavedLink]:
    """Read the negotiated speed and width of those of `links` that are up."""
    ports = tuple(port for link in links if (port := topology.find(link.port)) is not None)
    statuses = await run_operations(link_status_op(port) for port in ports)
    current = (
        decode_link_rate(port, status) for port, status in zip(ports, statuses, strict=True) if is_answered(status)
    )
    return {link.port: link for link in current if link is not None}


async def find_degraded_links(
    links: tuple[SavedLink, ...], topology: Topology, *, is_fresh: bool = False
) -> dict[Address, SavedLink]:
    """Return the links that are up, but slower or narrower than they were.

    A lower speed does not count where the card chooses it to save power, as an idle GPU does. `is_fresh`: the link has
    just trained after a reset, so no driver has had the time to do that.
    """
    known = [(port, before) for before in links if (port := topology.find(before.port)) is not None]
    statuses = await run_operations(link_status_op(port) for port, _ in known)
    degraded = {}
    for (port, before), status in zip(known, statuses, strict=True):
        if not is_answered(status) or (link := decode_link_rate(port, status)) is None:
            continue
        has_gpu = any(function.identity.is_display for function in topology.children(port.address))
        may_save_power = (has_gpu and not is_fresh) or status & reg.LinkStatus.AUTONOMOUS_BANDWIDTH
        if link.width < before.width or (link.speed < before.speed and not may_save_power):
            degraded[before.port] = link
    return degraded


async def mark_degraded_links(
    outcomes: Iterable[FunctionOutcome], links: tuple[SavedLink, ...], topology: Topology
) -> tuple[FunctionOutcome, ...]:
    """Return the outcomes, with `degraded` set for each recovered function whose nearest link above is degraded."""
    degraded = await find_degraded_links(links, topology)

    def is_degraded(outcome: FunctionOutcome) -> bool:
        port = topology.port_above(outcome.function)
        return outcome.result is FunctionResult.RECOVERED and port is not None and port.address in degraded

    return tuple(
        msgspec.structs.replace(outcome, degraded=True) if is_degraded(outcome) else outcome for outcome in outcomes
    )


async def retrain_if_degraded(
    port: Function, before: SavedLink, topology: Topology, limits: LinkAndReadyTimeouts
) -> PortResult:
    """Retrain a degraded link once, and record it if it stays degraded. UP means up, at any speed and width.

    Call this before anything below the port is restored, because retraining may reset those functions.
    """
    is_fresh = await _is_gpu_unconfigured(port, topology)
    degraded = await find_degraded_links((before,), topology, is_fresh=is_fresh)
    if not degraded:
        return PortResult.UP
    await EmitEvent(
        port.address, RecoveryProgress(step=Step.LINK, retrain=True, why=_describe_degradation(before, degraded))
    )
    await set_bit(port, reg.LINK_CONTROL, reg.LinkControl.RETRAIN_LINK)
    state = await await_retrain(port, limits)
    await clear_bandwidth_status(port)
    if state is not PortResult.UP:
        return state
    degraded = await find_degraded_links((before,), topology, is_fresh=is_fresh)
    if degraded:
        await EmitEvent(
            port.address,
            RecoveryProgress(step=Step.LINK, state="degraded", why=_describe_degradation(before, degraded)),
        )
    return state


async def _is_gpu_unconfigured(port: Function, topology: Topology) -> bool:
    """Return whether a GPU below the port has been reset, and not been restored since. It may not be ready yet."""
    gpus = (function for function in topology.children(port.address) if function.identity.is_display)
    commands = await run_operations(read_op(gpu, reg.COMMAND) for gpu in gpus)
    return any(not is_answered(command) or not command & reg.Command.MEMORY_SPACE for command in commands)


def _describe_degradation(before: SavedLink, degraded: dict[Address, SavedLink]) -> str:
    current = degraded[before.port]
    return (
        f"the link retrained at {LinkRate(current.speed, current.width)}, down from "
        f"{LinkRate(before.speed, before.width)}"
    )

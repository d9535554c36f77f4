"""The questions of the confirmation prompts. Each says which devices and drivers the command would affect."""

from collections.abc import Iterable

from holdfast.shared.client import Session, parse_literal_address, plan_reset, reset_target_of
from holdfast.shared.pcie import Address, Topology, class_name
from holdfast.shared.protocol.requests import PlanReset, ResetMethod, ResetPlan


async def describe_functions(session: Session, topology: Topology, addresses: Iterable[Address]) -> list[str]:
    """Return a text such as `0000:03:00.0 (NVMe drive, driver nvme)` for each function.

    Linux names are left out: the query for them calls into GPU drivers, and may block if a GPU has failed.
    """
    addresses = tuple(addresses)
    devices = await session.devices_at(addresses)

    def describe(address: Address) -> str:
        function = topology.find(address)
        device = devices.get(address)
        kind = "device" if function is None else class_name(function.identity.class_code)
        return f"{address} ({kind}, {f'driver {device.driver}' if device and device.driver else 'no driver'})"

    return [describe(address) for address in addresses]


async def describe_endpoints_below(session: Session, topology: Topology, port: Address) -> list[str]:
    """Describe the functions below a port, except bridges."""
    below = (function.address for function in topology.descendants(port) if not function.identity.is_bridge)
    return await describe_functions(session, topology, below)


async def ask_about_reset(
    session: Session, device: str, method: ResetMethod | None, *, subtree: bool, wait_s: float
) -> str:
    """Return the question for `reset`. If the plan is refused, the reset itself reports that."""
    resolved, topology = await session.resolve(device, wait_s=wait_s, nearby=True)
    address = reset_target_of(resolved, topology) if parse_literal_address(device) is None else resolved
    request = PlanReset(function=address, method=method, whole_subtree=subtree)
    plan = await plan_reset(session, request, what=f"reset {address}")
    affected = (address, *plan.affected) if isinstance(plan, ResetPlan) else (address,)
    target, *others = await describe_functions(session, topology, dict.fromkeys(affected))
    how = f", method: {plan.method.label}" if isinstance(plan, ResetPlan) else ""
    return f"Reset {target}{session.remedy_target.on_host}{how}{', and with it ' if others else ''}{', '.join(others)}?"


async def ask_about_port(session: Session, action: str, device: str, effect: str) -> str:
    """Return the question for an action on the port of `device`. `effect` is the verb for the devices below it."""
    address, topology = await session.resolve(device)
    port = topology.lease_address(address)
    below = await describe_endpoints_below(session, topology, port)
    return f"{action} {port}{session.remedy_target.on_host}{f', and {effect} ' if below else ''}{', '.join(below)}?"

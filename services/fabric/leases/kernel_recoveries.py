"""Let the kernel finish a recovery that it has begun inside a lease. The kernel waits for no lease."""

from typing import Final

from holdfast.services.fabric.ledger.effects import QueryKernelActivity
from holdfast.shared.pcie import Address, Function, Owner, Topology, is_answered, timing
from holdfast.shared.pcie.registers import DPC_STATUS, DpcStatus
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.config_access import Pause, read_op, read_port_view, run_operations
from holdfast.shared.protocol.fabric import KernelActivity, Lease

_POLL_INTERVAL_S: Final = 0.25


async def wait_for_kernel_recoveries(lease: Lease, topology: Topology, timeout_s: float) -> None:
    """Wait while the kernel recovers a contained port of the lease's subtree (P3).

    A slow driver keeps the port contained for seconds. Until then its card would count as failed, and be removed.
    """
    subtree = filter(None, (topology.find(saved.address) for saved in lease.functions))
    ports = [
        port for port in subtree if port.capabilities.dpc and topology.control(port.address).errors is Owner.KERNEL
    ]
    watched = await _find_contained(ports)
    if not watched:
        return
    contained = watched
    now = await Pause(0.0)  # only reads the clock
    started_at = now
    last_busy_at = now
    while now - started_at < timeout_s:
        activity = await QueryKernelActivity(watched, in_any_mode=True)
        is_recovering = KernelActivity.RECOVERING in activity.values()
        may_be_recovering = any(activity.get(port) is KernelActivity.POSSIBLY_RECOVERING for port in contained)
        if is_recovering or may_be_recovering:
            last_busy_at = now
        elif not contained:
            return
        elif now - last_busy_at >= timing.CONTAINMENT_RELEASE_GRACE_S:
            return  # a containment precedes its recovery, but none has begun in this time
        now = await Pause(_POLL_INTERVAL_S)
        contained = await _find_contained(ports)


async def is_kernel_recovering(lease: Lease, topology: Topology) -> bool:
    """Return whether the kernel is recovering a port of the lease's subtree."""
    subtree = filter(None, (topology.find(saved.address) for saved in lease.functions))
    ports = tuple(port.address for port in subtree if port.is_port and topology.has_kernel)
    return bool(ports) and KernelActivity.RECOVERING in (await QueryKernelActivity(ports, in_any_mode=True)).values()


async def find_link_recovery_refusal(port: Address, topology: Topology) -> Refused | None:
    """Refuse a new hold or reset while the kernel recovers a link that is down, below which nothing can be masked.

    As a rule the kernel service has a lease by then, but it cannot open one while that of an earlier recovery closes.
    """
    for function in (item for item in topology.subtree(port) if item.is_port):
        view = await read_port_view(function)
        if view is not None and (view.contained or not view.link_up):
            activity = await QueryKernelActivity((function.address,), in_any_mode=True)
            if activity.get(function.address) is KernelActivity.RECOVERING:
                return make_refusal(Reason.LEASE_CONFLICT, f"the kernel is recovering {function.address}")
    return None


async def _find_contained(ports: list[Function]) -> tuple[Address, ...]:
    statuses = await run_operations(read_op(port, DPC_STATUS) for port in ports) if ports else ()
    return tuple(
        port.address
        for port, status in zip(ports, statuses, strict=True)
        if is_answered(status) and status & DpcStatus.TRIGGER
    )

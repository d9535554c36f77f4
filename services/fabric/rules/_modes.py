"""What the fabric does on a host that its kernel drives as well: who may open a lease, and what a reset must not hit.

On a bench Holdfast owns everything. On a real host the mode says who drives the ports (`Mode`), and the operating system
uses what is behind them.
"""

from shlex import quote

import msgspec

from services.fabric.ledger import AskActivity, AskUses, Book
from shared.pcie import Address, answered
from shared.protocol import Reason, Refused, refuse
from shared.protocol.fabric import (
    KernelActivity,
    Mode,
    Open,
    Operation,
    PortService,
    Rank,
    Reach,
    Role,
    Use,
    UseKind,
    Verb,
)
from shared.recovery import ask


def may_not_drive(book: Book, role: Role, port: Address) -> Refused | None:
    """Refuse a lease to a role that has nothing to do in this mode, and to all that write where the kernel forbids it."""
    if role is Role.HOTPLUG and not book.topology.is_ours(port):
        why = (
            f"the kernel controls {port}: restart the fabric service with HOLDFAST_MODE=own and the root port in "
            "HOLDFAST_OWN"
        )
    elif role is Role.COORDINATOR and book.mode is Mode.OBSERVE and not book.taken:
        why = "mode observe is read-only: restart the fabric service with HOLDFAST_MODE=guard"
    elif book.locked_down and role is not Role.KERNEL:
        why = (
            "kernel lockdown forbids writes to config space, so a device could not be restored after a reset. Boot "
            "without lockdown (Secure Boot enables it)"
        )
    else:
        return None
    return Refused(reason=Reason.POLICY, message=why)


async def check_kernel_idle(book: Book, asked: Open, role: Role, port: Address) -> Refused | None:
    """Refuse a coordinator's lease while the kernel may be recovering the port, even if no kernel lease shows that.

    Refuse hotplug's while pciehp is bound to the slot, as it is at first on a switch card that has just arrived.
    """
    if role is Role.KERNEL or not book.topology.kernel_recovers:
        return None
    if role is Role.HOTPLUG:
        (services,) = await ask((Operation(verb=Verb.DRIVEN, function=port),))
        has_pciehp = answered(services) and services & PortService.HOTPLUG
        return refuse(Reason.HELD, f"pciehp is still bound to {port}") if has_pciehp else None
    found = (await AskActivity((port,))).get(port, KernelActivity.IDLE)
    # On other ports a hold works as in mode guard, also where the kernel's threads cannot be inspected.
    strict = book.topology.is_taken(port) or any(taken.port == port for taken in book.taken) or asked.takes_over
    if found is KernelActivity.RECOVERING or (
        found is KernelActivity.POSSIBLE and strict and found not in asked.despite
    ):
        verb = "is" if found is KernelActivity.RECOVERING else "may be"
        return refuse(Reason.HELD, f"the kernel {verb} recovering or resetting {port}")
    return None


def check_takeover(book: Book, asked: Open, port: Address) -> Refused | None:
    """Refuse a second stage whose kernel lease has ended, or whose reset would make pciehp remove a card."""
    if asked.takes_over is msgspec.UNSET:
        return None
    topology, failed = book.topology, book.by_id(asked.takes_over)
    if not topology.kernel_recovers:
        return refuse(Reason.POLICY, "a second-stage recovery runs only in mode protect")
    if failed is None or (failed.lease.role, failed.lease.port) != (Role.KERNEL, port):
        return refuse(Reason.UNKNOWN_LEASE, f"{asked.takes_over} is not an open kernel lease on {port}")
    if not all(topology.is_taken(slot.address) for slot in topology.slots(port)):
        return refuse(Reason.POLICY, f"Holdfast does not control every hotplug slot at and below {port}")
    return None


def is_touched(book: Book) -> bool:
    """Tell whether there is something to put back: a lease that masks or resets, or what was taken off the kernel.

    In mode observe only another mode can have left it.
    """
    return bool(book.taken or book.resets) or any(not holding.lease.touches_nothing for holding in book.leases)


async def is_in_use(book: Book, asked: Open, port: Address) -> Refused | None:
    """Refuse a reset by a person or a tool of what the operating system uses, unless the asker names that use.

    A recovery is not asked: what it resets does not work any more. Nor is a driver in the way of a user's reset, which
    tells the drivers itself. A reset within the function that was asked for hits that one alone, and its virtual functions.
    """
    if asked.rank not in {Rank.USER, Rank.HOLD}:
        return None
    topology = book.topology
    hit = {function.address for function in topology.domain(port)} if asked.reach is Reach.RESET else {asked.port}
    uses = await AskUses(
        tuple(function.address for function in topology if function.address in hit or function.physical in hit)
    )
    left = [use for use in uses if not {use.name, use.kind} & {*asked.despite} and not _is_told(use, asked.rank)]
    if not left:
        return None
    named = "; ".join(f"{use.function}: {use.detail or use.name}" for use in left)
    how = " ".join(f"--override {quote(use.name)}" for use in left if use.kind is not UseKind.DRIVER)
    drivers = "--drivers unbind|keep" if any(use.kind is UseKind.DRIVER for use in left) else ""
    message = (
        f"in use below {port}: {named}. Stop using it first, or override with {' '.join(filter(None, (drivers, how)))}"
    )
    return Refused(reason=Reason.IN_USE, message=message)


def _is_told(use: Use, rank: Rank) -> bool:
    return use.kind is UseKind.DRIVER and rank is Rank.USER

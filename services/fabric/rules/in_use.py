"""Refuse a reset or a hold that would break something that the operating system is using."""

from collections.abc import Sequence
from shlex import quote

from holdfast.services.fabric.ledger.effects import QueryDeviceUses
from holdfast.services.fabric.ledger.state import FabricState
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Reason, Refused, make_refusal
from holdfast.shared.protocol.fabric import (
    DRIVERS_WITH_RESET_CALLBACKS,
    UNBINDS_DRIVERS_OVERRIDE,
    Open,
    Priority,
    Scope,
    Use,
    UseKind,
    kernel_reset_override,
)
from holdfast.shared.protocol.requests import Cause


async def find_endangered_uses(state: FabricState, request: Open, port: Address) -> tuple[Use, ...]:
    """Return the uses of the affected functions that would not survive a user's reset or a hold.

    Recoveries are not checked, because their devices have already stopped working, nor are repairs, which reset
    nothing. A bound driver does not block a user's reset, which notifies or unbinds it. A reset within one function
    also affects its virtual functions.
    """
    if request.priority not in {Priority.USER, Priority.HOLD} or request.cause == Cause.ORPHAN_REPAIR:
        return ()
    topology = state.topology
    affected = (
        {function.address for function in topology.subtree(port)}
        if request.scope is Scope.LINK_RESET
        else {request.port}
    )
    by_kernel = next(
        (
            address
            for address in affected
            if request.priority is Priority.USER and kernel_reset_override(address) in request.overrides
        ),
        None,
    )
    if by_kernel is not None:
        affected = {by_kernel}
    uses = await QueryDeviceUses(
        tuple(
            function.address
            for function in topology
            if function.address in affected or function.physical_function in affected
        )
    )
    harmless = (
        {UseKind.DRIVER_BOUND, *_surviving_use_kinds(by_kernel, uses)} if request.priority is Priority.USER else set()
    )
    return tuple(use for use in uses if use.kind not in harmless)


def find_in_use_refusal(uses: Sequence[Use], overrides: Sequence[str], port: Address) -> Refused | None:
    """Refuse a lease unless each of the uses that it endangers is overridden."""
    if UNBINDS_DRIVERS_OVERRIDE in overrides and (vital := next((use for use in uses if use.is_vital), None)):
        return make_refusal(
            Reason.IN_USE,
            f"in use below {port}: {vital.function}: {vital.detail}. Holdfast runs from that file system, which has no "
            "other copy, so it could not bind the driver again or unmask the slot. No override allows that. An NVMe "
            "drive can keep its driver in `reset --method kernel`. For anything else, boot from another disk first",
        )
    blocking = [use for use in uses if not find_matching_overrides((use,), overrides)]
    return _make_in_use_refusal(port, blocking) if blocking else None


def find_matching_overrides(uses: Sequence[Use], overrides: Sequence[str]) -> tuple[str, ...]:
    """Return the overrides that name one of these uses, or its kind."""
    return tuple(name for name in overrides if any(name in {use.name, use.kind} for use in uses))


def _surviving_use_kinds(function: Address | None, uses: Sequence[Use]) -> frozenset[UseKind]:
    """Return the kinds of use that continue after the kernel has reset `function`; None: the kernel does not reset.

    The kernel does not notify the drivers of virtual functions. If there are any, all drivers are unbound first.
    """
    drivers = {use.function: use.name for use in uses if use.kind is UseKind.DRIVER_BOUND}
    if function is None or drivers.keys() != {function}:
        return frozenset()
    return DRIVERS_WITH_RESET_CALLBACKS.get(drivers[function], frozenset())


def _make_in_use_refusal(port: Address, uses: Sequence[Use]) -> Refused:
    named = "; ".join(f"{use.function}: {use.detail or use.name}" for use in uses)
    options = ["--drivers unbind|keep"] if any(use.kind is UseKind.DRIVER_BOUND for use in uses) else []
    overrides = dict.fromkeys(f"--override {quote(use.name)}" for use in uses if use.kind is not UseKind.DRIVER_BOUND)
    risk = "A reset can cause I/O errors or data loss there. " if overrides else ""
    advice = f"Stop using it first, or override with {' '.join((*options, *overrides))}"
    return make_refusal(Reason.IN_USE, f"in use below {port}: {named}. {risk}{advice}")

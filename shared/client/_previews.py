"""Ask the fabric's gate what it would decide, without changing anything."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import Reason, Refused
from holdfast.shared.protocol.fabric import LeasePreview, PreviewLease, Priority, make_unmatched_refusal
from holdfast.shared.protocol.requests import PlanReset, ResetPlan

from ._hold_terms import HoldOptions
from ._refusals import RequestRefused, refusal_to_failure
from ._session import Session, requester_name, seconds_until

_BUSY_POLL_S: Final = 0.5
_LASTING_REASONS: Final = frozenset({Reason.IN_USE, Reason.POLICY, Reason.QUARANTINED})


def require_decision(session: Session, preview: LeasePreview | None, what: str) -> LeasePreview:
    """Return the preview. Raises Failure if the host cannot give one, because no answer must not pass for approval."""
    if preview is None or not preview.knows_intent:
        raise Failure(
            ExitCode.POLICY,
            f"{what}: host {session.host} runs an older release, which cannot report what this would break; "
            "upgrade it, or run its own `holdfast` command",
        )
    return preview


async def preview_port(session: Session, port: Address) -> LeasePreview | None:
    """Return the checks for a reset of everything below a port; None if the fabric cannot run them."""
    request = PreviewLease(port=port, priority=Priority.USER)
    try:
        return await session.call("fabric.preview", request, LeasePreview, what=f"find the users of {port}")
    except Failure:
        return None


async def plan_reset(session: Session, request: PlanReset, *, what: str) -> ResetPlan | Refused:
    """Return the plan of a reset with the fabric's decision, or the reason why there is no plan. Raises Failure."""
    try:
        return await session.call("plan", msgspec.structs.replace(request, includes_preview=True), ResetPlan, what=what)
    except RequestRefused as error:
        return error.refused


async def preview_power_off(session: Session, port: Address, overrides: Sequence[str]) -> LeasePreview:
    """Return the decision on switching a slot off. Raises Failure."""
    request = PreviewLease.for_power_off(port, tuple(overrides), requester_name())
    what = f"power off {port}"
    return require_decision(session, await session.call("fabric.preview", request, LeasePreview, what=what), what)


async def preview_hold(session: Session, port: Address, options: HoldOptions) -> LeasePreview:
    """Return the decision on a hold of one port. Raises Failure."""
    intent = options.to_request(port, "", "").intent
    request = PreviewLease(
        port=port, quiet_errors=options.disable_error_reporting, overrides=options.overrides, intent=intent
    )
    preview = await session.call("fabric.preview", request, LeasePreview, what=f"hold {port}", repeats=True)
    return require_decision(session, preview, f"hold {port}")


async def check_all_ports(
    session: Session, ports: Sequence[Address], options: HoldOptions, deadline: float
) -> list[HoldOptions]:
    """Return the result of `split_overrides` once no port is busy. Raises Failure if one would be refused.

    The hold of the first port unbinds its drivers at once, so the refusal of a later one would come too late.
    """
    if len(ports) == 1:
        return [options]
    reported = None
    while True:
        previews = {port: await preview_hold(session, port, options) for port in ports}
        refusals = {port: item.refused for port, item in previews.items() if item.refused is not None}
        for port, refused in refusals.items():
            is_overdue = refused.reason is Reason.LEASE_CONFLICT and not seconds_until(deadline)
            if is_overdue or refused.reason in _LASTING_REASONS:
                raise refusal_to_failure(refused, f"hold {port}")
        busy = next((port for port, refused in refusals.items() if refused.reason is Reason.LEASE_CONFLICT), None)
        if busy is None:
            return _split_by_previews(previews, options)
        if refusals[busy].message != reported:
            reported = refusals[busy].message
            session.on_progress(f"hold {busy}: waiting: {reported}")
        await asyncio.sleep(min(_BUSY_POLL_S, seconds_until(deadline)))


async def split_overrides(session: Session, ports: Sequence[Address], options: HoldOptions) -> list[HoldOptions]:
    """Return the options for each port of a hold, with only the overrides that match there.

    Raises Failure if one matches at no port.
    """
    if len(ports) == 1 or not options.overrides:
        return [options] * len(ports)
    return _split_by_previews({port: await preview_hold(session, port, options) for port in ports}, options)


def _split_by_previews(previews: Mapping[Address, LeasePreview], options: HoldOptions) -> list[HoldOptions]:
    unmatched_by_port = [preview.unmatched_overrides for preview in previews.values()]
    if nowhere := [name for name in options.overrides if all(name in names for names in unmatched_by_port)]:
        raise refusal_to_failure(make_unmatched_refusal(previews, nowhere), "hold")
    return [
        msgspec.structs.replace(options, overrides=tuple(name for name in options.overrides if name not in unmatched))
        for unmatched in unmatched_by_port
    ]

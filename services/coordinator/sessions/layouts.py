"""Have a card enumerated again if a hold or a reset has given it a new layout, or has outlasted its driver.

The fabric reports the change until it has saved the enumerated card. So a successor repeats an enumeration that was
interrupted, and needs the journal only to know whether a driver had stayed bound.
"""

from collections.abc import Collection

import msgspec

from holdfast.shared.device_state import Condition, describe_failures
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import RecoveryProgress
from holdfast.shared.protocol.fabric import LayoutChange
from holdfast.shared.protocol.procedures import RollForwardResult
from holdfast.shared.protocol.records import Step
from holdfast.shared.protocol.requests import ChannelState, DriverStep, Vote

from .devices import read_driver_name, wait_for_device_states
from .session import LeaseSession


async def follow_new_layouts(session: LeaseSession, verified: RollForwardResult) -> RollForwardResult:
    """Make the kernel's view of each card true, or leave it usable for a driver that stayed bound.

    Return the updated result. The caller binds the drivers that are unbound.
    """
    for port in verified.unscanned_ports or ():
        verified = await _enumerate(session, verified, port, ())
    if not (changes := _list_changes(verified)):
        return verified
    await session.refresh_lease()
    pending = (session.topology.find(function) for function, change in changes.items() if not change.is_enumerated)
    for port in sorted({function.parent for function in pending if function and function.parent}):
        verified = await _renew_card(session, verified, port)
    changes |= _list_changes(verified)
    _report_changes(session, changes)
    await session.call_drivers(DriverStep.BIND, (function for function, change in changes.items() if change.is_added))
    return verified


def _list_changes(verified: RollForwardResult) -> dict[Address, LayoutChange]:
    return {outcome.function: outcome.layout_change for outcome in verified.outcomes if outcome.layout_change}


async def _renew_card(session: LeaseSession, verified: RollForwardResult, port: Address) -> RollForwardResult:
    changes = _list_changes(verified)
    children = [item for item in session.topology.children(port) if session.handle.lease.has_function(item.address)]
    card = [item.address for item in children if item.physical_function is None]
    is_kept = await _has_kept_driver(session, [item for item in card if not changes.get(item, LayoutChange()).is_added])
    if is_kept and not any(changes[item].is_stale for item in card if item in changes):
        return verified
    if not await _unbind_for_removal(session, card, was_kept=is_kept):
        return verified  # the card ends as replaced, and is left to hotplug
    verified = await _enumerate(session, verified, port, card)
    # A function that has not returned is bound too: that fails, and deletes the record of its driver.
    await session.call_drivers(DriverStep.BIND, (item for item in card if not session.handle.lease.has_function(item)))
    return verified


async def replace_lost_drives(session: LeaseSession, verified: RollForwardResult, drives: Collection[Address]) -> None:
    """Enumerate again those of the restored `drives` that their driver has given up, as pciehp would have."""
    states = await wait_for_device_states(session.context, drives, session.context.settings.driver_s)
    for drive, state in states.items():
        port = session.topology.get(drive).parent
        is_lost = state.condition in {Condition.GAVE_UP, Condition.NO_DRIVER}
        if port and is_lost and await _unbind_for_removal(session, (drive,), was_kept=True):
            why = f"the driver of {drive} has given up during the hold, so the drive is added as a new device"
            session.publish_event(RecoveryProgress(step=DriverStep.ENUMERATE, why=why))
            await _enumerate(session, verified, port, (drive,))
            await session.call_drivers(DriverStep.BIND, (drive,))


async def _unbind_for_removal(session: LeaseSession, card: Collection[Address], *, was_kept: bool) -> bool:
    """Return whether all drivers have let go. `was_kept`: the requester expects them to stay bound."""
    journal = session.journal
    if was_kept:
        journal.update_record_details(replaced=(*journal.record.details.replaced, *card))
    session.allow_repeated_calls(card, DriverStep.UNBIND, DriverStep.BIND)
    await journal.save()
    await session.call_drivers(DriverStep.UNBIND, card, ChannelState.FROZEN, is_restart=True)
    votes = session.votes_in_step(DriverStep.UNBIND)
    return all(votes.get(item, Vote.DISCONNECT) is not Vote.DISCONNECT for item in card)


async def _has_kept_driver(session: LeaseSession, card: Collection[Address]) -> bool:
    stopped = session.notified_functions(DriverStep.UNBIND, DriverStep.RESET_PREPARE)
    stopped |= {item for item, vote in session.votes_in_step(DriverStep.RESET).items() if vote is Vote.UNBOUND}
    for function in card:
        if function not in stopped and await read_driver_name(session.context, function):
            return True
    return False


async def _enumerate(
    session: LeaseSession, verified: RollForwardResult, port: Address, card: Collection[Address]
) -> RollForwardResult:
    """Have the functions of `card` removed, and the port's bus scanned."""
    session.allow_repeated_calls((port,), DriverStep.ENUMERATE)
    await session.call_drivers(DriverStep.ENUMERATE, (port,), is_restart=bool(card))
    if session.votes_in_step(DriverStep.ENUMERATE).get(port) is not Vote.NONE:
        return verified
    scanned = await session.save_scanned_card(port, card)
    if not _list_changes(scanned):
        return verified
    await session.refresh_lease()
    unchanged = {outcome.function: outcome for outcome in verified.outcomes}
    outcomes = (item if item.layout_change else unchanged.get(item.function, item) for item in scanned.outcomes)
    return msgspec.structs.replace(verified, outcomes=tuple(outcomes))


def _report_changes(session: LeaseSession, changes: dict[Address, LayoutChange]) -> None:
    if text := ". ".join(f"{function}: {change.text}" for function, change in sorted(changes.items()) if change.text):
        why = f"the card's layout has changed: {text}"
        if any(not (change.is_enumerated or change.is_stale or change.is_added) for change in changes.values()):
            why += ". Linux keeps the old one until the card is removed and rescanned"
        session.publish_event(RecoveryProgress(step=DriverStep.ENUMERATE, why=why, has_new_layout=True))
    for function, change in changes.items():
        if change.unassigned:
            _report_misfit(session, function, change)


def _report_misfit(session: LeaseSession, function: Address, change: LayoutChange) -> None:
    why = (
        f"its port has no address space for {', '.join(change.unassigned)}. Load an image with smaller BARs, or "
        "reboot with the new image in place, so that the firmware reserves the space"
    )
    session.journal.update_record_details(not_working={**session.journal.record.details.not_working, function: why})
    session.publish_event(RecoveryProgress(step=Step.VERIFY, why=describe_failures({function: why})), function)

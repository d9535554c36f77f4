"""Read the fields that earlier releases did not send, and expressed only in the wording of a message.

This is the only module whose decisions depend on Holdfast's own words. They are the words of release 0.5.0 and older,
so they stay as they are when a message is reworded. Each function prefers the typed field.
"""

from .events import DeviceAdded, SlotChanged


def is_power_request(change: SlotChanged) -> bool:
    """Return whether a slot has changed because a client requested to power it on or off."""
    return "by request" in change.why if change.on_request is None else change.on_request


def find_requester(change: SlotChanged) -> str | None:
    """Return the name of the key whose request has changed a slot; None without a request or a key."""
    return (change.why.partition(", by ")[2] or None) if change.on_request is None else change.requested_by


def follows_logged_link_down(change: SlotChanged) -> bool:
    """Return whether pciehp has logged a link-down for this change. Only the kernel service's events show that."""
    return "Link Down" in change.why if change.link_down_logged is None else change.link_down_logged


def was_found_at_startup(added: DeviceAdded) -> bool:
    """Return whether a function was already there when the service started."""
    return added.why.startswith("found at start") if added.at_startup is None else added.at_startup


def find_events_of_loss(description: str, events_text: str | None) -> str:
    """Return what happened to a device that `check` has saved as lost, without its final state."""
    return description.rpartition("; ")[0] if events_text is None else events_text

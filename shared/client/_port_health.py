"""Assess the health of a port from its registers, its lease and the devices below it. No I/O."""

from collections.abc import Sequence

from holdfast.shared.health import Assessment, Health
from holdfast.shared.pcie import PortView
from holdfast.shared.protocol.fabric import Lease, Priority
from holdfast.shared.protocol.records import Device
from holdfast.shared.protocol.requests import ChannelState

from ._ports import HostPort


def assess_port(port: HostPort, devices: Sequence[Device], *, is_orphan_mask: bool) -> Assessment:
    """Return the health of a port. `devices`: the registry's entries for it. `is_orphan_mask`: seen in two reads."""
    return Assessment(str(port.function.address), *_evaluate_port(port, devices, is_orphan_mask=is_orphan_mask))


def _evaluate_port(port: HostPort, devices: Sequence[Device], *, is_orphan_mask: bool) -> tuple[Health, str]:
    """Return a port's health and the reason. The first matching condition wins."""
    present = [device for device in devices if device.present]
    if port.quarantine is not None:
        return Health.FAILED, f"quarantined: {port.quarantine.why}; to release it: {port.quarantine.release_command}"
    if port.lease is not None:
        return _evaluate_lease(port.lease)
    if port.view is None and port.is_switched_off:  # a port of a switch card
        return Health.HEALTHY, "powered off"
    if port.view is None:
        return Health.FAILED, "the port does not respond"
    if is_orphan_mask:
        return Health.FAILED, "hotplug is masked without a lease; run `holdfast audit`"
    if (failed := _first_in_state(present, ChannelState.PERM_FAILURE)) is not None:
        return Health.FAILED, f"{failed.function} has failed permanently"
    if (frozen := _first_in_state(present, ChannelState.FROZEN)) is not None:
        return Health.DEGRADED, f"{frozen.function} is waiting for the end of a recovery"
    if port.view.contained:
        return Health.FAILED, "DPC has triggered, and no recovery is running"
    if not present and (devices or port.is_switched_off or port.device_responds is None):
        return _evaluate_vacant_port(port, port.view, devices)
    return _evaluate_link(port, is_up=port.view.link_up or not port.function.link_active_reporting)


def _first_in_state(devices: Sequence[Device], channel: ChannelState) -> Device | None:
    return next((device for device in devices if device.channel is channel), None)


def _evaluate_lease(lease: Lease) -> tuple[Health, str]:
    """Evaluate a leased port. A lease explains a link that is down, but only while its holder sends heartbeats."""
    if lease.heartbeat_age_s > lease.heartbeat_timeout_s:
        return Health.FAILED, f"lease {lease.id} has expired: no heartbeat from {lease.holder}"
    if lease.priority is Priority.RECOVERY:
        return Health.DEGRADED, "recovery in progress"
    return Health.HEALTHY, ""


def _evaluate_vacant_port(port: HostPort, view: PortView, removed: Sequence[Device]) -> tuple[Health, str]:
    """Evaluate a port without a device. `removed`: the devices that it once had."""
    if port.awaits_takeover and port.device_responds:
        return Health.HEALTHY, "a new card responds, and is not protected yet"
    if port.is_switched_off:
        return Health.HEALTHY, "powered off"
    if not view.powered and not (removed and view.presence_detected):
        return _evaluate_empty_slot(port, removed, "powered off")
    if view.presence_detected is False and not view.link_active:
        return _evaluate_empty_slot(port, removed, "empty")
    if removed and view.presence_detected is None and not view.link_active:
        return Health.DEGRADED, f"{removed[0].function} was removed, although the port has no slot"
    if removed and not view.powered and not port.is_owned:  # the registers do not show whether that was requested
        return Health.DEGRADED, f"the kernel has removed {removed[0].function} and powered its card off"
    if removed:
        return Health.FAILED, f"{removed[0].function} was removed, but its card is still present"
    if port.function.hotplug_capable:  # elsewhere Presence Detect State is often hardwired
        return Health.FAILED if port.is_owned else Health.DEGRADED, "a card is present, but no device was found"
    return Health.HEALTHY, "empty"


def _evaluate_empty_slot(port: HostPort, removed: Sequence[Device], description: str) -> tuple[Health, str]:
    """Evaluate a slot without a card. A dead card can lose its presence signal, and then looks like a pulled one."""
    # Every card has the first function. The records of the others may be those of an earlier card.
    first = min(removed, key=lambda device: device.function, default=None)
    if first is not None and first.outage_boot_id == port.boot_id:
        return Health.DEGRADED, f"{first.function} disappeared after an error or a link loss, and has not returned"
    return Health.HEALTHY, description


def _evaluate_link(port: HostPort, *, is_up: bool) -> tuple[Health, str]:
    """Evaluate the link to a device that is present.

    The kernel may suspend a device, and its link with it. It resumes both for a config read, so a reply from the device
    shows that a link that was down only slept.
    """
    if not is_up and port.is_owned:
        return Health.FAILED, "the link is down"
    if port.device_responds is False:
        return Health.FAILED, "the device does not respond" if is_up else "the link is down"
    if not is_up and port.device_responds:
        return Health.HEALTHY, "the link is suspended; the device responds"
    if not is_up:
        return Health.UNKNOWN, "the link is down; the device may be suspended"
    if port.link is not None and port.link.supported_rate is not None:
        return Health.DEGRADED, f"degraded link; capable of {port.link.supported_rate}"
    return Health.HEALTHY, "the kernel has not enabled hotplug interrupts" if port.masked and not port.is_owned else ""

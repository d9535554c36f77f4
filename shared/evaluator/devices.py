"""Evaluate what no register shows: failed drivers, and devices that are gone."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from holdfast.shared.health import Health
from holdfast.shared.pcie import Address, PortView

from .findings import AuditFinding, make_finding, make_unknown

if TYPE_CHECKING:
    from holdfast.shared.protocol.records import Device
    from holdfast.shared.protocol.requests import UnknownDriver

    from .observation import HostObservation, HostPort

DRIVER_FAILED_CHECK: Final = "driver_failed"
DRIVER_STOPPED_CHECK: Final = "driver_stopped"
RESULT_UNKNOWN_CHECK: Final = "recovery_result_unknown"
DRIVER_UNREAD_CHECK: Final = "driver_unread"
FROZEN_CHECK: Final = "frozen"
_NO_DEVICE_CHECK: Final = "no_device"
_LOSS_ADVICE: Final = "see `holdfast history {0} --explain`; if the slot is meant to be unused: holdfast power off {0}"
_SEATED_ADVICE: Final = "to bring the card back: holdfast power on {0}; " + _LOSS_ADVICE
RESTART_ADVICE: Final = "see `holdfast history {0} --explain`, then run `holdfast reset {0}`"
_FORGET_ADVICE: Final = "delete unknown-drivers.json in HOLDFAST_RUN_DIR (/run/holdfast)"


def make_unknown_result(driver: UnknownDriver) -> AuditFinding:
    """Return the finding for a driver that a recovery may have left failed."""
    advice = f"if it does not work, run `holdfast reset {driver.function}`; if it does, {_FORGET_ADVICE}"
    return make_unknown(driver.function, RESULT_UNKNOWN_CHECK, f"its driver may have failed: {driver.why}", advice)


def make_driver_failure(function: Address) -> AuditFinding:
    """Return the finding for a function whose driver has failed."""
    why = "its recovery or reset has failed, and no driver has started it since"
    return make_finding(function, DRIVER_FAILED_CHECK, Health.FAILED, why, RESTART_ADVICE.format(function))


def evaluate_losses(devices: Iterable[Device], boot_id: str) -> Iterator[AuditFinding]:
    """Yield a finding for each card that is lost, for a reader that has only the registry."""
    below: dict[Address, list[Device]] = {}
    for device in devices:
        below.setdefault(device.port, []).append(device)
    for port, records in below.items():
        health, why = _evaluate_empty_slot(records, boot_id, "")
        if health is not Health.HEALTHY and not any(device.present for device in records):
            yield make_finding(port, _NO_DEVICE_CHECK, health, why)


def evaluate_occupancy(observation: HostObservation) -> Iterator[AuditFinding]:
    """Compare the registry with the ports: yield the devices that are missing, and the cards without a device."""
    if not observation.ports:
        return
    for device in observation.devices.values():
        if device.present and device.function not in observation.functions:
            yield make_unknown(device.function, "unread", "it is registered, but the fabric has not found it")
    below = group_by_port(observation)
    for port in observation.ports:
        devices = below[port.function.address]
        if port.view is not None and is_vacant(port, devices):
            health, why = evaluate_vacant_port(port, port.view, devices, observation.boot_id)
            if health is not Health.HEALTHY:
                address = port.function.address
                is_seated = port.is_owned and port.function.hotplug_capable and port.view.presence_detected
                advice = _SEATED_ADVICE if is_seated else _LOSS_ADVICE
                yield make_finding(address, _NO_DEVICE_CHECK, health, why, advice.format(address))


def group_by_port(observation: HostObservation) -> dict[Address, list[Device]]:
    """Return the records of the functions directly below each port, present or not."""
    below: dict[Address, list[Device]] = {port.function.address: [] for port in observation.ports}
    for device in observation.devices.values():
        below.get(device.port, []).append(device)
    return below


def is_vacant(port: HostPort, devices: Sequence[Device]) -> bool:
    """Return whether a port has no device. One that the services have yet to register counts as present."""
    has_none = not any(device.present for device in devices)
    return has_none and (bool(devices) or port.is_switched_off or port.device_responds is None)


def evaluate_vacant_port(port: HostPort, view: PortView, removed: Sequence[Device], boot_id: str) -> tuple[Health, str]:
    """Evaluate a port without a device. `removed`: the devices that it once had."""
    if port.awaits_takeover and port.device_responds:
        return Health.HEALTHY, "a new card responds, and is not protected yet"
    # Hotplug also switches a slot off after a power fault. Only a request to do so acknowledges the loss.
    if port.is_switched_off or not (view.powered or (removed and view.presence_detected)):
        return _evaluate_empty_slot(removed, boot_id, "powered off")
    if view.presence_detected is False and not view.link_active:
        return _evaluate_empty_slot(removed, boot_id, "empty")
    if removed and view.presence_detected is None and not view.link_active:
        return Health.DEGRADED, f"{removed[0].function} was removed, although the port has no slot"
    if removed and not view.powered and not port.is_owned:  # the registers do not show whether that was requested
        return Health.DEGRADED, f"the kernel has removed {removed[0].function} and powered its card off"
    if removed:
        power = "on" if view.powered else "off"
        return (
            Health.FAILED,
            f"{removed[0].function} was removed, but its card is still present, with its power {power}",
        )
    if port.function.hotplug_capable:  # elsewhere Presence Detect State is often hardwired
        return Health.FAILED if port.is_owned else Health.DEGRADED, "a card is present, but no device was found"
    return Health.HEALTHY, "empty"


def _evaluate_empty_slot(removed: Sequence[Device], boot_id: str, description: str) -> tuple[Health, str]:
    """Evaluate a slot without a card. A dead card can lose its presence signal, and then looks like a pulled one."""
    # Every card has the first function. The records of the others may be those of an earlier card.
    first = min(removed, key=lambda device: device.function, default=None)
    if first is not None and first.outage_boot_id == boot_id:
        return Health.DEGRADED, f"{first.function} disappeared after an error or a link loss, and has not returned"
    return Health.HEALTHY, description

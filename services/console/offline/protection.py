"""Determine from a dump which slots mode protect would cover. No I/O."""

from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from holdfast.shared.handover.protect_risks import (
    DRIVERS_BY_KERNEL_CALL,
    REASON_NO_SLOT,
    FunctionTraits,
    KernelCall,
    Risk,
    describe_first_risk,
    find_function_risks,
    find_lockdown_risks,
    make_driver_reset_risk,
    make_vfio_risk,
)
from holdfast.shared.health_rules.image import ConfigImage
from holdfast.shared.pcie import Address, Function, Topology, read_from_image
from holdfast.shared.pcie import registers as reg

_INTEL_VENDOR_ID: Final = "8086"


class SlotCoverage(msgspec.Struct, frozen=True):
    """Whether mode protect would cover a port's slot.

    `why_not`: the reason if it would not. `unless`: the names of the risks that depend on what a dump does not show.
    """

    protected: bool
    why_not: str | None = None
    unless: tuple[str, ...] = ()


def find_slot_coverage(port: Function, topology: Topology, images: Mapping[Address, ConfigImage]) -> SlotCoverage:
    """Evaluate a port with the rules that the fabric applies. A slot has the risks of the slots below it too."""
    if not port.hotplug_capable:
        return SlotCoverage(protected=False, why_not=REASON_NO_SLOT)
    if port.address.is_behind_vmd:
        return SlotCoverage(protected=False, why_not="it is behind Intel VMD")
    slots = topology.hotplug_slots(port.address)
    for slot in reversed(slots):
        if why := describe_first_risk(slot.address, _find_risks(slot, topology, images, assume_worst=False)):
            return SlotCoverage(protected=False, why_not=why)
    possible = {risk.kind for slot in slots for risk in _find_risks(slot, topology, images, assume_worst=True)}
    return SlotCoverage(protected=True, unless=tuple(sorted(possible)))


def _find_risks(
    slot: Function, topology: Topology, images: Mapping[Address, ConfigImage], *, assume_worst: bool
) -> Iterator[Risk]:
    """Yield the risks of one slot. `assume_worst`: the answer for everything that the dump does not show."""
    if assume_worst:
        yield from find_lockdown_risks(slot.slot_capabilities or 0)
    root_ids = images[topology.path_to_root(slot.address)[-1]].vendor_device_id
    is_intel = assume_worst if root_ids is None else root_ids.startswith(_INTEL_VENDOR_ID)
    for function in topology.descendants(slot.address):
        image = images[function.address]
        if function.parent == slot.address and "vfio" in (image.driver or ""):
            yield make_vfio_risk(function.address)
        is_on_card = function.parent == slot.address and function.physical_function is None
        if is_on_card and image.driver is not None and image.driver in DRIVERS_BY_KERNEL_CALL[KernelCall.RESET_BUS]:
            yield make_driver_reset_risk(function.address, image.driver)
        if not function.kind.is_bridge and function.physical_function is None:
            ats = read_from_image(image.config, function.capabilities, reg.ATS_CONTROL) or 0
            traits = FunctionTraits(
                function.address,
                image.driver,
                can_ignore_hotplug=image.driver in DRIVERS_BY_KERNEL_CALL[KernelCall.IGNORE_HOTPLUG],
                may_suspend=assume_worst,
                uses_ats_with_intel_iommu=is_intel and bool(ats & reg.ATS_ENABLE),
            )
            yield from find_function_risks(traits)

"""Determine from a dump which slots mode protect would cover. No I/O."""

from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from holdfast.shared.handover.protect_risks import (
    DRIVERS_BY_KERNEL_CALL,
    REASON_NO_SLOT,
    FunctionTraits,
    KernelCall,
    Overrides,
    Risk,
    find_function_risks,
    find_lockdown_risks,
    is_accepted,
    make_driver_reset_risk,
    make_vfio_risk,
)
from holdfast.shared.handover.slot_choice import (
    Choice,
    KernelTraits,
    SlotChoice,
    SlotTraits,
    choose_slot,
    classify_content,
    leave_slots_above,
)
from holdfast.shared.health_rules.image import ConfigImage
from holdfast.shared.pcie import Address, Function, Topology, read_from_image
from holdfast.shared.pcie import registers as reg
from holdfast.shared.recovery import DPC_TRIGGER_ENABLES

_INTEL_VENDOR_ID: Final = "8086"


class SlotCoverage(msgspec.Struct, frozen=True):
    """Whether mode protect would cover a port's slot.

    `why_not`: the reason if it would not. `unless`: the names of the risks that depend on what a dump does not show,
    and `no_gain` if Linux 6.16 and later would keep the slot. `gain`: of protecting it, with any override.
    """

    protected: bool
    why_not: str | None = None
    unless: tuple[str, ...] = ()
    gain: str | None = None


def find_slot_coverage(
    port: Function, topology: Topology, images: Mapping[Address, ConfigImage], overrides: Overrides = ()
) -> SlotCoverage:
    """Evaluate a port with the rules that the fabric applies. A slot has the risks of the slots below it too."""
    if not port.hotplug_capable:
        return SlotCoverage(protected=False, why_not=REASON_NO_SLOT)
    if port.address.is_behind_vmd:
        return SlotCoverage(protected=False, why_not="it is behind Intel VMD")
    slots = topology.hotplug_slots(port.address)
    traits = {slot.address: _read_traits(slot, topology, images) for slot in slots}

    def choose(kernel: KernelTraits) -> SlotChoice:
        choices = {slot: choose_slot(item, kernel, overrides) for slot, item in traits.items()}
        return leave_slots_above(choices, topology)[port.address]

    chosen = choose(KernelTraits())
    if chosen.choice is not Choice.PROTECTED:
        return SlotCoverage(protected=False, why_not=chosen.why_not, gain=chosen.gain or None)
    possible: set[str] = {
        risk.kind
        for slot in slots
        for risk in _find_risks(slot, topology, images, assume_worst=True)
        if not is_accepted(overrides, traits[slot.address].path, risk.kind)
    }
    if choose(KernelTraits(ignores_own_resets=True)).choice is Choice.NO_GAIN:
        possible.add(Choice.NO_GAIN)
    return SlotCoverage(protected=True, unless=tuple(sorted(possible)), gain=chosen.gain)


def _read_traits(slot: Function, topology: Topology, images: Mapping[Address, ConfigImage]) -> SlotTraits:
    path = topology.path_to_root(slot.address)
    drivers = {function.address: images[function.address].driver for function in topology.descendants(slot.address)}
    controls = (read_from_image(images[port].config, topology.get(port).capabilities, reg.DPC_CONTROL) for port in path)
    has_dpc = any((control or 0) & DPC_TRIGGER_ENABLES for control in controls)
    is_complete = all(len(images[port].config) == reg.CONFIG_SPACE_SIZE for port in path)
    return SlotTraits(
        path=path,
        content=classify_content(slot.address, topology, drivers),
        has_dpc=has_dpc if has_dpc or is_complete else None,
        declares_pins=slot.can_disable_in_band_presence,
        risks=tuple(_find_risks(slot, topology, images, assume_worst=False)),
    )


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

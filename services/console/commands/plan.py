"""`holdfast plan`: show, from a register dump, what mode protect, a hold and a bus reset would do on each port."""

import os
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Final

import msgspec

from holdfast.services.console.offline.protection import SlotCoverage, find_slot_coverage
from holdfast.services.console.offline.source import LspciOption, SysfsOption, read_offline_source
from holdfast.shared.base.errors import UsageError
from holdfast.shared.handover.protect_risks import (
    REASON_NO_SLOT,
    Overrides,
    RiskKind,
    describe_unmatched_overrides,
)
from holdfast.shared.handover.slot_choice import Choice
from holdfast.shared.health_rules.image import ConfigImage, HostDump
from holdfast.shared.pcie import (
    CXL_PORT_CONTROL_OFFSET,
    CXL_UNMASK_SBR,
    Address,
    Function,
    Topology,
    parse_topology,
    read_from_image,
)
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.fabric import Reaction, ReactionKind
from holdfast.shared.recovery import (
    PortControlOwners,
    armed_link_down_reactions,
    describe_link_down_effect,
    is_link_down_risk,
)
from holdfast.shared.runtime import read_overrides
from holdfast.shared.terminal.options import JsonOption
from holdfast.shared.terminal.output import print_json, print_status
from holdfast.shared.terminal.rich_output import print_table

# The reasons to leave a slot to pciehp that a dump does not show.
_CONDITION_BY_REASON: Final[dict[str, str]] = {
    Choice.NO_GAIN: "the kernel is 6.16 or later",
    RiskKind.ATS: "the IOMMU is Intel's",
    RiskKind.IGNORE_HOTPLUG: "the GPU may suspend",
    RiskKind.LOCKDOWN: "the kernel is locked down",
}


class MaskCoverage(msgspec.Struct, frozen=True):
    """The reactions that a command would mask or leave armed, and the reason for a refusal."""

    masked: tuple[Reaction, ...] = ()
    unmasked: tuple[Reaction, ...] = ()
    refused: str | None = None


class PortPlan(msgspec.Struct, frozen=True):
    """One port, as `plan --json` prints it. Registers do not show who owns AER, so a hold is evaluated for both owners.

    `incomplete`: the dump lacks the extended config space of a port in the subtree, so AER and DPC are unknown there.
    """

    port: Address
    device: Address
    hold: MaskCoverage
    hold_firmware_first: MaskCoverage
    bus_reset: MaskCoverage
    is_dump_incomplete: bool = msgspec.field(name="incomplete")
    protect: SlotCoverage


def plan(lspci: LspciOption = None, sysfs: SysfsOption = None, as_json: JsonOption = False) -> None:
    """Show which slots mode protect would cover, and what hold and reset would mask, from a dump.

    It needs no services and changes nothing. A dump does not show whether the kernel or the firmware owns AER, so both
    cases are listed. It assumes that pciehp controls the hotplug slots, and does not check whether devices are in use.
    On a host that runs Holdfast, `hold --dry-run` and `reset --dry-run` check all of that. To see what an override
    would change, set HOLDFAST_OVERRIDE in the environment.
    """
    source = read_offline_source(lspci, sysfs)
    if source is None:
        raise UsageError("specify a dump; for example, as root: lspci -vvv | holdfast plan --lspci -")
    name, readings = source
    if readings.has_only_64_byte_headers:
        raise UsageError(f"{name} has only the first 64 bytes of each function; read it again as root")
    for omission in readings.omissions:
        print_status(omission)
    overrides = _read_overrides()
    for message in describe_unmatched_overrides(overrides, _parse_topology(readings)):
        print_status(message)
    plans = tuple(plan_ports(readings, overrides))
    if as_json:
        print_json(plans)
        return
    rows = [
        (
            str(row.port),
            *(_format_coverage(case, row.port) for case in _all_coverages(row)),
            _format_protection(row.protect),
        )
        for row in plans
    ]
    columns = ("PORT", "HOLD, NATIVE AER", "HOLD, FIRMWARE FIRST", "BUS RESET", "MODE PROTECT")
    print_table(columns, rows, empty="the dump has no PCIe port with a device")
    _print_protection_summary(plans)
    if any(row.protect.protected for row in plans) and not any(image.driver for image in readings.images):
        print_status("the dump names no driver, but one such as mlx5 keeps its slot unprotected; use `lspci -vvv`")
    if incomplete := [str(row.port) for row in plans if row.is_dump_incomplete]:
        print_status(
            f"AER and DPC are unknown at or below {', '.join(incomplete)}: use `lspci -vvv` or `lspci -xxxx` as root"
        )
    if any(row.hold_firmware_first.refused for row in plans):
        print_status(
            f"to hold a port whose Surprise Down the firmware owns, add --override {ReactionKind.SURPRISE_DOWN}"
        )


def _read_overrides() -> Overrides:
    try:
        return read_overrides(os.environ)
    except ValueError as error:
        raise UsageError(str(error)) from error


def _parse_topology(readings: HostDump) -> Topology:
    return parse_topology({image.address: image.padded_config for image in readings.images})


def plan_ports(readings: HostDump, overrides: Overrides = ()) -> Iterator[PortPlan]:
    """Evaluate every port that has a device, with the rules that the fabric applies."""
    images = {image.address: image for image in readings.images}
    topology = _parse_topology(readings)
    for port in topology:
        if not port.is_port or not topology.children(port.address):
            continue
        native, firmware = (_find_reactions(port, topology, images, firmware_first=owned) for owned in (False, True))
        reset = MaskCoverage(masked=tuple(reaction for reaction in native if reaction.kind is ReactionKind.HOTPLUG))
        if _cxl_port_blocks_bus_reset(port, images[port.address]):
            reset = MaskCoverage(refused="the CXL port masks Secondary Bus Reset")
        ports = (function for function in topology.subtree(port.address) if function.is_port)
        yield PortPlan(
            port=port.address,
            device=topology.children(port.address)[0].address,
            hold=_hold_mask_coverage(native),
            hold_firmware_first=_hold_mask_coverage(firmware),
            bus_reset=reset,
            is_dump_incomplete=any(len(images[below.address].config) < reg.CONFIG_SPACE_SIZE for below in ports),
            protect=find_slot_coverage(port, topology, images, overrides),
        )


def _find_reactions(
    port: Function, topology: Topology, images: dict[Address, ConfigImage], *, firmware_first: bool
) -> tuple[Reaction, ...]:
    owners = PortControlOwners(firmware_first=firmware_first)
    return tuple(
        reaction
        for function in topology.subtree(port.address)
        for reaction in armed_link_down_reactions(
            function, partial(_read_register, function, images[function.address]), owners
        )
    )


def _read_register(function: Function, image: ConfigImage, register: reg.Register) -> int | None:
    if image.decoded_registers is not None and register not in image.decoded_registers:
        return None
    return read_from_image(image.config, function.capabilities, register)


def _cxl_port_blocks_bus_reset(port: Function, image: ConfigImage) -> bool:
    return bool(
        port.cxl_dvsec_offset
        and not image.padded_config[port.cxl_dvsec_offset + CXL_PORT_CONTROL_OFFSET] & CXL_UNMASK_SBR
    )


def _hold_mask_coverage(reactions: tuple[Reaction, ...]) -> MaskCoverage:
    refusals = [
        f"{item.description}. {describe_link_down_effect(item)}. To accept the risk, add --override {item.kind}"
        for item in filter(is_link_down_risk, reactions)
    ]
    return MaskCoverage(
        masked=tuple(reaction for reaction in reactions if not reaction.why),
        unmasked=tuple(reaction for reaction in reactions if reaction.why),
        refused=". ".join(refusals) or None,
    )


def _all_coverages(row: PortPlan) -> tuple[MaskCoverage, ...]:
    return row.hold, row.hold_firmware_first, row.bus_reset


def _format_protection(coverage: SlotCoverage) -> str:
    if not coverage.protected:
        return "no hotplug slot" if coverage.why_not == REASON_NO_SLOT else "stays with the kernel"
    conditions = " or ".join(_CONDITION_BY_REASON[reason] for reason in coverage.unless)
    return f"protected, unless {conditions}" if conditions else "protected"


def _print_protection_summary(plans: Sequence[PortPlan]) -> None:
    slots = [row for row in plans if row.protect.why_not != REASON_NO_SLOT]
    for row in slots:
        verdict = "would be protected" if row.protect.protected else f"stays with the kernel: {row.protect.why_not}"
        gain = f". Gain of protection: {row.protect.gain}" if row.protect.gain else ""
        print_status(f"{row.port} {verdict}{gain}")
    if slots:
        covered = sum(row.protect.protected for row in slots)
        print_status(
            f"mode protect would cover {covered} of {len(slots)} occupied hotplug slots, if pciehp drives them"
        )
    elif plans:
        print_status("no device is in a hotplug slot, so mode protect would cover none")


def _format_coverage(coverage: MaskCoverage, port: Address) -> str:
    def format_kinds(reactions: Iterable[Reaction]) -> str:
        return ", ".join(
            dict.fromkeys(f"{reaction.kind}{'' if reaction.port == port else ' below'}" for reaction in reactions)
        )

    if coverage.refused is not None:
        return (
            f"refused: cannot mask {format_kinds(coverage.unmasked)}"
            if coverage.unmasked
            else f"refused: {coverage.refused}"
        )
    parts = [f"masks {format_kinds(coverage.masked)}"] if coverage.masked else []
    parts += [f"cannot mask {format_kinds(coverage.unmasked)}"] if coverage.unmasked else []
    return "; ".join(parts) or "nothing to mask"

"""`holdfast selftest` without a device.

It lists each port's error path, what mode protect would add, and whether it can be tested.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from holdfast.shared.pcie import Address, Topology
from holdfast.shared.terminal.output import print_json, print_line, print_status
from holdfast.shared.terminal.rich_output import print_table

from .advice import describe_benefit
from .error_path import ErrorPath, Route, find_error_path
from .host import TestedHost
from .plan import Step, find_refusal, plan_steps

SIMULATOR_NOTICE: Final = "This was the simulator, not this server."
_EDR_SUPPORT: Final = {True: "yes", False: "no", None: "unknown"}


class PortListing(msgspec.Struct, frozen=True, kw_only=True):
    """One port, as `--json` prints it. `refused` is empty if it can be tested, and `skipped` has the reason by step."""

    port: Address
    slot: int | None
    device: Address | None
    error_path: ErrorPath
    would_be_protected: bool
    protect_adds: str
    holds_drives: bool = False
    loses_drive: bool = False  # with this kernel alone, in a DPC recovery of ordinary length
    refused: str
    skipped: dict[Step, str]


async def list_ports(host: TestedHost, *, as_json: bool) -> None:
    """Print the ports of a host."""
    state = await host.read_state()
    topology = state.topology
    conditions = await host.read_conditions(state)
    uses = await host.find_uses(tuple(function.address for function in topology if function.parent is not None))
    listings = [
        PortListing(
            port=port.address,
            slot=None if port.slot_capabilities is None else port.slot_number,
            device=next((child.address for child in topology.children(port.address)), None),
            error_path=find_error_path(state, port, conditions),
            would_be_protected=port.hotplug_capable
            and bool(topology.children(port.address))
            and not conditions.find_support(port).protect,
            holds_drives=conditions.find_support(port).holds_drives,
            loses_drive=conditions.find_support(port).loses_drive,
            protect_adds=describe_benefit(state, port, conditions),
            refused=find_refusal(state, port, uses),
            skipped={step: why for step, why in plan_steps(state, port, conditions).items() if why},
        )
        for port in topology
        if port.is_port
    ]
    for message in () if conditions.support is None else conditions.support.unmatched_overrides:
        print_status(message)
    if as_json:
        print_json(*listings)
        return
    if topology.has_kernel:
        for line in describe_platform(listings):
            print_line(line)
    rows = [
        (
            row.port,
            row.slot,
            row.device and state.describe_card(row.port),
            row.error_path.description,
            row.protect_adds,
            _describe_testability(row),
        )
        for row in listings
    ]
    columns = ("PORT", "SLOT", "DEVICE", "ERROR PATH", "MODE PROTECT ADDS", "SAFE TO TEST")
    print_table(columns, rows, empty="this host has no PCIe port")
    if topology.has_kernel:
        print_line(summarize(listings, topology))
    else:
        print_status(SIMULATOR_NOTICE)
    _print_next_command(listings, topology)


def _print_next_command(listings: Sequence[PortListing], topology: Topology) -> None:
    def rank(row: PortListing) -> tuple[bool, int, int]:
        return not _benefits(row), len(row.skipped), len(topology.descendants(row.port))

    if best := min((row for row in listings if not row.refused), key=rank, default=None):
        print_status(f"Nothing was changed. To test a device: holdfast selftest {best.device}")
    elif listings:
        print_status("Nothing was changed. To test a device, stop using it: unmount it, or set its interface down.")


def describe_platform(listings: Sequence[PortListing]) -> Iterator[str]:
    """Yield what the error paths follow from. The firmware answers _OSC for each host bridge separately."""
    if not listings:
        return
    host = listings[0].error_path
    yield f"Firmware-first: {'yes' if host.firmware_first else 'no'}"
    yield f"Kernel with EDR (CONFIG_PCIE_EDR): {_EDR_SUPPORT[host.kernel_has_edr]}"
    ports_by_grant = defaultdict[tuple[str, ...] | None, list[str]](list)
    for row in listings:
        ports_by_grant[row.error_path.osc_granted].append(str(row.port))
    for granted, ports in ports_by_grant.items():
        features = "unknown, not in the kernel's log" if granted is None else " ".join(granted) or "nothing"
        yield f"_OSC granted: {features}" + (f" (for {', '.join(ports)})" if len(ports_by_grant) > 1 else "")


def summarize(listings: Sequence[PortListing], topology: Topology) -> str:
    """Return how many slots mode protect would cover, and what to do next."""
    occupied = [row for row in listings if row.device and topology.get(row.port).hotplug_capable]
    covered = [row for row in occupied if row.would_be_protected]
    if not occupied:
        return "No device is in a hotplug slot. Recommendation: this server does not need mode protect."
    exposed = ", ".join(str(row.port) for row in occupied if row.loses_drive and _benefits(row) and row not in covered)
    drives = f"this kernel can lose the drives at {exposed} in a DPC recovery, which the override `drive` prevents"
    if any(map(_benefits, covered)):
        advice = "turn it on if the test of a device in one of them says so" + (f"; {drives}" if exposed else "")
    elif exposed:
        advice = f"{drives}; turn it on with that if the test of one of them says so"
    elif any(row.error_path.lacks_edr for row in occupied):
        advice = "boot a kernel with EDR before you turn it on"
    else:
        advice = "leave it off, because it adds nothing here"
    count = f"{len(covered)} of {len(occupied)} occupied hotplug slots"
    return f"Mode protect would cover {count}; nothing was tested. Recommendation: {advice}."


def _benefits(row: PortListing) -> bool:
    gains = row.loses_drive if row.holds_drives else row.would_be_protected
    return gains and row.error_path.route is not Route.NONE


def _describe_testability(row: PortListing) -> str:
    if row.refused:
        return f"no: {row.refused}" if row.device else "no device"
    return f"yes, without {', '.join(row.skipped)}" if row.skipped else "yes"

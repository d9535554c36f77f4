"""`holdfast selftest` without a device: every port, what mode protect would add, and whether it can be tested."""

from typing import Final

import msgspec

from holdfast.shared.pcie import Address
from holdfast.shared.terminal.output import print_json, print_status
from holdfast.shared.terminal.rich_output import print_table

from .host import TestedHost
from .plan import Step, describe_benefit, find_refusal, plan_steps

SIMULATOR_NOTICE: Final = "This was the simulator, not this server."


class PortListing(msgspec.Struct, frozen=True, kw_only=True):
    """One port, as `--json` prints it. `refused` is empty if it can be tested, and `skipped` has the reason by step."""

    port: Address
    slot: int | None
    device: Address | None
    protect_adds: str
    refused: str
    skipped: dict[Step, str]


async def list_ports(host: TestedHost, *, as_json: bool) -> None:
    """Print the ports of a host."""
    state = await host.read_state()
    topology, conditions = state.topology, await host.read_conditions(state)
    uses = await host.find_uses(tuple(function.address for function in topology if function.parent is not None))
    listings = [
        PortListing(
            port=port.address,
            slot=None if port.slot_capabilities is None else port.slot_number,
            device=next((child.address for child in topology.children(port.address)), None),
            protect_adds=describe_benefit(state, port, conditions),
            refused=find_refusal(state, port, uses),
            skipped={step: why for step, why in plan_steps(state, port, conditions).items() if why},
        )
        for port in topology
        if port.is_port
    ]
    if as_json:
        print_json(*listings)
        return
    rows = [
        (row.port, row.slot, row.device and state.describe_card(row.port), row.protect_adds, _describe_testability(row))
        for row in listings
    ]
    print_table(
        ("PORT", "SLOT", "DEVICE", "MODE PROTECT ADDS", "SAFE TO TEST"), rows, empty="this host has no PCIe port"
    )
    if not topology.has_kernel:
        print_status(SIMULATOR_NOTICE)
    testable = [row for row in listings if not row.refused]
    if best := min(testable, key=lambda row: (len(row.skipped), len(topology.descendants(row.port))), default=None):
        print_status(f"Nothing was changed. To test a device: holdfast selftest {best.device}")
    elif listings:
        print_status("Nothing was changed. To test a device, stop using it: unmount it, or set its interface down.")


def _describe_testability(row: PortListing) -> str:
    if row.refused:
        return f"no: {row.refused}" if row.device else "no device"
    return f"yes, without {', '.join(row.skipped)}" if row.skipped else "yes"

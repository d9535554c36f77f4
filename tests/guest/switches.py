"""Two switches beside the default slots, each with one endpoint, and below a root port whose link can go down."""

from typing import Final, NamedTuple

from .guest import Guest
from .kernels import Kernel
from .links import LinkPorts, set_parameters


class Switch(NamedTuple):
    """The functions from a root port to the endpoint below its switch."""

    root: str
    upstream: str
    downstream: str
    endpoint: str


ON_CARD: Final = Switch("0000:00:0a.0", "0000:03:00.0", "0000:04:00.0", "0000:05:00.0")  # it has no hotplug slot
WITH_BAY: Final = Switch("0000:00:0b.0", "0000:06:00.0", "0000:07:00.0", "0000:08:00.0")
SWITCHES: Final = (
    "pcie-root-port,id=slot3,addr=0xa,chassis=3,slot=3",
    "x3130-upstream,id=card-switch,bus=slot3",
    "xio3130-downstream,id=inner,bus=card-switch,chassis=13,slot=13,hotplug=off",
    "pci-testdev,bus=inner",
    "pcie-root-port,id=slot4,addr=0xb,chassis=4,slot=4",
    "x3130-upstream,id=bay-switch,bus=slot4",
    "xio3130-downstream,id=bay,bus=bay-switch,chassis=14,slot=14",
    "pci-testdev,bus=bay",
)
# The registers in which a hold masks bits, with their names for setpci.
_MASKED_REGISTERS: Final = {
    "Command": "COMMAND",
    "Bridge Control": "BRIDGE_CONTROL",
    "Device Control": "CAP_EXP+8.w",
    "Uncorrectable Error Mask": "ECAP_AER+8.l",
    "Slot Control": "CAP_EXP+18.w",
    "DPC Control": "ECAP001d+6.w",
}
# Not Command: the firmware sets its SERR# Enable at boot, and Linux does not when it adds the switch again.
_UPSTREAM_REGISTERS: Final = ("Bridge Control", "Device Control", "Uncorrectable Error Mask")


def set_up_links(guest: Guest, kernel: Kernel) -> LinkPorts:
    """Give the ports of both switches real links, DPC and Surprise Down. Holdfast must not be running."""
    links = LinkPorts(guest, kernel, ON_CARD.root, ON_CARD.downstream, WITH_BAY.root, WITH_BAY.downstream)
    set_parameters(guest, "link_ports", surprise_down=1)
    links.enumerate()
    return links


def read_masked_registers(guest: Guest, switch: Switch) -> dict[tuple[str, str], str]:
    """Return the registers that a hold can mask on the three ports, in hex, by port and name."""
    keys = [(port, name) for port in (switch.root, switch.downstream) for name in _MASKED_REGISTERS]
    keys += [(switch.upstream, name) for name in _UPSTREAM_REGISTERS]
    arguments = " ".join(f"-s {port} {_MASKED_REGISTERS[name]}" for port, name in keys)
    return dict(zip(keys, guest.run(f"setpci {arguments}").split(), strict=True))


def take_link_down(guest: Guest, links: LinkPorts, switch: Switch) -> None:
    """Take the link above a switch down, and wait until pciehp has removed the switch."""
    links.act("pull", switch.root)
    guest.eventually(lambda: switch.upstream not in guest.functions(), "the removal of the switch")


def bring_link_up(guest: Guest, links: LinkPorts, switch: Switch) -> None:
    """Bring the link above a switch up, and wait until pciehp has added the switch again."""
    links.act("seat", switch.root)
    guest.eventually(lambda: guest.service_driver(f"{switch.downstream}:pcie208") == "dpc", "the return of the switch")
    guest.eventually(lambda: switch.endpoint in guest.functions(), "the return of the endpoint")

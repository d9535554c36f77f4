"""Find the devices that a reset can disturb through something other than PCIe. Config space shows no such link."""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from . import Address, Capabilities, Function, Identity, Topology
from .registers import DeviceType

PEERS_OVERRIDE: Final = "peers"
NVIDIA_VENDOR: Final = 0x10DE
_AMD_VENDOR: Final = 0x1002
_INSTINCT_CLASSES: Final = frozenset({0x0380, 0x1200})  # GPUs without an output
_3D_CONTROLLER_CLASS: Final = 0x0302  # NVIDIA's GPUs without an output
_IDS_PER_CHIP: Final = 0x80  # NVIDIA gives each chip an aligned block of device IDs
# The chips for data centres, by their first ID. Nearly every board with one has NVLink, so a new board counts too. A
# board with four has no NVSwitch, and since B200 that is no PCI function.
_NVLINK_CHIPS: Final = frozenset({
    0x1D80, 0x2080,  # GV100, GA100
    0x2300,  # GH100, also as GH200
    0x2900, 0x2980, 0x3180,  # GB100, GB102, GB110
})  # fmt: skip
_BOARDS_WITHOUT_NVLINK: Final = frozenset({
    0x1D81, 0x1DB3, 0x1DB4, 0x1DB6, 0x1DF6,  # TITAN V, V100 and V100S for PCIe
    0x2082, 0x20C2,  # CMP 170HX
})  # fmt: skip
_FIRST_UNKNOWN_CHIP: Final = 0x3000  # from here on, every GPU without an output counts
# The boards of other chips that have NVLink, or a connector for its bridge. Nothing shows whether a bridge is fitted.
_NVLINK_BOARDS: Final = frozenset({
    0x15F0, 0x15F9,  # Quadro GP100, P100 SXM2
    0x1E02, 0x1E03, 0x1E04, 0x1E07,  # TITAN RTX, GeForce RTX 2080 Ti
    0x1E81, 0x1E82, 0x1E84, 0x1E87, 0x1EC2, 0x1EC7,  # GeForce RTX 2070 SUPER to 2080 SUPER
    0x1E30, 0x1E36, 0x1E78, 0x1EB0,  # Quadro RTX 5000 to 8000
    0x2203, 0x2204, 0x2230, 0x2231, 0x2232, 0x2233, 0x2235,  # GeForce RTX 3090, RTX A4500 to A6000, A40
})  # fmt: skip
# Serial numbers that unrelated cards share, even where `may_be_one_card` holds.
_PLACEHOLDER_SERIALS: Final = frozenset({
    None, 0, (1 << 64) - 1,
    0x0000_0001_0100_0A35, 0xCA87_0010_B5DF_0E00,  # Xilinx's PCIe core, PLX's switches
    0x0100_0000_684C_E000, 0x00A0_C9FF_FF00_0000,  # NICs of Realtek and Intel
})  # fmt: skip
_ACCELERATOR_BASE_CLASS: Final = 0x12
# Their cards can take two slots, or two halves of one that each have a number: Xilinx, Altera and Mellanox.
_TWO_SLOT_VENDORS: Final = frozenset({0x10EE, 0x1172, 0x15B3})


class PeerLink(NamedTuple):
    """An interconnect, the vendor's command that resets its devices together, and the other devices."""

    name: str
    tool: tuple[str, ...]
    peers: tuple[Address, ...]

    @property
    def risk(self) -> str:
        """Why a device must not be reset alone."""
        return f"it may be linked to other GPUs by {self.name}, and its reset could hang them"


def find_peer_link(identity: Identity, others: Iterable[Function]) -> PeerLink | None:
    """Return the link between a device and any of `others`, if there may be one."""
    others = [item for item in others if item.identity.vendor == identity.vendor and item.physical_function is None]
    if identity.vendor == NVIDIA_VENDOR and _is_gpu_or_nvswitch(identity):
        linked = [item for item in others if _is_gpu_or_nvswitch(item.identity)]
        has_switch = any(identity.is_nvswitch or item.identity.is_nvswitch for item in linked)
        if has_switch or any(_may_share_nvlink(identity, item.identity) for item in linked):
            return PeerLink("NVLink", ("nvidia-smi", "--gpu-reset"), tuple(item.address for item in linked))
    twins = tuple(item.address for item in others if item.identity.device == identity.device)
    if identity.vendor == _AMD_VENDOR and may_have_peers(identity) and twins:
        return PeerLink("XGMI", ("amd-smi", "reset", "--gpureset", "--gpu", "all"), twins)
    return None


def find_link_to_lost(identity: Identity, lost: Mapping[Address, Identity]) -> PeerLink | None:
    """Return the link between a device and cards that have dropped off the bus. They are still on that link."""
    functions = (Function(address, DeviceType.ENDPOINT, card, Capabilities()) for address, card in lost.items())
    return find_peer_link(identity, functions)


def may_have_peers(identity: Identity) -> bool:
    """Return False for a device that `find_peer_link` never links to another."""
    is_instinct = identity.vendor == _AMD_VENDOR and identity.class_code >> 8 in _INSTINCT_CLASSES
    return is_instinct or (identity.vendor == NVIDIA_VENDOR and _is_gpu_or_nvswitch(identity))


def _is_gpu_or_nvswitch(identity: Identity) -> bool:
    return identity.is_display or identity.is_nvswitch


def _may_share_nvlink(gpu: Identity, other: Identity) -> bool:
    """Return whether two of NVIDIA's GPUs can be linked directly. Their boards may differ, as in their memory."""
    return _find_chip(gpu) == _find_chip(other) and _may_have_nvlink(gpu) and _may_have_nvlink(other)


def _find_chip(gpu: Identity) -> int:
    return gpu.device - gpu.device % _IDS_PER_CHIP


def _may_have_nvlink(gpu: Identity) -> bool:
    if _find_chip(gpu) in _NVLINK_CHIPS:
        return gpu.device not in _BOARDS_WITHOUT_NVLINK
    if gpu.device >= _FIRST_UNKNOWN_CHIP:
        return gpu.class_code >> 8 == _3D_CONTROLLER_CLASS
    return gpu.device in _NVLINK_BOARDS


def find_other_half(identity: Identity, others: Iterable[Function]) -> Address | None:
    """Return a function of `others` that may be on the same card, as its serial number suggests.

    The two halves of a card are the same model. A serial number that a third device has too is a placeholder. Most
    cards with two links have none at all, so None proves nothing.
    """
    if identity.serial in _PLACEHOLDER_SERIALS:
        return None
    sharing = [item for item in others if item.identity.serial == identity.serial]
    if len({(item.address.domain, item.address.bus) for item in sharing}) > 1:
        return None
    return next((item.address for item in sharing if item.identity == identity), None)


def may_be_one_card(function: Function, other: Address, topology: Topology) -> bool:
    """Return whether anything but their serial number suggests that two functions of one model are on one card.

    No list of placeholders is complete. In slots with different numbers they are two cards, unless cards of their kind
    can take two slots (test_two_cards_with_one_serial_number_are_one_only_with_further_evidence).
    """
    identity = function.identity
    if identity.class_code >> 16 == _ACCELERATOR_BASE_CLASS or identity.vendor in _TWO_SLOT_VENDORS:
        return True
    own, others = (_list_slot_numbers(address, topology) for address in (function.address, other))
    return own <= others or others <= own


def _list_slot_numbers(function: Address, topology: Topology) -> set[int]:
    """Return the numbers of all slots above a function. A port that has no slot, or does not number it, has 0."""
    return {port.slot_number for port in map(topology.find, topology.path_to_root(function)) if port} - {0}

"""Find the devices that a reset can disturb through something other than PCIe. Config space shows no such link."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from . import Address, Function, Identity

PEERS_OVERRIDE: Final = "peers"
NVIDIA_VENDOR: Final = 0x10DE
_AMD_VENDOR: Final = 0x1002
_INSTINCT_CLASSES: Final = frozenset({0x0380, 0x1200})  # GPUs without an output
# GPUs that exist only on boards with NVLink. A board with four has no NVSwitch, and since B200 that is no PCI function.
_NVLINK_MODULES: Final = frozenset({
    0x15F9, 0x1DB1, 0x1DB5, 0x1DB8,  # P100, V100
    0x20B0, 0x20B2, 0x20B3, 0x20BD, 0x20F3,  # A100, A800
    0x2324, 0x2329, 0x232C, 0x2330, 0x2335, 0x2339,  # H800, H20, H100, H200
    0x2901, 0x2941, 0x3182, 0x31C2,  # B200, GB200, B300, GB300
})  # fmt: skip
# Add-in cards with a connector for an NVLink bridge. Nothing shows whether a bridge is fitted.
_NVLINK_CARDS: Final = frozenset({
    0x15F0, 0x1DBA,  # Quadro GP100, GV100
    0x1E02, 0x1E04, 0x1E07, 0x1E81, 0x1E82, 0x1E84, 0x1E87,  # TITAN RTX, GeForce RTX 2070 SUPER to 2080 Ti
    0x1E30, 0x1E78, 0x1EB0,  # Quadro RTX 5000 to 8000
    0x2203, 0x2204, 0x2230, 0x2231, 0x2232, 0x2233, 0x2235,  # GeForce RTX 3090, RTX A4500 to A6000, A40
    0x20B5, 0x20B7, 0x20F1, 0x20F5, 0x20F6,  # A30, A100, A800
    0x2321, 0x2322, 0x2331, 0x233A, 0x233B,  # H100, H800, H200
})  # fmt: skip
# Serial numbers that unrelated cards share: unset, and the defaults of Xilinx's PCIe core and of PLX's switches.
_PLACEHOLDER_SERIALS: Final = frozenset({None, 0, (1 << 64) - 1, 0x0000_0001_0100_0A35, 0xCA87_0010_B5DF_0E00})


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
    twins = tuple(item.address for item in others if item.identity.device == identity.device)
    if identity.vendor == NVIDIA_VENDOR and _may_have_nvlink(identity):
        linked = [item for item in others if _may_have_nvlink(item.identity)]
        has_switch = any(identity.is_nvswitch or item.identity.is_nvswitch for item in linked)
        if has_switch or (twins and identity.device in _NVLINK_MODULES | _NVLINK_CARDS):
            return PeerLink("NVLink", ("nvidia-smi", "--gpu-reset"), tuple(item.address for item in linked))
    if identity.vendor == _AMD_VENDOR and identity.class_code >> 8 in _INSTINCT_CLASSES and twins:
        return PeerLink("XGMI", ("amd-smi", "reset", "--gpureset", "--gpu", "all"), twins)
    return None


def _may_have_nvlink(identity: Identity) -> bool:
    return identity.is_display or identity.is_nvswitch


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

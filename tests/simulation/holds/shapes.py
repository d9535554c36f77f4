"""The shapes of real cards, from public `lspci` dumps and the vendors' documentation.

The dumps do not show every bit. The cards sit in hotplug slots with DPC, and the sizes of their BARs are arbitrary.
"""

from typing import Final, NamedTuple

from tests.topologies import function

_AMD, _BROADCOM, _INTEL, _MELLANOX, _NVIDIA, _PLX, _XILINX = 0x1002, 0x1000, 0x8086, 0x15B3, 0x10DE, 0x10B5, 0x10EE
_ACCELERATOR, _AUDIO, _DISPLAY, _NETWORK = 0x120000, 0x040300, 0x030000, 0x020000
_QUIET: Final = {"surprise_down": False}


class Shape(NamedTuple):
    """A topology, the port of the card's slot, and the function that a user would name."""

    topology: str
    slot: str
    device: str


def _slot(address, number, bus, *, dpc=True, **slot):
    return function(address, "root_port", device=0x347A, bus=bus, dpc=dpc, slot={"number": number, **slot})


def _bridge(address, kind, vendor, device, bus, **fields):
    return function(address, f"{kind}_port", vendor=vendor, device=device, bus=bus, **fields)


def _endpoint(address, vendor, device, device_class, driver, **fields):
    fields |= {"class": device_class, "bars": [0x100000], "flr": True}
    fields |= {"driver": {"name": driver}} if driver else {}
    return function(address, "endpoint", vendor=vendor, device=device, **fields)


def _plain_slot(number):
    return {"number": number, "hotplug": False, "surprise": False}


def make_n3000(**slot):
    """Intel's N3000: a PEX 8747 with two NICs and two functions of the FPGA."""
    ports = (("08", 0x3D), ("09", 0x3F), ("10", 0x41), ("11", 0x43))
    topology = _slot("0000:3a:00.0", 1, [0x3B, 0x43], **slot)
    topology += _bridge("0000:3b:00.0", "upstream", _PLX, 0x8747, [0x3C, 0x43])
    for device, bus in ports:
        inner = _QUIET | {"slot": _plain_slot(int(device, 16))}
        topology += _bridge(f"0000:3c:{device}.0", "downstream", _PLX, 0x8747, [bus, bus], **inner)
    for nic in ("0000:3d:00.0", "0000:3d:00.1", "0000:41:00.0", "0000:41:00.1"):
        topology += _endpoint(nic, _INTEL, 0x0D58, _NETWORK, "i40e")
    topology += _endpoint("0000:3f:00.0", _INTEL, 0x0B30, _ACCELERATOR, "dfl-pci")
    topology += _endpoint("0000:43:00.0", _INTEL, 0x0B32, _ACCELERATOR, None)
    return Shape(topology, "0000:3a:00.0", "0000:3f:00.0")


def make_radeon(**slot):
    """A Radeon since Navi: the chip's own switch, whose only downstream port has no slot."""
    return Shape(
        _slot("0000:00:03.0", 3, [9, 0xB], **slot)
        + _bridge("0000:09:00.0", "upstream", _AMD, 0x1478, [0xA, 0xB])
        + _bridge("0000:0a:00.0", "downstream", _AMD, 0x1479, [0xB, 0xB], **_QUIET)
        + _endpoint("0000:0b:00.0", _AMD, 0x73BF, _DISPLAY, "amdgpu")
        + _endpoint("0000:0b:00.1", _AMD, 0xAB28, _AUDIO, "snd_hda_intel"),
        "0000:00:03.0",
        "0000:0b:00.0",
    )


def make_connectx_with_gpu(**slot):
    """A ConnectX-7 whose own switch also carries an H100, behind a second switch."""
    return Shape(
        _slot("0000:00:01.0", 1, [1, 6], **slot)
        + _bridge("0000:01:00.0", "upstream", _MELLANOX, 0x1979, [2, 6])
        + _bridge("0000:02:00.0", "downstream", _MELLANOX, 0x1979, [3, 3])
        + _endpoint("0000:03:00.0", _MELLANOX, 0x1021, _NETWORK, "mlx5_core")
        + _bridge("0000:02:02.0", "downstream", _MELLANOX, 0x1979, [4, 6])
        + _bridge("0000:04:00.0", "upstream", _MELLANOX, 0x1979, [5, 6])
        + _bridge("0000:05:00.0", "downstream", _MELLANOX, 0x1979, [6, 6])
        + _endpoint("0000:06:00.0", _NVIDIA, 0x2330, _DISPLAY, "nvidia"),
        "0000:00:01.0",
        "0000:03:00.0",
    )


def make_u30(**fields):
    """An Alveo U30 in a bifurcated slot: two FPGAs, whose resets are wired together."""
    topology = "".join(
        _slot(f"0000:00:0{number}.0", number, [bus, bus], power_controller=True)
        + _endpoint(f"0000:0{bus}:00.0", _XILINX, 0x503C, _ACCELERATOR, "xclmgmt", **fields)
        + _endpoint(f"0000:0{bus}:00.1", _XILINX, 0x503D, _ACCELERATOR, "xocl", **fields)
        for number, bus in ((2, 8), (3, 9))
    )
    return Shape(topology, "0000:00:02.0", "0000:08:00.0")


# Intel's Arc B580: the GPU and its audio function are below different ports of its switch.
ARC: Final = Shape(
    _slot("0000:00:03.0", 3, [1, 4], power_controller=True)
    + _bridge("0000:01:00.0", "upstream", _INTEL, 0xE2FF, [2, 4])
    + _bridge("0000:02:01.0", "downstream", _INTEL, 0xE2F0, [3, 3], **_QUIET)
    + _endpoint("0000:03:00.0", _INTEL, 0xE20B, _DISPLAY, "xe")
    + _bridge("0000:02:02.0", "downstream", _INTEL, 0xE2F7, [4, 4], **_QUIET)
    + _endpoint("0000:04:00.0", _INTEL, 0xE2F7, _AUDIO, "snd_hda_intel"),
    "0000:00:03.0",
    "0000:03:00.0",
)
CONNECTX: Final = Shape(
    _slot("0000:00:01.0", 1, [1, 1]) + _endpoint("0000:01:00.0", _MELLANOX, 0x101D, _NETWORK, "mlx5_core"),
    "0000:00:01.0",
    "0000:01:00.0",
)
# A ConnectX with a link to each of two sockets.
SOCKET_DIRECT: Final = Shape(
    _slot("0000:00:02.0", 2, [0x20, 0x20])
    + _endpoint("0000:20:00.0", _MELLANOX, 0x101B, _NETWORK, "mlx5_core")
    + _slot("0000:80:02.0", 3, [0xA0, 0xA0])
    + _endpoint("0000:a0:00.0", _MELLANOX, 0x101B, _NETWORK, "mlx5_core"),
    "0000:00:02.0",
    "0000:20:00.0",
)
PLAIN_GPU: Final = Shape(
    _slot("0000:00:02.0", 2, [2, 2]) + _endpoint("0000:02:00.0", _NVIDIA, 0x26B9, _DISPLAY, "nvidia"),
    "0000:00:02.0",
    "0000:02:00.0",
)
# A switch on the baseboard of a GPU server, with a drive bay, a GPU and a NIC.
BASEBOARD: Final = Shape(
    function("0000:15:01.0", "root_port", device=0x352A, bus=[0x16, 0x1A])
    + _bridge("0000:16:00.0", "upstream", _BROADCOM, 0xC030, [0x17, 0x1A])
    + _bridge("0000:17:00.0", "downstream", _BROADCOM, 0xC030, [0x18, 0x18], dpc=True, slot={"number": 167})
    + _endpoint("0000:18:00.0", 0x1344, 0x51C3, 0x010802, "nvme")
    + _bridge("0000:17:01.0", "downstream", _BROADCOM, 0xC030, [0x19, 0x19], slot=_plain_slot(28))
    + _endpoint("0000:19:00.0", _NVIDIA, 0x2330, _DISPLAY, "nvidia")
    + _bridge("0000:17:02.0", "downstream", _BROADCOM, 0xC030, [0x1A, 0x1A], slot=_plain_slot(38))
    + _endpoint("0000:1a:00.0", _MELLANOX, 0x1021, _NETWORK, "mlx5_core"),
    "0000:17:01.0",
    "0000:19:00.0",
)
N3000: Final = make_n3000()
RADEON: Final = make_radeon(power_controller=True)
CONNECTX_WITH_GPU: Final = make_connectx_with_gpu()
U30: Final = make_u30()

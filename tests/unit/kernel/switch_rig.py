"""A host with a switch: a drive and a GPU without error callbacks below it. And the lines that servers log."""

from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Mode
from tests.topologies import card, function, port, slot

from .rig import KernelRig

ROOT, UPSTREAM, DRIVE_PORT, GPU_PORT, DRIVE, GPU = map(
    Address.parse, ("00:03.0", "03:00.0", "04:00.0", "04:01.0", "05:00.0", "06:00.0")
)
_SWITCH = (
    port(3, last=6)
    + function(str(UPSTREAM), "upstream_port", bus=[4, 6])
    + function(str(DRIVE_PORT), "downstream_port", bus=[5, 5])
    + function(str(GPU_PORT), "downstream_port", bus=[6, 6])
    + card(5)
    + card(6, "nvidia")
)
_BUS_BY_PATH = {
    (ROOT,): 3,
    (ROOT, UPSTREAM): 4,
    (ROOT, UPSTREAM, DRIVE_PORT): 5,
    (ROOT, UPSTREAM, GPU_PORT): 6,
    (ROOT, UPSTREAM, DRIVE_PORT, DRIVE): None,
    (ROOT, UPSTREAM, GPU_PORT, GPU): None,
}


def make_switch_rig(root):
    rig = KernelRig(root, topology=slot(1) + slot(2) + _SWITCH, mode=Mode.GUARD)
    for path, bus in _BUS_BY_PATH.items():
        directory = root.joinpath("sys/devices/pci0000:00", *map(str, path))
        directory.mkdir()
        rig.sysfs_dir(path[-1]).symlink_to(directory)
        if bus:
            (directory / f"pci_bus/0000:{bus:02x}").mkdir(parents=True)
            (root / f"sys/class/pci_bus/0000:{bus:02x}").symlink_to(directory / f"pci_bus/0000:{bus:02x}")
    rig.bind(DRIVE)
    rig.bind(GPU, "nvidia")
    rig.is_recovering = False
    return rig


def error(at, severity="Fatal"):
    return [f"pcieport {at}: PCIe Bus Error: severity=Uncorrected ({severity}), type=Transaction Layer, (Requester ID)"]


def record(at, severity):
    fields = (
        "Hardware error from APEI Generic Hardware Error Source: 5",
        "event severity: recoverable",
        f" Error 0, type: {severity}",
        "  section_type: PCIe error",
        f"  device_id: {at}",
        "  vendor_id: 0x8086, device_id: 0x347a",
    )
    return [f"{{1}}[Hardware Error]: {field}" for field in fields]


def forwarded(at, status=0x4000, *, prefix="AER: ", kind=""):
    """The severity register calls every error fatal. `kind` is `uncor_` since Linux 7.3."""
    return [
        f"pcieport {at}: {prefix}aer_{kind}status: {status:#010x}, aer_{kind}mask: 0x04500000",
        f"pcieport {at}: {prefix}aer_uncor_severity: 0xffffffff",
    ]


def reset(at, text="AER: Root Port link has been reset (0)"):
    return [f"pcieport {at}: {text}"]


def no_callback(at=GPU, driver="nvidia"):
    return [f"{driver} {at}: AER: can't recover (no error_detected callback)"]


def recovered(at):
    return [f"pcieport {at}: AER: device recovery successful"]


def failed(at):
    return [f"pcieport {at}: AER: device recovery failed"]

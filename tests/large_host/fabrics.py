"""Measure a name look-up with NVMe namespaces over Fibre Channel against one over TCP. The target is at most 2."""

import sys
import tempfile
import time
import timeit
from pathlib import Path

from holdfast.services.fabric.linux.use_readers import read_device_names
from holdfast.shared.linux import PciSysfs
from holdfast.shared.pcie import Address
from tests.unit.fabric.fake_hardware import CARD
from tests.unit.fabric.linux_tree import LinuxTree, add_disk, device_path

_ADDRESSES = {"fc": "traddr=nn-0x2:pn-0x3,host_traddr=nn-0x20:pn-0x10", "tcp": "traddr=192.0.2.1"}
_SUBSYSTEM = "virtual/nvme-subsystem/nvme-subsys9"


def add_namespaces(tree, transport, count):
    """Add namespaces with four paths each. CARD is the HBA."""
    tree.file(f"sys/devices/{device_path(CARD)}/host7/fc_host/host7/port_name", "0x10")
    for path in range(10, 14):
        controller = f"virtual/nvme-fabrics/ctl/nvme{path}"
        address = tree.file(f"sys/devices/{controller}/address", _ADDRESSES[transport])
        tree.link(f"sys/devices/{_SUBSYSTEM}/nvme{path}", address.parent)
        for number in range(count):
            add_disk(tree, f"{controller}/nvme9c{path}n{number}", "")
    for number in range(count):
        add_disk(tree, f"{_SUBSYSTEM}/nvme9n{number}", f"260:{number}")


def measure(transport, count):
    """Return the CPU seconds of a look-up on a host with 250 functions."""
    with tempfile.TemporaryDirectory() as directory:
        tree = LinuxTree(Path(directory))
        tree.add(CARD, b"", driver="lpfc")
        for index in range(250):
            function = tree.add(Address(0, 0x80 + index // 32, index % 32, 0), b"")
            for attribute in range(42):
                (function / f"attribute{attribute}").touch()
        add_namespaces(tree, transport, count)
        return min(timeit.repeat(lambda: read_device_names(PciSysfs(tree.root)), timer=time.process_time, number=1))


if __name__ == "__main__":
    times = {count: (measure("fc", count), measure("tcp", count)) for count in (64, 640)}
    for count, (fc_s, tcp_s) in times.items():
        print(f"{count} namespaces: FC {fc_s:.3f} s, TCP {tcp_s:.3f} s, ratio {fc_s / tcp_s:.2f}")  # noqa: T201
    sys.exit(any(fc_s > 2 * tcp_s for fc_s, tcp_s in times.values()))

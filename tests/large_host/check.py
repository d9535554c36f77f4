"""`python -m tests.large_host.check ROOT ARGUMENT...`: run the real `holdfast check` over the generated tree in ROOT.

It imports nothing that the command does not, so that it costs the same.
"""

import gc
import sys
from pathlib import Path


def main(root: Path) -> None:
    gc.disable()  # as the command does before these imports
    from holdfast.services.console import __main__  # noqa: PLC0415
    from holdfast.services.console.check import card_scan, health_scan, lost_devices, service_scan, state_files  # noqa: PLC0415

    health_scan.SYSFS_PCI_DEVICES = root / "sys/bus/pci/devices"
    card_scan.SYS_DIRECTORY = root / "sys"
    lost_devices.UPTIME_FILE = root / "uptime"
    service_scan.SYSTEMD_UNITS_DIRECTORY = root / "units"
    state_files.STATE_DIRECTORY = root / "check"
    sys.argv[1] = "check"
    __main__.main()


if __name__ == "__main__":
    main(Path(sys.argv[1]))

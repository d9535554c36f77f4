"""Find the function of a controller that its driver names only by a number in the kernel log."""

import re
from pathlib import Path
from typing import Final

from holdfast.shared.pcie import Address

from ._sysfs import list_directory, parse_address_or_none, read_text

# These drivers give their SCSI host the number from the log as its `unique_id`.
_SCSI_NAME_REGEX: Final = re.compile(r"(?P<driver>mpt[23]sas|mpi3mr)(?:_cm)?(?P<number>\d+)")


def find_controller(devices: Path, name: str) -> Address | None:
    """Return the function that is `nvme1` or `mpt3sas_cm0` now; None if there is none. Raises HostUnreadableError.

    `devices` is the sysfs directory of all PCI functions. This wakes no device.
    """
    scsi = _SCSI_NAME_REGEX.fullmatch(name)
    for function in list_directory(devices):
        directory = devices / function
        if scsi is None:
            is_match = name in list_directory(directory / "nvme")
        else:
            hosts = (directory / host / "scsi_host" / host for host in list_directory(directory) if host[:4] == "host")
            is_match = any(
                (read_text(host / "proc_name"), read_text(host / "unique_id")) == scsi.groups() for host in hosts
            )
        if is_match:
            return parse_address_or_none(function)
    return None

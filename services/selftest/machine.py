"""Read what a report says about a real host, and the identifiers that it must not contain."""

import contextlib
import io
import os
import platform
import re
import socket
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from holdfast.shared.diagnosis import classify_line, find_host_bridge, read_host_bridges
from holdfast.shared.kernel_log import LogError, read_logs
from holdfast.shared.linux import PciSysfs, read_text
from holdfast.shared.pcie import Address, Function

from .report import Machine

_DMI_DIRECTORY: Final = Path("/sys/class/dmi/id")
_DMI_MODEL_FIELDS: Final = (
    "sys_vendor", "product_name", "board_vendor", "board_name", "bios_vendor", "bios_version", "bios_date",
)  # fmt: skip
_DMI_UNIQUE_FIELDS: Final = ("product_serial", "board_serial", "chassis_serial", "board_asset_tag", "chassis_asset_tag")
# Other parameters may name the host, its disks or its network.
_PCI_PARAMETER_PREFIXES: Final = ("pci=", "pcie_", "pciehp.", "lockdown=", "iommu", "intel_iommu", "amd_iommu", "hest_")
_SERIAL_FILE_PATTERNS: Final = ("serial_number", "unique_id", "nvme/*/serial", "virtio*/block/*/serial")
_HOST_BRIDGE_LINE: Final = re.compile(r"PCI Root Bridge \[|_OSC")
_BOOT_JOURNAL: Final = ("journalctl", "--dmesg", "--quiet", "--output=cat")
_JOURNAL_TIMEOUT_S: Final = 20.0
_EDR_HANDLER: Final = b" edr_handle_event"  # drivers/pci/pcie/edr.c, which is built only with CONFIG_PCIE_EDR
_MAX_RECORD_BYTES: Final = 8192  # linux kernel/printk/printk.c, PRINTKRB_RECORD_MAX
_USER_FACILITY_START: Final = 8  # a record's prefix is its facility times 8, plus its level


def read_kernel_messages(after: int = -1) -> dict[int, str]:
    """Return the kernel's own messages with their times, by sequence number; none if the log cannot be read."""
    messages = {}
    with contextlib.suppress(OSError), open(os.open("/dev/kmsg", os.O_RDONLY | os.O_NONBLOCK), "rb", 0) as log:  # noqa: PTH123
        while True:
            try:
                record = log.read(_MAX_RECORD_BYTES)
            except BrokenPipeError:  # the record was overwritten
                continue
            if not record:
                break
            header, _, text = record.decode(errors="replace").partition(";")
            prefix, sequence, microseconds = map(int, header.split(",")[:3])
            if prefix < _USER_FACILITY_START and sequence > after:
                messages[sequence] = f"[{microseconds / 1e6:.6f}] {text.splitlines()[0] if text else ''}"
    return messages


def read_osc_grants(ports: Iterable[Address]) -> dict[Address, tuple[str, ...]]:
    """Return what _OSC has granted for each port whose host bridge is still in the kernel's log, or in the journal."""
    lines = list(filter(_HOST_BRIDGE_LINE.search, read_kernel_messages().values()))
    if not lines:
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            journal = subprocess.run(_BOOT_JOURNAL, capture_output=True, check=True, timeout=_JOURNAL_TIMEOUT_S)  # noqa: S603 - fixed command
            lines = list(filter(_HOST_BRIDGE_LINE.search, journal.stdout.decode(errors="replace").splitlines()))
    return parse_osc_grants(lines, ports)


def parse_osc_grants(lines: Iterable[str], ports: Iterable[Address]) -> dict[Address, tuple[str, ...]]:
    """Return the grants in these kernel messages by port. Those of a host bridge that they do not name are left out."""
    try:
        log, *_ = read_logs(io.BytesIO("".join(f"{line}\n" for line in lines).encode()), "kernel log", classify_line)
    except LogError:
        return {}
    bridges = read_host_bridges(log)
    found = {port: find_host_bridge(bridges, port) for port in ports}
    return {
        port: tuple(sorted(bridge.granted))
        for port, bridge in found.items()
        if bridge.granted is not None and bridge.domain is not None
    }


def has_edr() -> bool | None:
    """Return whether the running kernel handles EDR notifications; None if it does not list its symbols."""
    with contextlib.suppress(OSError):
        if symbols := Path("/proc/kallsyms").read_bytes():
            return _EDR_HANDLER in symbols
    return None


def describe_machine(boot_messages: Iterable[str]) -> Machine:
    """Return the models and versions of this host."""
    distribution = ""
    with contextlib.suppress(OSError):
        distribution = platform.freedesktop_os_release().get("PRETTY_NAME", "")
    parameters = (read_text(Path("/proc/cmdline")) or "").split()
    return Machine(
        dmi={name: value for name in _DMI_MODEL_FIELDS if (value := read_text(_DMI_DIRECTORY / name))},
        distribution=distribution,
        kernel=f"{platform.release()} {platform.machine()}",
        kernel_parameters=tuple(word for word in parameters if word.startswith(_PCI_PARAMETER_PREFIXES)),
        osc=tuple(text.partition("] ")[2] for text in boot_messages if "_OSC" in text),
    )


def find_identifiers(functions: Iterable[Function]) -> Iterator[str]:
    """Yield the names of this host, and the serial numbers of the host and of these functions."""
    name = socket.gethostname()
    yield from (name, name.partition(".")[0])
    files = [_DMI_DIRECTORY / field for field in _DMI_UNIQUE_FIELDS]
    for function in functions:
        directory = PciSysfs().function_directory(function.address)
        files += (file for pattern in _SERIAL_FILE_PATTERNS for file in directory.glob(pattern))
    for file in files:
        with contextlib.suppress(OSError):
            yield file.read_text(errors="replace").strip()

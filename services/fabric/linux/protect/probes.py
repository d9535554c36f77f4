"""Follow the kernel's error recoveries through kprobe events (Documentation/trace/kprobetrace.rst).

Every AER, DPC, GHES and EDR recovery is one call of pcie_do_recovery(), whose first argument is the device. A probe can
print the device's name if it knows where the kobject lies in `struct pci_dev`, because a kobject begins with its name.
That offset is measured at the start: a read of `max_link_width` in sysfs passes the kobject to one kernel function, and
the `struct pci_dev` to the next. Both are rarely called, so no code is patched while other processors run it.

A probe on pci_ignore_hotplug() shows that a driver is about to switch its own card off. One on
pcibios_reset_secondary_bus() shows every bus reset; that function is weak, so the compiler cannot inline it.
"""

import contextlib
import os
import platform
import re
import threading
from enum import StrEnum
from typing import Final, NamedTuple

from holdfast.shared.linux import (
    PciSysfs,
    SysfsError,
    configure_trace_buffer,
    find_tracefs,
    parse_address_or_none,
    read_text,
    write_text,
)
from holdfast.shared.pcie import Address

# The first argument. Its register is named because kernels before 4.20, such as RHEL 8's, have no $arg1.
_ARGUMENT: Final = {"x86_64": "%di", "aarch64": "%x0"}.get(platform.machine(), "$arg1")
_GROUP: Final = "holdfast"
_INSTANCE_DIR: Final = "instances/holdfast-recoveries"
_MAX_CONCURRENT_RECOVERIES: Final = 256  # a kretprobe misses the returns of any more
_MAX_KOBJECT_OFFSET: Final = 4096
_READ_BYTES: Final = 1 << 16
_RESULT_RECOVERED: Final = "5"  # PCI_ERS_RESULT_RECOVERED
# irq/24-aerdrv-57 [001] ..... 31.4: recovery: (pcie_do_recovery+0x0/0x2d0) device="0000:00:08.0"
_LINE_PATTERN: Final = re.compile(r"-(?P<thread>\d+) +\[\d+\].*?: (?P<probe>\w+): \(.*?\)(?P<fields>.*)")
_FIELD_PATTERN: Final = re.compile(r'(\w+)="?([^" ]*)')
_LOST_MARKER: Final = "[LOST"


class ProbeEventKind(StrEnum):
    """What a probe has seen."""

    RECOVERY_STARTED = "started"
    RECOVERY_SUCCEEDED = "succeeded"
    RECOVERY_FAILED = "failed"
    BUS_RESET = "reset"  # its device is the bridge
    HOTPLUG_IGNORED = "ignored"
    EVENTS_LOST = "lost"  # the trace buffer has overflowed


class ProbeEvent(NamedTuple):
    """One event. The end of a recovery names no device, only the thread that started it."""

    kind: ProbeEventKind
    thread: str = ""
    device: Address | None = None  # None also if the kernel could not read its name


class RecoveryProbes:
    """The probes and their trace instance. Creating and closing them blocks for up to a few seconds."""

    def __init__(self, files: PciSysfs) -> None:
        """Install the probes, in place of any that a killed fabric has left. Raises OSError, SysfsError."""
        self._files = files
        self._tracefs = find_tracefs(files.root)
        self._instance = self._tracefs / _INSTANCE_DIR
        self._switches = (self._instance / "tracing_on", self._instance / "events" / _GROUP / "enable")
        self._partial_line = b""
        self.descriptor = -1  # readable while there are events
        if not (self._tracefs / "kprobe_events").exists():
            raise SysfsError(
                f"{self._tracefs}/kprobe_events is missing (tracefs not mounted, or no CONFIG_KPROBE_EVENTS)"
            )
        self.close()
        try:
            self._install()
        except BaseException:
            self.close()
            raise

    def _install(self) -> None:
        self._instance.mkdir()
        configure_trace_buffer(self._instance)
        self.descriptor = os.open(self._instance / "trace_pipe", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        device = f"device=+0(+{self._measure_kobject_offset()}({_ARGUMENT})):string"
        self._add_probe(f"r{_MAX_CONCURRENT_RECOVERIES}", "recovery_done", "pcie_do_recovery result=$retval:u32")
        self._add_probe("p", "recovery", f"pcie_do_recovery {device}")
        self._add_probe("p", "ignore_hotplug", f"pci_ignore_hotplug {device}")
        self._add_probe("p", "bus_reset", f"pcibios_reset_secondary_bus {device}")

    def _measure_kobject_offset(self) -> int:
        files = (
            self._files.function_directory(function) / "max_link_width" for function in self._files.list_functions()
        )
        file = next((file for file in files if file.exists()), None)
        if file is None:
            raise SysfsError("the host has no PCI Express function with which to test a probe")
        self._add_probe("p", "kobject", f"max_link_width_show kobject={_ARGUMENT} name=+0(+0({_ARGUMENT})):string")
        self._add_probe("p", "pci_dev", f"pcie_get_width_cap pci_dev={_ARGUMENT}")
        file.read_bytes()
        write_text(self._instance / "events" / _GROUP / "enable", "0")
        lines = self._read_lines()  # the kernel cannot print the events of a probe that has been removed
        self._remove_probes()
        fields: dict[str, str] = {}
        for match in map(_LINE_PATTERN.search, lines):
            if match is not None and match["thread"] == str(threading.get_native_id()):
                fields |= _FIELD_PATTERN.findall(match["fields"])
        offset = int(fields.get("kobject", "0"), 16) - int(fields.get("pci_dev", "0"), 16)
        if fields.get("name") != file.parent.name or not 0 < offset < _MAX_KOBJECT_OFFSET:
            raise SysfsError("a test probe did not report the name of a device")
        return offset

    def _add_probe(self, kind: str, name: str, target: str) -> None:
        self._append_command(f"{kind}:{_GROUP}/{name} {target}")
        write_text(self._instance / "events" / _GROUP / name / "enable", "1")

    def _remove_probes(self) -> None:
        write_text(self._instance / "events" / _GROUP / "enable", "0")
        for probe in tuple((self._tracefs / "events" / _GROUP).glob("*/id")):
            self._append_command(f"-:{_GROUP}/{probe.parent.name}")

    def _append_command(self, command: str) -> None:
        # Opening the file with O_TRUNC would delete the probes of every other program.
        descriptor = os.open(self._tracefs / "kprobe_events", os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
        try:
            os.write(descriptor, f"{command}\n".encode())
        except OSError as error:
            raise SysfsError(f"the kernel refused `{command}`: {error.strerror}") from error
        finally:
            os.close(descriptor)

    def close(self) -> None:
        """Remove the probes and the trace instance, as far as possible."""
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1
        with contextlib.suppress(OSError, SysfsError):
            self._remove_probes()
        with contextlib.suppress(OSError):
            self._instance.rmdir()

    def is_enabled(self) -> bool:
        """Return whether recoveries are still being traced: another program can switch the instance off."""
        try:
            return all((read_text(switch) or "").startswith("1") for switch in self._switches)
        except SysfsError:
            return False

    def read_events(self) -> list[ProbeEvent]:
        """Return the events since the last call, without blocking."""
        return [event for line in self._read_lines() if (event := parse_probe_line(line)) is not None]

    def _read_lines(self) -> list[str]:
        data = self._partial_line
        with contextlib.suppress(BlockingIOError):
            while chunk := os.read(self.descriptor, _READ_BYTES):
                data += chunk
        *lines, self._partial_line = data.split(b"\n")
        return [line.decode(errors="replace") for line in lines]


def parse_probe_line(line: str) -> ProbeEvent | None:
    """Parse a line of `trace_pipe`. Return None if it is not an event of these probes."""
    match = _LINE_PATTERN.search(line)
    if match is None:
        return ProbeEvent(ProbeEventKind.EVENTS_LOST) if _LOST_MARKER in line else None
    fields = dict(_FIELD_PATTERN.findall(match["fields"]))
    succeeded = fields.get("result") == _RESULT_RECOVERED
    kind = {
        "recovery": ProbeEventKind.RECOVERY_STARTED,
        "recovery_done": ProbeEventKind.RECOVERY_SUCCEEDED if succeeded else ProbeEventKind.RECOVERY_FAILED,
        "bus_reset": ProbeEventKind.BUS_RESET,
        "ignore_hotplug": ProbeEventKind.HOTPLUG_IGNORED,
    }.get(match["probe"])
    return None if kind is None else ProbeEvent(kind, match["thread"], parse_address_or_none(fields.get("device", "")))

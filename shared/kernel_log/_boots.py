"""Assign each line of a log to a boot of a host, because one file may hold several of either."""

import re
from typing import Final

import msgspec

from holdfast.shared.pcie import Address

from ._log_line import PCI_CORE_PREFIXES

_HOST_REGEX: Final = re.compile(r"(?:\d\d:\d\d:\d\d\S*|\.\d{6}\]) (?P<host>[A-Za-z][\w.-]*) kernel(?:\[\d+\])?:")
# pdsh and clush. A name without a digit may be a driver's, unless an uptime follows.
_PARALLEL_SHELL_REGEX: Final = re.compile(
    r"(?P<host>[A-Za-z][\w.-]*\d[\w.-]*|(?!kernel:|dmesg:)[A-Za-z][\w.-]*(?=: \[ *\d+\.\d+\])): \["
)
# The header of `head` and `tail`, or the prefix of `grep`, when they read several files.
_FILE_NAME_REGEX: Final = re.compile(r"==> (?P<header>.+) <==|(?P<prefix>[\w./-]*[A-Za-z][\w./-]*):(?:\d+:)?\[")
_JOURNAL_SEPARATOR_REGEX: Final = re.compile(r"-- (?:Boot [0-9a-f]+|Reboot) --")
_BANNER_REGEX: Final = re.compile(r"Linux version \d")
# The tag of syslog and the journal, the times of `dmesg -T`, `-H` and `--time-format iso`, and a log level.
_KERNEL_FORMAT_REGEX: Final = re.compile(
    r"\bkernel(?:\[\d+\])?(?::| - -) |\d\d:\d\d:\d\d \d{4}\] |\[ *\+\d+[.,]\d+\] |^\[\w+ ?\d+ \d\d:\d\d\] "
    r"|T[\d:]{8},\d{6}[+-]|^kern *:|^<[0-7]>"
)
_ENOUGH_KERNEL_LINES: Final = 10
_MAX_LINES_PER_KERNEL_LINE: Final = 40  # a journal record has up to this many fields
_MAX_REORDERING_S: Final = 30.0  # consoles and pasted excerpts reorder lines by less than this
_MIN_RESTART_STEP_S: Final = 3.0
_MAX_DRIVER_CHANGES: Final = 1000  # of one function, at each end of a boot


class Boot(msgspec.Struct):
    """One boot of one host. `host` is empty if the log does not name it. `has_boot_banner`: its start is logged."""

    index: int
    host: str
    has_boot_banner: bool = False
    has_pci_lines: bool = False
    kernel_format_lines: int = 0  # with a timestamp or a tag that marks kernel messages; counted up to a limit
    uptime: float = 0.0  # of its latest line
    last_line: int = 0  # the last one that is not blank
    last_timestamp: float | None = None
    # Each function with each prefix of its lines. False: the function has had another driver since.
    mentions: dict[tuple[Address, str], bool] = {}
    drivers: dict[Address, list[tuple[int, str]]] = {}  # of each function, with the first line of each

    def add_mention(self, function: Address, driver: str, line: int, body: str) -> None:
        """Record a prefix. Only at the start of a line is it certain to name the driver that is bound."""
        self.mentions[function, driver] = True
        if driver in PCI_CORE_PREFIXES or not body.startswith(f"{driver} {function}"):
            return
        changes = self.drivers.setdefault(function, [])
        if changes:
            self.mentions[function, changes[-1][1]] = False
        changes.append((line, driver))
        del changes[_MAX_DRIVER_CHANGES:-_MAX_DRIVER_CHANGES]

    @property
    def has_kernel_format(self) -> bool:
        """Whether its lines look like kernel messages. A stray match in a longer text does not count."""
        needed = min(self.last_line / _MAX_LINES_PER_KERNEL_LINE, _ENOUGH_KERNEL_LINES)
        return self.has_boot_banner or self.kernel_format_lines >= max(needed, 1)


class BootTracker:
    """Detects a new boot by the kernel's banner, journalctl's separator, a restarted uptime, or another dmesg file."""

    def __init__(self) -> None:
        self.boots: list[Boot] = []
        self._current_boot_by_host: dict[str, Boot] = {}
        self._host = ""
        self._file_name = ""
        self._previous_file_name = ""  # that of the last line with an uptime

    def assign(self, text: str, uptime: float | None) -> Boot:
        """Return the boot of the next line. A line without a host name belongs to the host of the previous one."""
        if match := ("kernel" in text and _HOST_REGEX.search(text)) or _PARALLEL_SHELL_REGEX.match(text):
            self._switch_host(match["host"])
        boot = self._current_boot_by_host.get(self._host)
        is_banner = "Linux version" in text and _BANNER_REGEX.search(text) is not None
        is_new_file = self._starts_new_file(text, uptime) and not self._host
        if boot is None or is_new_file or _starts_new_boot(boot, text, uptime, is_banner=is_banner):
            boot = self._current_boot_by_host[self._host] = Boot(len(self.boots), self._host)
            self.boots.append(boot)
        boot.has_boot_banner |= is_banner
        if boot.kernel_format_lines < _ENOUGH_KERNEL_LINES and (
            uptime is not None or _KERNEL_FORMAT_REGEX.search(text)
        ):
            boot.kernel_format_lines += 1
        if uptime is not None:
            boot.uptime = uptime
        return boot

    def continue_boot(self, host: str | None, uptime: float | None) -> Boot | None:
        """Do the work of `assign` for a plain line. Return None if the line may begin a boot, or show its format."""
        boot = self._current_boot_by_host.get(host or self._host)
        if boot is None or boot.kernel_format_lines < _ENOUGH_KERNEL_LINES:
            return None
        if uptime is not None:
            if boot.uptime - uptime > _MIN_RESTART_STEP_S or self._previous_file_name != self._file_name:
                return None
            boot.uptime = uptime
        self._host = boot.host
        return boot

    def _starts_new_file(self, text: str, uptime: float | None) -> bool:
        if (":[" in text or "<==" in text) and (match := _FILE_NAME_REGEX.match(text)):
            self._file_name = match["header"] or match["prefix"]
        if uptime is None:
            return False
        previous = self._previous_file_name
        self._previous_file_name = self._file_name
        return previous not in {"", self._file_name}

    def _switch_host(self, host: str) -> None:
        # Early in a boot, the host name is not set yet.
        unnamed = self._host in {"", "localhost"} and host not in self._current_boot_by_host
        if unnamed and (boot := self._current_boot_by_host.pop(self._host, None)) is not None:
            boot.host = host
            self._current_boot_by_host[host] = boot
        self._host = host


def _starts_new_boot(boot: Boot, text: str, uptime: float | None, *, is_banner: bool) -> bool:
    if uptime is not None and (step_back_s := boot.uptime - uptime) > _MIN_RESTART_STEP_S:
        # The clock may also step back early in a boot, before enumeration.
        return is_banner or step_back_s > _MAX_REORDERING_S or (boot.has_pci_lines and uptime < boot.uptime / 2)
    if is_banner:
        return boot.has_boot_banner or boot.has_pci_lines  # some architectures log other lines before the banner
    return text.startswith("-- ") and _JOURNAL_SEPARATOR_REGEX.match(text) is not None

"""Split a kernel log line into its timestamp, driver, function and message.

Anything before the message is skipped: timestamps of `dmesg`, `journalctl`, syslog, a serial console or a container,
host names, line numbers and quotes. The message starts at its prefix, such as `pcieport 0000:00:01.0: `, `nvme nvme0: `
or `NVRM: `.
"""

import re
from functools import lru_cache
from typing import Final

import msgspec

from holdfast.shared.pcie import Address

from ._calendar import DAY_S, LoggedDate, parse_date

ADDRESS_REGEX: Final = r"[0-9a-f]{4,8}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]"
PCI_CORE_PREFIXES: Final = ("pci", "pcieport", "pciehp", "aer", "dpc")  # not the name of an endpoint's driver

_CACHED_ADDRESSES: Final = 4096
_CALLER_ID_REGEX: Final = r"(?: ?\[ *[TC]?\d+\])*"  # CONFIG_PRINTK_CALLER
# Must not match the Unix time, with four decimals, that NetworkManager puts into its syslog messages.
_UPTIME_REGEX: Final = re.compile(
    rf"\[ *(?P<later>\+)?(?P<at>\d{{1,9}}[.,]\d+|\d+\.\d{{6}})(?: *<[^>]*>)?\]{_CALLER_ID_REGEX} ?"
)
_KMSG_HEADER_REGEX: Final = re.compile(r"\d{1,3},\d+,(?P<microseconds>\d{1,15}),[^;\s]*;")
_WALL_CLOCK_REGEX: Final = re.compile(
    r"(?:(?<!\d)(?P<day>\d{1,2})[ T]+)?(?<![\d:.])(?P<hours>\d\d):(?P<minutes>\d\d):(?P<seconds>\d\d(?:[.,]\d+)?)"
    r"(?![\d:])[^\s\]]*(?: (?P<year>\d{4})(?=\]))?\]?\s*"
)
# The format of `dmesg -H`.
_MINUTE_STAMP_REGEX: Final = re.compile(
    r"^\[\w+? ?(?P<day>\d{1,2}) (?P<hours>\d\d):(?P<minutes>\d\d)(?P<seconds>)(?P<year>)\] *"
)
_SYSLOG_TAG_REGEX: Final = re.compile(r"^(?:\S+ )?kernel(?:\[\d+\])?(?::| - -(?: -)?) *")
# The syslog tag of a program, perhaps after the host's name. Without the process ID it could be a driver's prefix.
PROGRAM_TAG_REGEX: Final = re.compile(r"(?:[\w.-]+ )?(?!kernel\[)[\w./@()-]+\[\d+\]: ")
_LEADING_NOISE_REGEX: Final = re.compile(
    rf"^(?!{ADDRESS_REGEX})(?:[\s>|+*#`-]+|<\d+>(?:\d )?|\d+(?:[:.)|-] ?|\s+)(?=\D)|[\w./-]+\.\w+[:-](?:\d+[:-])?(?=\D)"
    r"|KERN_[A-Z]+\s+|[a-z]+ *:[a-z]+ *: )+"
)
_TRUNCATED_TIMESTAMP_REGEX: Final = re.compile(r"^\[ *[\d.]*$")
_FUNCTION_LINE_REGEX: Final = re.compile(
    rf"(?<![\w.-])(?P<driver>[A-Za-z][\w-]*):? (?P<address>{ADDRESS_REGEX})(?::pcie\d+|#[0-9a-f]+)?"
    r"(?: [\w().:-]+?){0,3}?:(?P<message>.*)$"
)
_BRACKETED_FUNCTION_LINE_REGEX: Final = re.compile(  # qla2xxx
    rf"^(?P<driver>\w+) \[(?P<address>{ADDRESS_REGEX})\]-[\w:]+:(?P<message>.*)$"
)
# EEH logs each function with the prefix `PCI`, and names its driver in the message.
_EEH_DRIVER_REGEX: Final = re.compile(r"EEH: (?:Invoking )?(?P<driver>[\w-]+)(?:->| driver reports)")
_DEVFN_REGEX: Final = re.compile(r":[0-9a-f]{2}\.[0-7]")  # a fast prefilter, as most lines have no address
_TRUNCATED_ADDRESS_REGEX: Final = re.compile(r"^\w+ [0-9a-f]{4}:[0-9a-f:.]*$")
ADDRESS_CLUES: Final = (_DEVFN_REGEX.pattern, _TRUNCATED_ADDRESS_REGEX.pattern)  # for the prefilter
_BUS_LINE_REGEX: Final = re.compile(r"^(?P<driver>pci_bus) (?P<instance>[0-9a-f]{4,8}:[0-9a-f]{2}): (?P<message>.*)$")
_INSTANCE_LINE_REGEX: Final = re.compile(
    r"^(?:(?P<driver>[a-z]\w*) )?(?P<instance>[a-z]\w*?\d+|(?<= )\d+-[\d.]+): (?P<message>.*)$"
)
_PLATFORM_LINE_REGEX: Final = re.compile(r"^(?P<driver>[a-z][\w-]*) (?P<instance>[0-9a-f]+\.[\w-]+): (?P<message>.*)$")
MODULE_PREFIX_PATTERN: Final = r"(?P<driver>NVRM|INFO|BERT|EEH|DMAR|AMD-Vi|ACPI|(?:\{\d+\})?\[Hardware Error\]):"
_MODULE_LINE_REGEX: Final = re.compile(rf"^(?:\S+ ){{0,4}}?{MODULE_PREFIX_PATTERN} ?(?P<message>.*)$")
_ADDRESS_PREFIX_REGEX: Final = re.compile(rf"\w {ADDRESS_REGEX}\S*: $")  # as in `ahci 0000:06:00.0: AMD-Vi: `
HARDWARE_ERROR_PREFIX: Final = "[Hardware Error]"
_MEANINGLESS_NUMBER_REGEX: Final = re.compile(
    r"(?<![\w-])(?:0x(?![fF]{8}\b)[0-9a-fA-F]+|[a-f]*\d[0-9a-f]*|(?!f{8}\b)[a-f]{6,})\b"
    r"|(?<=[a-z])\d(?:\d*|[0-9a-f]{3,})\b"  # the end of a name, as in fs12 or veth3fa0
)
_MAX_HEADER_CHARS: Final = 200  # before a message: timestamps, host, container
_MAX_MONTH_CHARS: Final = 12  # before the day: a month's name, or a year and a month
_HOUR_S: Final = 3600.0
_MINUTE_S: Final = 60.0


class TruncatedLineError(ValueError):
    """A line starts like a known message but is truncated or garbled."""


@lru_cache(_CACHED_ADDRESSES)  # identical objects compare faster
def parse_logged_address(text: str) -> Address:
    """Parse an address, including the five-digit domains of Intel VMD. Raises TruncatedLineError."""
    domain, _, rest = text.partition(":")
    try:
        address = Address.parse(rest)
    except ValueError as error:
        raise TruncatedLineError(str(error)) from error
    return Address(int(domain, 16), address.bus, address.device, address.function)


class LogLine(msgspec.Struct, frozen=True):
    """A line split into the driver that printed it, its function or driver `instance`, and the message."""

    driver: str
    function: Address | None
    instance: str | None
    message: str


class TimestampedLine(msgspec.Struct, frozen=True, gc=False):
    """A line's timestamp in seconds, and the rest. `is_relative`: the time counts from the previous line."""

    timestamp: float | None
    body: str
    is_relative: bool = False
    uptime: float | None = None  # the timestamp, if it counts from the boot
    date: LoggedDate | None = None  # if it counts from the start of a month; see `Calendar`
    host: str | None = None  # only of a plain line


def split_timestamp(text: str) -> TimestampedLine:
    """Split a line into its timestamp and its body. Raises TruncatedLineError."""
    if (record := _KMSG_HEADER_REGEX.match(text)) is not None:
        uptime = int(record["microseconds"]) / 1e6
        return TimestampedLine(uptime, text[record.end() :], uptime=uptime)
    match = _UPTIME_REGEX.match(text) or _UPTIME_REGEX.search(text, 0, _MAX_HEADER_CHARS)
    if match is not None:
        body = text[match.end() :]
        seconds = float(match["at"].replace(",", "."))
        is_relative = match["later"] is not None
        return TimestampedLine(seconds, _strip_syslog_tag(body), is_relative, None if is_relative else seconds)
    timestamp = date = None
    if (wall := _MINUTE_STAMP_REGEX.match(text) or _WALL_CLOCK_REGEX.search(text, 0, _MAX_HEADER_CHARS)) is not None:
        timestamp = wall_clock_seconds(wall)
        if (day_at := wall.start("day")) >= 0:
            date = parse_date(text[max(day_at - _MAX_MONTH_CHARS, 0) : day_at], wall["day"], wall["year"])
        text = text[wall.end() :]
    body = strip_leading_noise(_strip_syslog_tag(text))
    if _TRUNCATED_TIMESTAMP_REGEX.match(body) and body.strip():
        raise TruncatedLineError("it ends within its timestamp")
    return TimestampedLine(timestamp, body, date=date)


def _strip_syslog_tag(text: str) -> str:
    return _SYSLOG_TAG_REGEX.sub("", text, count=1) if "kernel" in text else text


def strip_leading_noise(text: str) -> str:
    """Remove quotation marks, line numbers, file names and log levels from the start of a line."""
    return _LEADING_NOISE_REGEX.sub("", text, count=1)


def wall_clock_seconds(wall: re.Match[str]) -> float:
    """Return the seconds since the start of the month."""
    day, hours, minutes, seconds = wall.group("day", "hours", "minutes", "seconds")
    seconds_in_month = int(day or 0) * DAY_S + int(hours) * _HOUR_S + int(minutes) * _MINUTE_S
    return seconds_in_month + float((seconds or "0").replace(",", "."))


def erase_numbers(message: str) -> str:
    """Return a message without its counters and values. An errno and a read of all ones stay."""
    return _MEANINGLESS_NUMBER_REGEX.sub("#", message)


def split_prefix(body: str) -> LogLine | None:
    """Split a line's body into its parts. Return None for an unknown form. Raises TruncatedLineError."""
    match = _MODULE_LINE_REGEX.match(body)
    if match is not None and not _ADDRESS_PREFIX_REGEX.search(body, 0, match.start("driver")):
        driver = HARDWARE_ERROR_PREFIX if match["driver"].endswith(HARDWARE_ERROR_PREFIX) else match["driver"]
        return LogLine(driver, None, None, match["message"])
    if _DEVFN_REGEX.search(body) is not None and (
        match := _FUNCTION_LINE_REGEX.search(body) or _BRACKETED_FUNCTION_LINE_REGEX.match(body)
    ):
        driver = match["driver"]
        if driver == "PCI":
            driver = named["driver"] if (named := _EEH_DRIVER_REGEX.search(body)) else "pci"
        return LogLine(driver, parse_logged_address(match["address"]), None, match["message"].removeprefix(" "))
    if _TRUNCATED_ADDRESS_REGEX.match(body):
        raise TruncatedLineError("it ends within an address")
    for pattern in (_BUS_LINE_REGEX, _INSTANCE_LINE_REGEX, _PLATFORM_LINE_REGEX):
        if (match := pattern.match(body)) is not None:
            instance = match["instance"]
            driver = match["driver"] or re.sub(r"(?:_?[a-z]+)?\d+$", "", instance) or instance
            return LogLine(driver, None, instance, match["message"])
    return None


def has_program_tag(raw: str, body: str, host: str) -> bool:
    """Return whether a line has a tag other than `kernel` after the name of the host whose kernel is logging."""
    name, _, rest = body.partition(" ")
    return name == host and rest.partition(" ")[0].endswith(":") and f"{host} kernel" not in raw

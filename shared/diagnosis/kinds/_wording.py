"""Decide whether a line that matches no kind reports an error, and name its source."""

import re
from typing import Final

from holdfast.shared.kernel_log import LogLine

NVIDIA_DRIVER: Final = "NVRM"  # its messages only sometimes include the address
# They name their device without its address, and an excerpt may not show that they are PCI drivers.
PCI_DRIVERS_WITHOUT_ADDRESS: Final = frozenset({NVIDIA_DRIVER, "nvme", "mpt2sas", "mpt3sas"})

_ERROR_LEVEL: Final = 3  # KERN_ERR
_WARNING_LEVEL: Final = 4
# Dynamic debug with its module, function and line, and DRM's debug form. Both print expected failures.
_DEBUG_PREFIX_REGEX: Final = re.compile(r"\b\w+:\w+:\d+: \w+ [0-9a-f]{4,}:|\[drm:\w+(?: \[\w+\])?\] (?!\*ERROR\*)")
_ALL_ONES_REGEX: Final = re.compile(r"(?<![\w-])(?:0x)?[fF]{8}\b")  # a read that got no completion, or just a mask
_ERRNO_REGEX: Final = re.compile(r"(?<![\w.-])-(\d{1,3})\b(?![.:-]\d| ?dB)")
_NO_RESPONSE_ERRNOS: Final = frozenset({"5", "62", "110"})  # EIO, ETIME, ETIMEDOUT
# EPERM, ENOENT, EEXIST, EINVAL, ENOSPC, EOPNOTSUPP, ECANCELED
_REFUSAL_ERRNOS: Final = frozenset({"1", "2", "17", "22", "28", "95", "125"})
_ERROR_WORDS_PATTERN: Final = (
    r"(?:err(?:ors?)?|fail[a-z]*|fault|fatal|critical|crash(?:ed)?|panic|assert(?:ion)?|abort[a-z]*"
    r"|timed? ?out|unable|can(?:'?t| ?not)|could(?:n't| not)|did(?:n't| not)|not? (?:respon[a-z]+|ready)|giving up"
    r"|unre(?:sponsive|coverable)|uncorrect[a-z]+|inaccessible|lost|dead|died|stuck|hung|hang(?:s|ed)?|halted|tripped"
    r"|corrupt[a-z]*|blocked for)"
)
_ERROR_CODE_PATTERN: Final = r"\b(?:rc|ret|status)[ =:]+-\d|\(-\d+\)"
_ERROR_WORDING_REGEX: Final = re.compile(
    rf"(?<![a-z]){_ERROR_WORDS_PATTERN}(?![a-z])|{_ERROR_CODE_PATTERN}|^WARNING: CPU", re.IGNORECASE
)
_CANCELLATION_REGEX: Final = re.compile(r"(?<![\w.-])-125\b|cancell?ed|context (?:is|was) lost", re.IGNORECASE)
_VFS_REGEX: Final = re.compile(r"(?i:sr-?iov)|\bVFs\b")
_REQUEST_REGEX: Final = re.compile(r"enabl|resource", re.IGNORECASE)
# `xdma:map_bars: `, `cxl_mem mem0: `, `[drm:f [amdgpu]] ` or `[qed_mcp_cmd:12(eth0)]`. The name of a USB, I2C, SCSI or
# platform device has punctuation, and so has the tag of a process.
_SOURCE_REGEX: Final = re.compile(r"\[drm:\S+ \[(\w+)\]\]|\[([a-z][a-z0-9]+)[_\]:]|([a-z][\w-]*|WARNING)(?: \w+)?:")
_NON_PCI_INSTANCE_REGEX: Final = re.compile(r"\d+-|usb\d|\w+\.(?!pci)")  # USB, I2C and platform devices

# For the prefilter, which sees a message with its prefix: `reports_error` may be true, and `name_source` may find one.
ERROR_CLUE: Final = (
    rf"(?i)(?:^|[^a-z]){_ERROR_WORDS_PATTERN}(?:$|[^a-z])|{_ERROR_CODE_PATTERN}|WARNING: CPU|f{{8}}\b"
    rf"|(?:^|[^\w.-])-(?:{'|'.join(sorted(_NO_RESPONSE_ERRNOS))})\b"
)
SOURCE_CLUE: Final = rf"^(?:{_SOURCE_REGEX.pattern})"
INSTANCE_CLUE: Final = r"^(?:[a-z]\w*\d|pci_bus \S+|[a-z][\w-]* [0-9a-f]+\.pci\S*): "


def reports_error(message: str, level: int | None = None) -> bool:
    """Return whether a message reports an error. The wording decides only for a warning, or without a level."""
    if level is not None and level != _WARNING_LEVEL:
        return level <= _ERROR_LEVEL
    return bool(_ERROR_WORDING_REGEX.search(message) or _ALL_ONES_REGEX.search(message)) or reports_no_response(message)


def reports_no_response(message: str) -> bool:
    """Return whether a message has an errno or a register value that is typical of unresponsive hardware."""
    if _ALL_ONES_REGEX.search(message) and _ERROR_WORDING_REGEX.search(message):
        return True
    return "-" in message and not _NO_RESPONSE_ERRNOS.isdisjoint(_ERRNO_REGEX.findall(message))


def reports_refusal(message: str) -> bool:
    """Return whether a message has the errno of an invalid or unsupported request, which a working device refuses."""
    return not _REFUSAL_ERRNOS.isdisjoint(_ERRNO_REGEX.findall(message))


def reports_cancellation(message: str) -> bool:
    """Return whether a message is about a job that an earlier reset has cancelled."""
    return _CANCELLATION_REGEX.search(message) is not None


def names_vf_request(message: str) -> bool:
    """Return whether a message is about enabling virtual functions, or about their resources."""
    return bool(_VFS_REGEX.search(message) and _REQUEST_REGEX.search(message))


def is_debug_output(text: str) -> bool:
    """Return whether the form of a whole line shows that its level is debug."""
    return _DEBUG_PREFIX_REGEX.search(text) is not None


def name_source(line: LogLine) -> str:
    """Return the driver or subsystem that logged a line; empty if it is not named, or its device is not on PCI."""
    if line.instance is not None and _NON_PCI_INSTANCE_REGEX.match(line.instance):
        return ""
    return line.driver or find_source(line.message)


def find_source(message: str) -> str:
    """Return the name with which a message without a prefix begins; empty if it has none."""
    match = _SOURCE_REGEX.match(message)
    return "" if match is None else next(filter(None, match.groups()))

"""Measure `holdfast explain` on long logs against a loop that searches each line with one regular expression."""

import random
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from holdfast.shared.examples import DATA_DIRECTORY

from .benchmark import SamplesWithBaseline, Trial
from .programs import time_python

_LOG_BYTES: Final = 100_000_000
_LINE_INTERVAL_S: Final = 0.01
_BASELINE_SCRIPT: Final = """\
import re, sys
search = re.compile("pcieport|pciehp|AER|DPC").search
print(sum(search(line) is not None for line in open(sys.argv[1])))
"""
# `n` is a decimal number and `x` a hexadecimal one, so that no line repeats.
_NOISE_TEMPLATES: Final = (
    "[UFW BLOCK] IN=eno1 OUT= MAC=3c:ec:ef:01:02:03 SRC=192.0.2.7 DST=192.0.2.1 LEN=60 TTL=52 ID={n} PROTO=TCP SYN",
    "docker0: port 3(veth{x}) entered forwarding state",
    "eth0: renamed from veth{x}",
    "veth{x}: entered promiscuous mode",
    "IPv6: ADDRCONF(NETDEV_CHANGE): veth{x}: link becomes ready",
    'audit: type=1400 audit(1700000000.123:{n}): apparmor="DENIED" operation="open" profile="job" name="/srv/{x}"',
    "audit: type=1130 audit(1700000000.123:{n}): pid=1 uid=0 msg='unit=job@{x} comm=\"systemd\" res=failed'",
    "python3[{n}]: segfault at {x} ip 00007f3a1c2b4e10 sp 00007ffd9a1b2c30 error 4 in libc.so.6[7f3a1c200000+195000]",
    "Memory cgroup out of memory: Killed process {n} (job) total-vm:8123456kB, anon-rss:4012345kB, file-rss:0kB",
    "nfs: server fs{n}.example not responding, timed out",
    "EXT4-fs (dm-3): mounted filesystem {x}-1c2d r/w with ordered data mode. Quota mode: none.",
    "usb 1-4: new high-speed USB device number {n} using xhci_hcd",
)
_FLOOD_TEMPLATES: Final = (
    "pcieport 0000:00:01.0: AER: Correctable error message received from {card}",
    "nvme {card}: PCIe Bus Error: severity=Correctable, type=Physical Layer, (Receiver ID)",
    "nvme {card}:   device [8086:0a54] error status/mask=00000001/0000e000",
    "nvme {card}:    [ 0] RxErr                  (First)",
)


def generate_noise() -> Iterator[str]:
    """Yield messages of a busy host that are not about PCI."""
    rng = random.Random(0)  # noqa: S311 - no secret
    while True:
        yield rng.choice(_NOISE_TEMPLATES).format(n=rng.randrange(10**7), x=f"{rng.getrandbits(28):07x}")


def generate_flood() -> Iterator[str]:
    """Yield the reports of correctable errors of several drives."""
    rng = random.Random(0)  # noqa: S311 - no secret
    while True:
        card = f"0000:{rng.randrange(0x3B, 0x3F):02x}:00.0"
        yield from (template.format(card=card) for template in _FLOOD_TEMPLATES)


def write_log(path: Path, messages: Iterable[str], size: int) -> None:
    """Write a log of about `size` bytes, which ends with a real failure."""
    with path.open("w", encoding="utf-8") as file:
        for number, message in enumerate(messages):
            size -= file.write(f"[{1 + number * _LINE_INTERVAL_S:12.6f}] {message}\n")
            if size <= 0:
                break
        file.write((DATA_DIRECTORY / "01.txt").read_text(encoding="utf-8"))


async def measure_explain() -> Trial:
    """Measure a log of noise, and one of an AER flood."""
    comparisons = []
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as directory:
        path = Path(directory, "kernel.log")
        for generate in (generate_noise, generate_flood):
            write_log(path, generate(), _LOG_BYTES)
            explain_s = await time_python("-m", "holdfast", "explain", str(path))
            baseline_s = await time_python("-c", _BASELINE_SCRIPT, str(path))
            comparisons.append(SamplesWithBaseline((explain_s,), (baseline_s,)))
    return Trial(tuple(comparisons))

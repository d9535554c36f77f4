"""Read the UUIDs of NVIDIA's GPUs from the kernel log, where the driver writes one before the GPU's first Xid.

Sysfs does not have them. /proc/driver/nvidia does, but a read there calls the driver, and can hang with its GPU.
"""

import asyncio
import re
from typing import Final

from holdfast.shared.pcie import Address

from .events import parse_kmsg_record
from .interface import HostKernel, KernelStream

_NVIDIA_VENDOR_ID: Final = 0x10DE
_UUID_REGEX: Final = re.compile(r"NVRM: GPU at PCI:([0-9a-f]{4,8}:[0-9a-f]{2}:[01][0-9a-f]): (GPU-[0-9a-f-]+)")


class GpuUuidLog:
    """The UUIDs that the driver has logged. The log is not read on a host that has had no such GPU."""

    def __init__(self, kernel: HostKernel) -> None:
        self._kernel = kernel
        self._stream: KernelStream[str] | None = None
        self._addresses: dict[str, Address] = {}

    def close(self) -> None:
        """Release the log."""
        if self._stream is not None:
            self._stream.close()
        self._stream = None

    async def read(self) -> tuple[tuple[str, Address], ...]:
        """Return each UUID with the latest address of its GPU. A log that cannot be read is reported elsewhere."""
        if any(card.vendor == _NVIDIA_VENDOR_ID for card in self._kernel.list_cards()):
            try:
                await self._read_log()
            except OSError:
                self.close()
        return tuple(self._addresses.items())

    async def _read_log(self) -> None:
        self._stream = self._stream or self._kernel.open_log()
        while lines := self._stream.read():
            for record in filter(None, map(parse_kmsg_record, lines)):
                if record.is_from_kernel and (match := _UUID_REGEX.match(record.text)):
                    self._addresses[match[2]] = Address.parse(f"{match[1]}.0")
            await asyncio.sleep(0)

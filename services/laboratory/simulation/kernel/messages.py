"""What the simulated kernel tells user space: uevents and log lines, in the words of Linux."""

import asyncio
import contextlib
from collections.abc import Iterator

from holdfast.shared.linux import Uevent
from holdfast.shared.pcie import Address


class KernelMessages:
    """Delivers each message to the processes that listen at that moment."""

    def __init__(self) -> None:
        self._queues: list[asyncio.Queue[Uevent | str]] = []

    @contextlib.contextmanager
    def subscribe(self) -> Iterator[asyncio.Queue[Uevent | str]]:
        """Yield a queue that receives every uevent and log line."""
        self._queues.append(queue := asyncio.Queue[Uevent | str]())
        try:
            yield queue
        finally:
            self._queues.remove(queue)

    def send_uevent(self, action: str, function: Address, **properties: str) -> None:
        """Send a uevent about a function."""
        self._send(Uevent(action, f"/devices/{function}", {"SUBSYSTEM": "pci", **properties}))

    def send_service_uevent(self, action: str, port: Address) -> None:
        """Send a uevent about one of a port's services."""
        self._send(Uevent(action, f"/devices/{port}/{port}:pcie004", {"SUBSYSTEM": "pci_express"}))

    def log(self, function: Address, text: str, driver: str | None = "pcieport") -> None:
        """Log a line about a function."""
        self._send(f"{driver or 'pci'} {function}: {text}")

    def _send(self, message: Uevent | str) -> None:
        for queue in self._queues:
            queue.put_nowait(message)

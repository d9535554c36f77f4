"""One end of the simulator's socket, which carries a stream of msgpack values."""

import asyncio
from collections.abc import Callable
from typing import Any, cast

import msgpack


class MsgpackSocket(asyncio.Protocol):
    """Calls `on_message` as soon as a value has arrived. A stream reader would wake a task for each, which is slower.

    `closed` gets the error that has ended the connection, or None. Invalid msgpack is such an error.
    """

    transport: asyncio.Transport

    def __init__(self, on_message: Callable[[Any], object]) -> None:
        self.closed: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        self._on_message = on_message
        self._unpacker = msgpack.Unpacker()
        self._packer = msgpack.Packer()

    def send(self, message: object) -> None:
        """Send a value, unless the connection is closing."""
        if not self.transport.is_closing():
            self.transport.write(self._packer.pack(message))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport."""
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Pass each complete value on."""
        try:
            self._unpacker.feed(data)
            for message in self._unpacker:
                self._on_message(message)
        except Exception as error:  # noqa: BLE001 - for whoever awaits `closed`
            self.connection_lost(error)
            self.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Report the end of the connection."""
        if not self.closed.done():
            self.closed.set_result(exc)

"""Release a guest that is stuck in code that QEMU translated while the guest's kernel was patching it.

Linux patches its code through a temporary breakpoint whenever a tracepoint or a kprobe is enabled or disabled. If the
other CPU translates that code at the same moment, QEMU 7.2 can keep the translation with the breakpoint. The kernel
then finds no breakpoint in memory and retries the instruction forever, often with interrupts disabled, so that no
lockup is logged. The monitor cannot flush translations, but QEMU's GDB stub does so after a single step.
"""

import socket
from pathlib import Path
from typing import Final

_REPLY_TIMEOUT_S: Final = 10.0
# Packets of the GDB remote protocol, with their checksums.
_STEP, _DETACH = b"$s#73", b"$D#44"
_STOPPED_BY_TRAP, _OK = b"$T05", b"$OK"


def flush_translation_cache(stub: Path) -> None:
    """Step one instruction through the GDB stub at the socket `stub`, and let the guest continue. Raises OSError."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(_REPLY_TIMEOUT_S)
        connection.connect(str(stub))  # this stops the guest
        _exchange(connection, _STEP, _STOPPED_BY_TRAP)
        _exchange(connection, _DETACH, _OK)


def _exchange(connection: socket.socket, packet: bytes, reply: bytes) -> None:
    connection.sendall(packet)
    received = b""
    while reply not in received:
        if not (data := connection.recv(4096)):
            raise ConnectionResetError("QEMU closed its GDB stub")
        received += data

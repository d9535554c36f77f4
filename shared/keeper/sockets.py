"""Two Unix sockets that connect a hold's processes with the fabric on the same host, without NATS.

The *liveness socket* is a listening socket that every process of the hold inherits. The fabric connects to it, and the
connection is never accepted. The kernel resets it when the last process has closed the socket, so a frozen process
counts as alive and a dead one cannot.

The *stop socket* is a datagram socket on which the keeper receives `lease break`, even if its client is dead.

Both have an abstract address. That needs no writable directory, works for any user, and leaves nothing behind after a
crash or a reboot. The address is visible to all local users, so it is a hash of the secret that a stop message carries.
"""

import contextlib
import fcntl
import hashlib
import hmac
import select
import socket
import struct
from typing import Final, Self

_MIN_LIVENESS_DESCRIPTOR: Final = 200  # shell scripts reuse low numbers, as in `exec 9>lock`
_UCRED_STRUCT: Final = struct.Struct("iII")  # struct ucred
_MAX_MESSAGE_BYTES: Final = 256


def _abstract_socket_address(secret: str) -> bytes:
    return b"\0holdfast-hold-" + hashlib.sha256(secret.encode()).hexdigest()[:32].encode()


class LivenessAndStopSockets:
    """The hold's side of both sockets."""

    def __init__(self, secret: str, liveness: socket.socket, stop: socket.socket) -> None:
        self.secret = secret
        self.liveness = liveness
        self.stop = stop
        liveness.setblocking(False)
        stop.setblocking(False)

    @classmethod
    def bind(cls, secret: str) -> Self:
        """Create the sockets of a new hold. Raises OSError."""
        with contextlib.ExitStack() as opened:
            low = opened.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
            low.bind(_abstract_socket_address(secret))
            low.listen(socket.SOMAXCONN)
            stop = opened.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
            stop.bind(_abstract_socket_address(secret))
            high = fcntl.fcntl(low, fcntl.F_DUPFD_CLOEXEC, _MIN_LIVENESS_DESCRIPTOR)
            return cls(secret, socket.socket(fileno=high), stop.dup())

    @classmethod
    def from_inherited_descriptors(cls, secret: str, liveness: int, stop: int) -> Self:
        """Wrap the descriptors that a keeper has inherited. Its children inherit only the liveness socket."""
        sockets = cls(secret, socket.socket(fileno=liveness), socket.socket(fileno=stop))
        sockets.stop.set_inheritable(False)
        return sockets

    @property
    def descriptors(self) -> tuple[int, int]:
        """The descriptors of the liveness socket and the stop socket."""
        return self.liveness.fileno(), self.stop.fileno()

    def receive_stop_request(self) -> bool:
        """Read one pending message, and return whether it is a stop request from the fabric."""
        try:
            return hmac.compare_digest(self.stop.recv(_MAX_MESSAGE_BYTES), self.secret.encode())
        except BlockingIOError:
            return False

    def signal_hold_ended(self) -> None:
        """Show the fabric that the hold is over, although a daemon may still have the liveness socket open."""
        with contextlib.suppress(OSError):  # accept fails once the queue is empty
            self.liveness.shutdown(socket.SHUT_RDWR)
            while True:
                self.liveness.accept()[0].close()
        self.close()

    def close(self) -> None:
        """Close this process's descriptors. The hold continues while other processes have theirs."""
        self.liveness.close()
        self.stop.close()


class LivenessProbe:
    """A connection to the liveness socket of a hold."""

    def __init__(self, secret: str) -> None:
        """Connect. Raises ConnectionRefusedError if no process on this host has the socket, or another OSError."""
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            self._socket.connect(_abstract_socket_address(secret))
            credentials = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED_STRUCT.size)
        except OSError:
            self._socket.close()
            raise
        self.uid: int = _UCRED_STRUCT.unpack(credentials)[1]  # of the process that created the socket

    def is_alive(self) -> bool:
        """Return whether a process still has the socket open."""
        return not self._poll_hangup()

    def was_shut_down(self) -> bool:
        """Return whether `signal_hold_ended` has closed the connection. The last process's exit resets it instead."""
        return self._poll_hangup() == select.POLLHUP

    def _poll_hangup(self) -> int:
        poll = select.poll()
        poll.register(self._socket, select.POLLHUP)
        return sum(events for _, events in poll.poll(0))

    def close(self) -> None:
        """Disconnect."""
        self._socket.close()


def request_tool_stop(secret: str) -> None:
    """Ask the keeper of a hold to kill its tool. Does nothing if no keeper is running on this host."""
    kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, kind) as sender:
        sender.sendto(secret.encode(), _abstract_socket_address(secret))

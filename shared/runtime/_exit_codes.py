"""How a service ends: the codes that its supervisor sees, and the one exception that carries one.

From 64 on they are those of sysexits.h, by which a supervisor or an operator can look them up. The fabric adds 65 and
75 for its ledger.
"""

import os
from typing import Final

EXIT_OK: Final = 0  # stopped on request
EXIT_FAILED: Final = 1  # an internal error
EXIT_USAGE: Final = 2  # invalid settings, topology file or command line
EXIT_BUS_UNREACHABLE: Final = 8  # cannot connect to NATS, or the server closed the connection permanently
EXIT_PORT: Final = os.EX_OSERR  # 71: cannot listen on the address for health checks and metrics, or for the web UI
EXIT_UNWRITABLE: Final = os.EX_IOERR  # 74: a directory or volume is not writable
EXIT_UNTRUSTED: Final = (
    os.EX_PROTOCOL
)  # 76: a certificate expired or is not trusted, or the NATS server does not offer TLS
EXIT_CREDENTIAL: Final = os.EX_NOPERM  # 77: a credential is missing, unreadable, malformed or rejected


class Fatal(Exception):
    """The process has to end: to start the runner again would not help. Logged; exits with `code`."""

    def __init__(self, message: str, code: int = EXIT_FAILED) -> None:
        super().__init__(message)
        self.code = code

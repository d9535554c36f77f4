"""Find out whether the processes of a hold are running, and kill them, without the help of their keeper.

The liveness socket answers that while any of them has it open. Python's `subprocess` closes it, and so do some tools.
If the socket has disappeared although no keeper or client has ended the hold, the processes are therefore found by the
hold's key in their environment. Those that have left the tool's session are daemons, and keep the hold only while they
use its cards.
"""

import hashlib
import os
import threading
from collections.abc import Callable, Collection, Iterator
from typing import Final

from .card_users import may_use_card
from .messages import LEASE_KEY_ENV_VARIABLE, LEASE_SESSION_ENV_VARIABLE
from .processes import ProcessInfo, all_processes, kill_all, read_environment, read_process
from .sockets import LivenessProbe

_SEARCH_WAIT_S: Final = 0.5  # a search takes milliseconds, unless it blocks on a process that is stuck in the kernel
_KILL_ROUNDS: Final = 3  # a process may fork between the search and the signal


class HoldProcesses:
    """The processes of one hold on this host. `key_digest` identifies the hold, and `uid` owns its liveness socket."""

    def __init__(
        self,
        key_digest: str,
        uid: int,
        ports: Collection[object],
        probe: LivenessProbe | None = None,
        first_ticks: int = 0,
    ) -> None:
        """`first_ticks`: none of the processes has started before this time since the boot."""
        self._ports = [str(port) for port in ports]
        self._first_ticks = first_ticks
        self._key_digest = key_digest
        self._uid = uid
        self._probe = probe
        self._is_socket_gone = False
        self._search: threading.Thread | None = None
        self._found: list[ProcessInfo] = []  # in the tool's session
        self._has_card_user = False

    def are_running(self) -> bool:
        """Return whether a process of the hold is running. If that is unknown for now, it counts as running."""
        if self._probe is None and not self._is_socket_gone:
            try:
                self._probe = LivenessProbe(self._key_digest)
            except ConnectionRefusedError:
                self._is_socket_gone = True
            except OSError:  # its queue is full, or this process has no free descriptor
                return True
        if self._probe is not None and self._probe.uid == self._uid:  # any user can bind the address once it is free
            if self._probe.is_alive():
                return True
            if self._probe.was_shut_down():
                return False
        return self._are_running_without_socket()

    def list_card_users(self, known: Collection[ProcessInfo] = ()) -> list[ProcessInfo]:
        """Return the tool's processes, including the `known` ones, that may be using a held card. This can block."""
        tools = {*known, *(process for process, session in self._find_by_key() if session is not None)}
        return [process for process in sorted(tools) if may_use_card(process.pid, self._ports)]

    def kill(self) -> None:
        """Send SIGKILL to the tool's processes and its keeper, if permitted.

        Those of --before and --after are spared.
        """

        def kill_repeatedly() -> None:
            for _ in range(_KILL_ROUNDS):
                kill_all(process for process, session in self._find_by_key() if session is not None)

        _run_in_thread(kill_repeatedly)

    def close(self) -> None:
        """Disconnect from the liveness socket."""
        if self._probe is not None:
            self._probe.close()

    def _are_running_without_socket(self) -> bool:
        def search() -> None:
            # A process that is executing a new program can escape one search, but not two.
            self._found = self._find_in_session() or self._find_in_session()
            self._has_card_user = not self._found and bool(self.list_card_users())

        # The processes that were found may have started others before they exited.
        have_exited = self._found and not any(map(_is_still_in_session, self._found))
        if self._search is None or have_exited or self._has_card_user:
            self._found = []
            self._has_card_user = False
            self._search = _run_in_thread(search)
        return self._search.is_alive() or bool(self._found) or self._has_card_user

    def _find_in_session(self) -> list[ProcessInfo]:
        return [process for process, session in self._find_by_key() if session == str(process.session_id)]

    def _find_by_key(self) -> Iterator[tuple[ProcessInfo, str | None]]:
        """Yield each process that has the hold's key, with the session of the tool that it belongs to, if any."""
        for process in all_processes():
            if process.start_ticks < self._first_ticks:  # an older one may be hung, and would block this search
                continue
            environment = read_environment(process.pid)
            key = os.fsencode(environment.get(LEASE_KEY_ENV_VARIABLE, ""))
            if hashlib.sha256(key).hexdigest() == self._key_digest and key and process.pid != os.getpid():
                yield process, environment.get(LEASE_SESSION_ENV_VARIABLE)


def _is_still_in_session(process: ProcessInfo) -> bool:
    now = read_process(process.pid)
    return now is not None and (now.stable_identity, now.session_id) == (process.stable_identity, process.session_id)


def _run_in_thread(work: Callable[[], None]) -> threading.Thread:
    """Start `work`, and wait briefly for it. Reading an environment takes that process's mmap lock, and may block."""
    thread = threading.Thread(target=work, name="search for a hold's processes", daemon=True)
    thread.start()
    thread.join(_SEARCH_WAIT_S)
    return thread

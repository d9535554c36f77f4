"""Store the kernel's recoveries: parse each log event at once, write the checkpoint, then have the result published.

The checkpoint has the position in the log together with every recovery that has not been dealt with. It is stored
before anything is published, so the next instance of the service neither misses a recovery nor reads one again.

Without a checkpoint of this boot, the log that the kernel still has is read for the state of the drivers only. An
earlier release may have published those recoveries, and its list of failed drivers is newer than the records before it.
"""

import asyncio
import hashlib
from collections import deque
from collections.abc import Callable, Collection, Mapping
from datetime import datetime
from typing import Final

import msgspec
import structlog

from holdfast.shared.files.file_format import FILE_FORMAT
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Verdict
from holdfast.shared.protocol.requests import ChannelState
from holdfast.shared.runtime import random_id, wall_clock

from . import recovery_parser as parser
from .departures import Departures
from .driver_failures import DriverFailures
from .events import KernelEvent, KernelEventType
from .interface import HostKernel
from .recovery_parser import KernelRecovery, ParserState, Subtree
from .state_files import load_state, store_state

CHECKPOINT_FILE: Final = "recoveries.json"
_POSITION_STORE_DELAY_S: Final = 1.0  # for records that change nothing else; reading them again does no harm
_SALT_BYTES: Final = 12
_GAP_REASON: Final = "the kernel log has overflowed, so the result of a recovery may have been lost"

_log = structlog.get_logger()


class Checkpoint(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the checkpoint file."""

    format: int = FILE_FORMAT  # 0.5.0 writes `version: 1` instead, and needs neither
    boot_id: str
    salt: str  # makes the ids of leases and events repeatable, but not predictable
    next_sequence: int | None = None
    parser: ParserState = msgspec.field(default=ParserState(), name="tracker")
    confirmed_bindings: Mapping[Address, int] = {}
    departures: Departures = Departures()


class RecoveryStore:
    """The recoveries of one host's kernel, and their results. No method blocks or waits for another service."""

    def __init__(self, kernel: HostKernel) -> None:
        # Called at the start and the end of a recovery, and once it is settled.
        self.on_change: Callable[[KernelRecovery], object] = lambda _: None
        self.channel_changes: deque[KernelRecovery] = deque()  # each start and end, until the actor has recorded it
        self._kernel = kernel
        self.found_at: dict[Address, datetime | None] = {}  # when the kernel has last enumerated each function
        self._changed: dict[int, KernelRecovery] = {}  # by sequence number, since the checkpoint was stored
        self._is_dirty = False
        self._store_timer: asyncio.TimerHandle | None = None
        stored = None
        is_damaged = False
        try:
            stored = load_state(kernel, CHECKPOINT_FILE, Checkpoint)
        except (OSError, ValueError) as error:
            _log.error("cannot read the position in the kernel log", file=CHECKPOINT_FILE, why=str(error))
            is_damaged = True
        is_new_boot = stored is not None and stored.boot_id != kernel.boot_id
        self.is_looking_back = stored is None or is_new_boot
        if stored is None or is_new_boot:
            stored = Checkpoint(boot_id=kernel.boot_id, salt=random_id(_SALT_BYTES))
        self.state = stored.parser
        self.next_sequence = stored.next_sequence
        self._salt = stored.salt
        self.departures = stored.departures
        self.failures = DriverFailures(kernel, stored.confirmed_bindings, is_new_boot=is_new_boot)
        if is_damaged:
            self.failures.on_results_lost(None, "the kernel service could not read its position in the kernel log")
        self.channel_changes.extend(self.state.recoveries)

    def close(self) -> None:
        """Store the position in the log."""
        if self._store_timer is not None:
            self._store()

    def make_id(self, recovery: KernelRecovery, purpose: str, size: int) -> str:
        """Return `size` bytes as hexadecimal digits, which are the same in every instance of the service."""
        return hashlib.sha256(f"{self._salt} {recovery.sequence} {purpose}".encode()).digest()[:size].hex()

    def find_channel_state(self, recovery: KernelRecovery, function: Address) -> ChannelState:
        """Return the channel state of a function at the start or at the end of a recovery."""
        if recovery.is_running:
            return ChannelState.FROZEN
        if recovery.result is Verdict.KEPT and recovery.verdicts.get(function) is not Verdict.FAILED:
            return ChannelState.NORMAL
        is_lost = self.failures.may_have_failed(function) or not self._kernel.has_function(function)
        return ChannelState.PERM_FAILURE if is_lost else ChannelState.NORMAL

    def on_logged_event(self, event: KernelEvent) -> None:
        """Fold one event."""
        address = event.address
        kernel = self._kernel
        if address and event.kind is KernelEventType.FUNCTION_FOUND:
            self.found_at[address] = event.at
            if not self._is_superseded(event.at):
                self.failures.on_function_found(address)
        port = kernel.find_recovery_port(address) if address and event.kind in parser.ERROR_EVENT_TYPES else address
        endpoints = kernel.list_endpoints(port) if port and event.kind in parser.SUBTREE_EVENT_TYPES else ()
        if event.removes_card:  # pciehp may have removed functions before this line was read
            recovering = (item for recovery in self.state.recoveries for item in recovery.functions)
            endpoints = (*endpoints, *(item for item in recovering if not kernel.has_function(item)))
        drivers = {function: kernel.driver_name(function) for function in endpoints}
        state = parser.apply_logged_event(self.state, event, Subtree(port, endpoints, drivers))
        self._set_state(state)
        self.departures = self.departures.with_event(event)
        self._is_dirty = True

    def on_log_gap(self, suspects: Collection[Address] | None) -> None:
        """Record that the result of any recovery at these functions or ports may be lost; with None, anywhere."""
        kernel = self._kernel
        ports = {kernel.find_recovery_port(suspect) or suspect for suspect in suspects or ()}
        functions = (function for port in sorted(ports) for function in kernel.list_endpoints(port))
        self.failures.on_results_lost(None if suspects is None else functions, _GAP_REASON)
        self._set_state(parser.apply_gap(self.state))
        self._is_dirty = True

    def on_log_read(self, next_sequence: int | None, *, is_complete: bool) -> None:
        """Store what has been folded, and then report it."""
        has_moved = next_sequence != self.next_sequence
        self.next_sequence = next_sequence
        has_moved |= is_complete and self.failures.confirm_bindings()
        if self.is_looking_back:
            if not is_complete:
                return
            self.is_looking_back = False
            self._is_dirty = True
        if self._is_dirty:
            self._store_and_report()
        elif has_moved and self._store_timer is None:
            self._store_timer = asyncio.get_running_loop().call_later(_POSITION_STORE_DELAY_S, self._store)

    def end_without_result(self, sequence: int) -> None:
        """End a recovery that the kernel is no longer running, unless its result has been read."""
        if (recovery := self.state.find(sequence)) is not None and recovery.is_running:
            self._set_state(parser.end_without_result(self.state, recovery, wall_clock()))
            self._store_and_report()

    def record_progress(self, sequence: int, **fields: object) -> None:
        """Store a recovery's trace, its result for its drivers, its published events, or that it needs no repair."""
        if (recovery := self.state.find(sequence)) is not None:
            self.state = self.state.with_recovery(msgspec.structs.replace(recovery, **fields))
            self._store()

    def record_survivors(self, paths: Collection[tuple[Address, ...]], before: Departures) -> None:
        """Store which functions have responded. `before` is the value of `departures` before they were read."""
        if (departures := self.departures.with_survivors(paths, before)) != self.departures:
            self.departures = departures
            if not self.is_looking_back:
                self._store()

    def forget(self, sequence: int) -> None:
        """Forget a recovery for which the next instance of the service would have nothing to do."""
        self.state = self.state.without(sequence)
        self._store()

    def _is_superseded(self, logged_at: datetime | None) -> bool:
        stored_at = self.failures.stored_at
        return self.is_looking_back and stored_at is not None and logged_at is not None and logged_at < stored_at

    def _set_state(self, state: ParserState) -> None:
        previous = {recovery.sequence: recovery for recovery in self.state.recoveries}
        self.state = state
        for recovery in state.recoveries:
            if (before := previous.get(recovery.sequence)) is not None and before.is_running is recovery.is_running:
                if recovery.is_settled and not before.is_settled:
                    self._changed[recovery.sequence] = recovery
                continue
            if not (recovery.is_running or recovery.is_skipped or self._is_superseded(recovery.ended_at)):
                self.failures.on_recovery_ended(recovery)
                self.departures = self.departures.with_recovery(recovery)
                bindings = {item: self.failures.confirmed_bindings.get(item, 0) for item in recovery.functions}
                self.state = self.state.with_recovery(msgspec.structs.replace(recovery, bindings=bindings))
            if self.is_looking_back and not recovery.is_running:
                self.state = self.state.with_recovery(msgspec.structs.replace(recovery, is_published=True))
            elif not self.is_looking_back:
                self.channel_changes.append(recovery)
            self._changed[recovery.sequence] = recovery
        if self.is_looking_back:
            pending = tuple(recovery for recovery in self.state.recoveries if not recovery.is_done)
            self.state = msgspec.structs.replace(self.state, recoveries=pending)

    def _store_and_report(self) -> None:
        self._store()
        changed = self._changed
        self._changed = {}
        for recovery in filter(None, map(self.state.find, changed)):
            self.on_change(recovery)

    def _store(self) -> None:
        if self._store_timer is not None:
            self._store_timer.cancel()
        self._store_timer = None
        self._is_dirty = False
        checkpoint = Checkpoint(
            boot_id=self._kernel.boot_id,
            salt=self._salt,
            next_sequence=self.next_sequence,
            parser=self.state,
            confirmed_bindings=self.failures.confirmed_bindings,
            departures=self.departures,
        )
        store_state(self._kernel, CHECKPOINT_FILE, checkpoint)

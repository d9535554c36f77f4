"""Play one sequence in its slot, and wait for its ending."""

import contextlib
import subprocess
import time
from collections.abc import Callable
from typing import Final

import msgspec

from holdfast.shared.base.errors import ExitCode
from tests.guest.holdfast import Holdfast
from tests.guest.server.layout import PROTECTED_SLOTS, Card, Slot
from tests.guest.server.programs import mdadm_command

from .bed import DifferentialBed
from .rule import Ending, SlotState, find_differences
from .sequences import Event, Kind, Sequence

_POLL_S: Final = 0.4
_QUIET_S: Final = 3.0  # without a change, for a slot that has ended well
_QUIET_AFTER_FAILURE_S: Final = 10.0  # longer than pciehp's waits for DPC and for a button, and for the link
_QUIET_WHILE_WORSE_S: Final = 25.0  # longer than the watchdog's timeout, and than a hand-over that repeats its steps
_MAX_WAIT_S: Final = 45.0
_PROTECTION_WAIT_S: Final = 75.0
_REPAIR_WAIT_S: Final = 15.0
_MAX_REPAIRS: Final = 2
_LONGEST_CANCEL_S: Final = 1.5
_MALFORMED_TLP: Final = 0x40000
_USES: Final = ("member", "network", "open", "claimed", "settings")


class SlotLostError(OSError):
    """A slot cannot be made to work again, so the guest has to be booted again."""


class Player:
    """Operates one slot of a bed."""

    def __init__(self, bed: DifferentialBed, slot: Slot) -> None:
        self._bed, self._slot, self._call = bed, slot, bed.connections[slot].call
        self._held_s, self._presses, self._refused_holds, self._hung_holds = 0.0, 0, 0, 0

    def play(self, sequence: Sequence, alone: list[Ending]) -> Ending:
        """Return the ending. `alone`: those with Linux alone, for which mode protect is given more time."""
        time.sleep(0.5)  # until hotplug has registered the card
        before, self._presses = self._read(), 0
        self._call("start_use", mdadm_command(), sequence.has_vm)
        for event in sequence.events:
            time.sleep(event.after_s)
            self._perform(event)
        state = self._wait_until_quiet(alone, before.inode)
        # Taking the slot again must do no damage either. It stays with pciehp while a function has vfio-pci.
        if state.is_set_up and self._slot.card is not Card.SR_IOV and not sequence.has_vm:
            self.wait_for_protection()
            state = self._read()
        works = self._call("works")
        stall_s, lost_writes, keeps_user = self._call("stop_use")
        return Ending(
            state,
            works,
            is_kept=state.inode == before.inode,
            stall_s=max(0.0, stall_s - self._held_s),
            lost_writes=lost_writes,
            presses=self._presses,
            is_as_before=msgspec.structs.replace(state, inode=before.inode, has_pciehp=before.has_pciehp) == before,
            keeps_user=keeps_user,
            refused_holds=self._refused_holds,
            hung_holds=self._hung_holds,
        )

    def prepare(self) -> None:
        """Make the card work, and in mode protect wait for its protection. Raises SlotLostError."""
        repairs = 0
        while not self._call("works"):
            if (repairs := repairs + 1) > _MAX_REPAIRS:
                raise SlotLostError(f"the card in {self._slot} does not come back: {self._read()}")
            if self._slot.card is Card.TENSTORRENT:  # pciehp ignores the slot
                self._call("enumerate")
            elif self._read().is_seated or self._read().inode:
                self._call("act", "restore")  # pciehp may have missed the last pull
                self._call("act", "pull")
                if not self._wait(lambda state: not state.inode):
                    raise SlotLostError(f"the card in {self._slot} is not removed")
                time.sleep(_QUIET_S)
            self._call("act", "restore")
            if "button" in self._slot.features:
                self._press_button(0.0)
            self._wait(lambda state: state.is_set_up)
        self.wait_for_protection()

    def wait_for_protection(self) -> None:
        """Wait for the end of a restart, and until the slot is protected if it can be. Raises SlotLostError."""
        self._bed.wait_for_restart()
        needs_config_writes = self._bed.is_locked_down and "power" in self._slot.features
        if self._bed.holdfast is None or self._slot not in PROTECTED_SLOTS or needs_config_writes:
            return
        if not self._wait(lambda state: not state.has_pciehp, _PROTECTION_WAIT_S):
            raise SlotLostError(f"{self._slot} is not protected: {self._bed.holdfast.port_reports()}")

    def _perform(self, event: Event) -> None:
        match event.kind:
            case Kind.DROP:
                self._drop_link(event.length_s)
            case Kind.EDR if not self._bed.is_firmware_first:
                self._call("act", "dpc")
            case Kind.GHES if not self._bed.is_firmware_first:
                self._bed.guest.inject_hardware_error(self._slot.port, _MALFORMED_TLP)
            case Kind.BUTTON:
                self._press_button(event.length_s)
            case Kind.RESET:
                self._call("reset")
            case Kind.BUS_RESET | Kind.SILENT_RESET:
                self._call("reset_by_driver", event.kind)
            case Kind.HOLD:
                self._run_tool(event.length_s)
            case Kind.RESTART:
                self._bed.begin_restart()
            case _:
                self._call("act", event.kind)

    def _drop_link(self, seconds: float) -> None:
        self._call("act", "drop", round(seconds * 1000))
        time.sleep(seconds)

    def _press_button(self, length_s: float) -> None:
        """Never leave a card switched off: a card that only Linux alone has lost would then end the other way."""
        was_powered = self._read().is_powered
        self._press_once()
        if was_powered and length_s <= _LONGEST_CANCEL_S:
            # PCIe r6.2 §6.7.1.5: the time in which a press can be cancelled begins when the indicator blinks.
            if self._wait(lambda state: "blinking" in state.indicators):
                time.sleep(length_s)
                self._press_once()
        elif was_powered and self._wait(lambda state: state.indicators.startswith("power off")):
            time.sleep(length_s)
            self._press_once()

    def _press_once(self) -> None:
        self._presses += 1
        self._call("act", "button")

    def _run_tool(self, length_s: float) -> None:
        holdfast, started = self._bed.holdfast, time.monotonic()
        if holdfast is None:
            self._drop_link(length_s)
            return
        try:
            with self._bed.hold_lock, holdfast.hold(self._slot.port, *self._list_hold_options(holdfast)) as hold:
                started = time.monotonic()
                self._drop_link(length_s)
                time.sleep(0.2)  # a tool waits for its card
        except AssertionError:
            self._refused_holds += 1
        except subprocess.TimeoutExpired:
            self._end_hung_hold()
        else:
            if hold.code == ExitCode.UNREACHABLE:  # its client has stopped waiting
                self._end_hung_hold()
        self._held_s += time.monotonic() - started

    def _list_hold_options(self, holdfast: Holdfast) -> list[str]:
        """Override the uses that the card has now. Any other override would be an error."""
        options = ["--drivers=keep", *(f"--override={use}" for use in _USES)]
        _, output = holdfast.run("hold", self._slot.port, "--dry-run", *options)
        return [option for option in options if f"{option.replace('=', ' ')} " not in output]

    def _end_hung_hold(self) -> None:
        """Count the hold as a finding, and break it. Its mask would otherwise spoil the slot's next sequences."""
        self._hung_holds += 1
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._bed.holdfast.run("lease", "break", self._slot.port, "--yes")

    def _wait_until_quiet(self, alone: list[Ending], inode: int) -> SlotState:
        started = changed_at = time.monotonic()
        state = self._read()
        while True:
            time.sleep(_POLL_S)
            now, previous, state = time.monotonic(), state, self._read()
            is_busy = "blinking" in state.indicators or self._bed.is_restarting or self._call("is_stalled")
            if is_busy or state != msgspec.structs.replace(previous, has_pciehp=state.has_pciehp):
                changed_at = now
            if alone and find_differences(alone, Ending(state, state.is_set_up, state.inode == inode)):
                quiet_s = _QUIET_WHILE_WORSE_S
            else:
                has_ended_well = state.is_set_up if state.is_seated else not state.inode
                quiet_s = _QUIET_S if has_ended_well else _QUIET_AFTER_FAILURE_S
            if now - changed_at > quiet_s or now - started > _MAX_WAIT_S:
                return state

    def _wait(self, condition: Callable[[SlotState], bool], timeout_s: float = _REPAIR_WAIT_S) -> bool:
        deadline = time.monotonic() + timeout_s
        while not (is_met := condition(self._read())) and time.monotonic() < deadline:
            time.sleep(_POLL_S)
        return is_met

    def _read(self) -> SlotState:
        return msgspec.convert(self._call("read"), SlotState)

"""Find the programs for which a slow change of a slot is waiting."""

import asyncio
import contextlib
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from holdfast.shared.linux import (
    HostUnreadableError,
    PciSysfs,
    RemovalBlocker,
    RemovalInspector,
    describe_vfio_users,
    describe_vfio_users_by_slot,
)
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import KernelDelay
from holdfast.shared.runtime import timeouts

from .sysfs_changes import (
    list_unbind_writes,
)

_PROGRAM_SEARCH_WAIT_S: Final = timeouts.FABRIC_ATTEMPT_TIMEOUT_S / 2


class SlowOperationFinder:
    """Explains overdue changes: those of the fabric, and those of the kernel itself."""

    def __init__(self, files: PciSysfs, removals: RemovalInspector) -> None:
        self._files = files
        self._removals = removals
        self._kernel_delay_by_slot: dict[Address, KernelDelay] = {}  # the result of the last search for programs
        self._search_task: asyncio.Task[None] | None = None

    async def find_delays(
        self, own_changes: Mapping[Address, float], kernel_operations: Mapping[Address, float]
    ) -> tuple[KernelDelay, ...]:
        """Return the slots with overdue changes, and the programs that have one of their devices open.

        The arguments have the age in seconds of the operation at each port. The search for programs can take many
        seconds, and the caller may be waiting for another port. So a slow search yields its result to a later call.
        """
        own_overdue = _filter_overdue(own_changes)
        kernel_overdue = _filter_overdue(kernel_operations)
        if not own_overdue and not kernel_overdue:
            self._kernel_delay_by_slot = {}
            return ()
        if self._search_task is None or self._search_task.done():
            self._search_task = asyncio.create_task(
                self._find_programs_blocking_changes(own_overdue, kernel_overdue), name="programs of slow slots"
            )
        await asyncio.wait({self._search_task}, timeout=_PROGRAM_SEARCH_WAIT_S)
        delays = {port: KernelDelay(port=port, seconds=0.0) for port in own_overdue} | self._kernel_delay_by_slot
        ages = kernel_overdue | own_overdue
        return tuple(msgspec.structs.replace(delays[port], seconds=ages[port]) for port in ages if port in delays)

    async def _find_programs_blocking_changes(
        self, own_overdue: Mapping[Address, float], kernel_overdue: Mapping[Address, float]
    ) -> None:
        delays = await asyncio.to_thread(
            lambda: (*self._find_own_delays(own_overdue), *self._find_kernel_delays(kernel_overdue))
        )
        self._kernel_delay_by_slot = {delay.port: delay for delay in delays}

    def _find_own_delays(self, ages: Mapping[Address, float]) -> Iterator[KernelDelay]:
        programs: Mapping[Address, tuple[str, ...]] = {}
        with contextlib.suppress(HostUnreadableError):
            programs = describe_vfio_users_by_slot(self._files, ages)
        for slot, seconds in ages.items():
            yield KernelDelay(port=slot, seconds=seconds, program="; ".join(programs.get(slot, ())))

    def _find_kernel_delays(self, ages: Mapping[Address, float]) -> Iterator[KernelDelay]:
        for slot, seconds in ages.items():
            try:
                removal = self._removals.find_blocker(slot)
                functions = self._files.list_subtree(slot)
                programs = () if removal is None else describe_vfio_users(self._files, functions)
            except HostUnreadableError:
                continue
            if programs:
                # A function that waits for another removal still has its driver, and the reset at the program's exit
                # would wait for it.
                drivers = (
                    list_unbind_writes(self._files, functions) if removal is RemovalBlocker.RESCAN_REMOVE_LOCK else ()
                )
                commands = tuple(f"echo {function} > {file}" for file, function in drivers)
                yield KernelDelay(
                    port=slot, seconds=seconds, program="; ".join(programs), prerequisite_commands=commands
                )


def _filter_overdue(ages: Mapping[Address, float]) -> dict[Address, float]:
    return {port: age_s for port, age_s in ages.items() if age_s > timeouts.HARDWARE_TIMEOUT_S}

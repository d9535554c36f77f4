"""Find out how the host uses its devices, and under which names."""

import asyncio
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import structlog

from holdfast.shared.health_rules.cards import Card, UnreadableCards
from holdfast.shared.linux import (
    BlockingCallRunner,
    CallTimeoutError,
    HostUnreadableError,
    InventoryFile,
    PciSysfs,
)
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Use, UseKind

from .device_nodes import find_open_uses, read_device_nodes
from .disk_claims import DiskClaimProbe
from .nvidia import NvidiaReader
from .open_files import OpenFileScanner
from .protect.support import SlotInspector
from .system_disks import SystemDisks
from .use_readers import find_former_members, read_device_names, read_host_uses
from .uses import DeviceInUse, list_uses

_SUPERBLOCK_TIMEOUT_S: Final = 6.0
_INVENTORY_TIMEOUT_S: Final = 1.0  # its disk may be failing, and the caller holds a lock

_log = structlog.get_logger()


class UseFinder:
    """Reads mounts, volumes, interfaces and open files. A read can take many seconds, and changes nothing."""

    def __init__(self, files: PciSysfs, inspector: SlotInspector, ledger: Path) -> None:
        self.claims: Final = DiskClaimProbe(files.root)
        self.open_files: Final = OpenFileScanner(files.root)
        ledger = files.root / ledger.absolute().relative_to("/")
        self.system_disks: Final = SystemDisks(files, ledger)
        self._inventory = InventoryFile(ledger, files.root / "sys", boot_id="")  # it is only read here
        self._files = files
        self._inspector = inspector
        self._nvidia = NvidiaReader(files)
        self._disk_reads = BlockingCallRunner()

    async def find_device_uses(self, functions: Iterable[Address], *, keeps_claims: bool = False) -> tuple[Use, ...]:
        """Return how these functions are in use. This can take many seconds: do not hold a lock."""
        selected = frozenset(functions)
        try:
            # This reads their modules now, and not later with a lock held.
            await asyncio.to_thread(self._inspector.find_resetting_drivers, tuple(selected))
            opened = await self._find_process_uses(selected)  # first, so that the rest is current when the scan ends
            host_uses = await asyncio.to_thread(read_host_uses, self._files, selected)
            host_uses = msgspec.structs.replace(host_uses, devices=(*host_uses.devices, *opened))
            claims = await self.claims.find_claims(host_uses.disks, selected, keeps_claims=keeps_claims)
            uses = list_uses(host_uses, claims, selected)
            return await asyncio.to_thread(self.system_disks.mark_uses, uses, host_uses, selected)
        except Exception as error:  # noqa: BLE001 - the requester must get a refusal, whatever the host's files contain
            _log.warning(
                "the use check has failed", exc_info=not isinstance(error, HostUnreadableError), why=str(error)
            )
            detail = f"cannot determine whether it is in use ({error})"
            return tuple(
                Use(function=address, kind=UseKind.EXCLUSIVELY_CLAIMED, name=str(address), detail=detail)
                for address in sorted(selected)
            )

    async def _find_process_uses(self, functions: frozenset[Address]) -> tuple[DeviceInUse, ...]:
        """Return the device nodes and BARs of these functions that processes have open or mapped."""
        try:
            open_files = [file for file in await self.open_files.scan() if not file.is_own_disk_claim]
            nodes = await asyncio.to_thread(read_device_nodes, self._files, functions)
            nodes += tuple(await self._nvidia.read_nodes(functions))
            opened = await asyncio.to_thread(find_open_uses, self._files.root, nodes, open_files)
            return *opened, *self._nvidia.find_kernel_uses(functions)
        except HostUnreadableError as error:
            detail = f"cannot determine whether a process is using it ({error})"
            return tuple(
                DeviceInUse(UseKind.OPEN_IN_PROCESS, str(address), frozenset({address}), detail)
                for address in sorted(functions)
            )

    async def find_former_members(self, functions: Iterable[Address]) -> dict[str, str]:
        """Return the disks of these working functions that belong in a degraded md array, each with that array."""
        selected = frozenset(functions)
        try:
            read = partial(find_former_members, self._files.root, selected)
            return await self._disk_reads.run(selected, read, timeout_s=_SUPERBLOCK_TIMEOUT_S)
        except (CallTimeoutError, HostUnreadableError) as error:
            _log.warning("cannot read the md superblocks", why=str(error))
            return {}

    async def read_remembered_cards(self) -> tuple[Card, ...] | UnreadableCards:
        """Return the host's list of cards, or why it cannot be read."""
        try:
            return await self._disk_reads.run("cards", self._inventory.read_cards, timeout_s=_INVENTORY_TIMEOUT_S)
        except CallTimeoutError:
            why = f"was not read within {_INVENTORY_TIMEOUT_S:g} s"
        except OSError as error:
            why = f"cannot be read ({error.strerror})"
        except ValueError:
            why = "is damaged, or of a later release"
        _log.warning("cannot read the list of cards", why=why)
        return UnreadableCards(f"the list of cards, {self._inventory.path}, {why}")

    async def read_device_names(self) -> dict[str, tuple[Address, ...]]:
        """Return the functions of each interface, disk and GPU name; none if sysfs cannot be read."""
        try:
            return await asyncio.to_thread(read_device_names, self._files) | await self._nvidia.read_uuids()
        except HostUnreadableError as error:
            _log.warning("cannot read device names", why=str(error))
            return {}

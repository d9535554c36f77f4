"""Whether anything is lost when the services, or the whole server, restart."""

import time
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from tests.guest.server.bed import LEDGER, ServerBed
from tests.guest.server.layout import BAY_A21, BAY_B0, SLOTS
from tests.guest.server.load import resetting, writing
from tests.guest.server.mirror import DATA_FILE

from .row import Row

RESTARTS: Final = 20
_BASELINE_S: Final = 20.0
_ENDPOINTS: Final = frozenset(function for slot in SLOTS for function in slot.endpoints)
_PORTS: Final = frozenset(slot.port for slot in SLOTS)


class _Losses(NamedTuple):
    devices: int  # removed, or unbound from their driver
    io_errors: int  # a member that md has failed counts as one
    refused_resets: int
    resets: int


def check_restarts(bed: ServerBed, runs: int = 1, restarts: int = RESTARTS) -> Iterator[Row]:
    """Stop and start the services while two disks are written to, and a member of the mirror is reset."""
    count, without_pciehp = restarts * runs, []

    def restart_repeatedly() -> None:
        slots = bed.inventory().hotplug_ports()
        bed.start_holdfast()
        for _ in range(count):
            bed.stop_holdfast()
            without_pciehp.extend(slots - bed.guest.pciehp_ports())
            bed.start_holdfast()

    bed.stop_holdfast()
    alone = _measure_losses(bed, lambda: time.sleep(_BASELINE_S))
    protected = _measure_losses(bed, restart_repeatedly)
    bed.stop_holdfast()
    name = f"{count} restarts under I/O and resets"
    yield Row(f"{name}: devices lost", str(alone.devices), str(protected.devices), "0", not protected.devices)
    yield Row(f"{name}: I/O errors", str(alone.io_errors), str(protected.io_errors), "0", not protected.io_errors)
    refused = [f"{losses.refused_resets} of {losses.resets}" for losses in (alone, protected)]
    # A bus reset while pciehp is bound or unbound could crash the kernel, so Holdfast disables it for that moment.
    yield Row(f"{name}: bus resets refused", refused[0], refused[1], "", met=True)
    yield Row(f"{name}: slots without pciehp after a stop", "", str(len(without_pciehp)), "0", not without_pciehp)


def _measure_losses(bed: ServerBed, action: Callable[[], None]) -> _Losses:
    before = bed.inventory()
    with (
        writing(bed.guest, DATA_FILE, before.disk(BAY_B0)) as writes,
        resetting(bed.guest, BAY_A21.function) as resets,
    ):
        action()
    kept = {function.binding for function in bed.inventory().below(*SLOTS)}
    return _Losses(
        devices=sum(function.binding not in kept for function in before.below(*SLOTS)),
        io_errors=sum(result.errors for result in writes) + (not bed.mirror.is_complete()),
        refused_resets=resets["refused"],
        resets=resets.total(),
    )


def check_reboot(bed: ServerBed, runs: int = 1) -> Iterator[Row]:
    """Reboot while the slots are protected."""
    yield _compare_boots(bed, runs, kexec=False)


def check_kexec(bed: ServerBed, runs: int = 1) -> Iterator[Row]:
    """Start a new kernel while the slots are protected. Unlike a reboot, kexec does not reset the ports."""
    yield _compare_boots(bed, runs, kexec=True)


def _compare_boots(bed: ServerBed, runs: int, *, kexec: bool) -> Row:
    bed.stop_holdfast()
    alone = _boot_and_find_losses(bed, kexec=kexec)
    losses: list[str] = []
    bed.start_holdfast()
    for _ in range(runs):
        losses += _boot_and_find_losses(bed, kexec=kexec)
        if bed.guest.start(f"[ -s {LEDGER} ]").wait()[0] != 0:
            losses.append("ledger lost")
        bed.start_holdfast()  # fails unless the fabric opens the ledger and all slots are protected again
    bed.stop_holdfast()
    protected = ", ".join(losses) or "nothing lost, protected again"
    return Row(
        "kexec" if kexec else "reboot", ", ".join(alone) or "nothing lost", protected, "nothing lost", not losses
    )


def _boot_and_find_losses(bed: ServerBed, *, kexec: bool) -> list[str]:
    found = bed.reboot(kexec=kexec)
    functions, slots = len(_ENDPOINTS & found.functions.keys()), len(_PORTS & found.hotplug_ports())
    conditions = {
        f"{functions} of {len(_ENDPOINTS)} functions": functions == len(_ENDPOINTS),
        f"{slots} of {len(_PORTS)} slots": slots == len(_PORTS),
        "mirror degraded": bed.mirror.is_complete(),
    }
    return [loss for loss, is_intact in conditions.items() if not is_intact]

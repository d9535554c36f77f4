"""Mutants of what only a host with a kernel needs: locks around slow operations, and the unbinding of pciehp."""

import contextlib
from typing import Any

from holdfast.shared.protocol.fabric import Mode
from tests.patching import load, patch
from tests.simulation.registry import mutant


@mutant(mode=Mode.GUARD)
def no_subtree_lock() -> None:
    """Commands, procedures and rescans below one root port do not interleave (P6)."""

    def unlocked(*_: Any) -> Any:
        return contextlib.nullcontext()

    patch(load("services.fabric.locks").FabricLocks, "lock_subtree", unlocked)


@mutant(mode=Mode.GUARD)
def pciehp_stays_bound_during_a_hold() -> None:
    """A hold unbinds pciehp. Clearing its enables is not enough, since it also runs at a shared interrupt (P1)."""
    masking = load("services.fabric.rules.masking")

    async def overlook_pciehp(*_: Any, **__: Any) -> int:
        return 0

    patch(masking, "_read_hotplug_service", overlook_pciehp)

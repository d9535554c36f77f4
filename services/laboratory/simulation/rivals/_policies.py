"""How others have coordinated hotplug with error recovery: what was proposed in the thread of 2018, and what Linux did.

Each row is one way; the fields say what it does, the comment where that is known from.
"""

from typing import Final

import msgspec


class KernelPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """What a kernel does when an error, or a user, takes a link down on purpose."""

    name: str
    reenumerates: bool = False  # a fatal error removes all devices, and they are found again; no callback is called
    # PDCE and DLLSCE are clear during recovery and reset; what latched is cleared, then both are set.
    masks: bool = False
    resets_slots: bool = False  # AER resets the slot, which masks, and not the bus alone (since 4.20)
    one_queue: bool = False  # hotplug, AER and DPC take turns, each to its end
    yields: bool = False  # hotplug's waits for a link end when the port is contained (pci_channel_offline)
    waits_for_dpc_s: float = 0.0  # hotplug waits so long for DPC to say whether it has recovered the port
    ignores_window: bool = False  # a reset has hotplug ignore link changes, by two flags (CHANGING, CHANGED)
    abandons: bool = False  # a bring-up without a link ends at once, and does not poll for a device all the same
    # A Surprise Down is no error to recover from, and left to hotplug (2ae8fbbe1cd4, 6.9).
    leaves_surprises: bool = False
    compares: bool = False  # what answers after an ignored change is compared with what was there
    script: bool = False  # a reset is done by a script: mask, reset, sleep two seconds, unmask


POLICIES: Final = (
    KernelPolicy(name="Linux 4.17: no coordination"),
    KernelPolicy(name="2018 patch (v5): mask during reset", masks=True),
    KernelPolicy(name="one work queue for all port services", masks=True, one_queue=True),
    KernelPolicy(name="pci_channel_offline in the poll loops", masks=True, one_queue=True, yields=True),
    KernelPolicy(name="Linux 4.18: remove and re-enumerate", reenumerates=True),
    KernelPolicy(
        name="Linux 5.14: hotplug waits 4 s for DPC", resets_slots=True, abandons=True, waits_for_dpc_s=4.0
    ),  # a97396c6eb13
    KernelPolicy(
        name="Linux 6.16: ignore link changes",
        abandons=True,
        waits_for_dpc_s=4.0,
        ignores_window=True,
        leaves_surprises=True,
        compares=True,
    ),  # 2af781a9edc4
    KernelPolicy(
        name="script: mask, reset, sleep, unmask",
        abandons=True,
        waits_for_dpc_s=4.0,
        leaves_surprises=True,
        compares=True,
        script=True,
    ),
)

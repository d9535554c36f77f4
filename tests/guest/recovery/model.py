"""The cards, platforms, faults and outcomes of the recovery test bed."""

from enum import StrEnum
from typing import Final

import msgspec


class Card(StrEnum):
    NVME = "nvme"  # with a mounted ext4 under verified writes
    NIC = "nic"  # an e1000e that is up and pings
    SLOW = "slow"  # its driver's error_detected takes a settable time

    @property
    def port(self) -> str:
        return f"0000:00:{8 + list(Card).index(self):02x}.0"

    @property
    def function(self) -> str:
        return f"0000:{1 + list(Card).index(self):02x}:00.0"


PORTS: Final = tuple(card.port for card in Card)
# With `two_functions`: the second function of the slow card, whose driver has no error handlers.
NO_HANDLERS_FUNCTION: Final = "0000:03:00.1"


class Fault(StrEnum):
    DPC = "dpc"  # containment, recovered in the DPC interrupt thread
    FATAL = "fatal"  # Malformed TLP at the port, recovered in the AER interrupt thread
    NONFATAL = "nonfatal"  # Poisoned TLP at the port, likewise but without a reset
    GHES = "ghes"  # a fatal error of the card that the firmware reports, recovered in a kworker
    EDR = "edr"  # containment that the firmware reports, recovered in a kworker
    UNRECOVERED = "unrecovered"  # containment that is never reported to the kernel: firmware-first without EDR


class Platform(StrEnum):
    NATIVE = "native"  # the kernel owns AER and DPC; the ports use MSI-X
    INTX = "intx"  # the same, but the ports use INTx, so msi_irqs is empty or absent
    FIRMWARE_FIRST = "firmware-first"  # the ports have no AER or DPC service

    @property
    def faults(self) -> tuple[Fault, ...]:
        """The faults that can occur on this platform."""
        if self is Platform.FIRMWARE_FIRST:
            return Fault.EDR, Fault.GHES, Fault.UNRECOVERED
        return Fault.DPC, Fault.FATAL, Fault.NONFATAL

    @property
    def containment(self) -> Fault:
        """The fault that triggers DPC and that the kernel recovers from."""
        return Fault.EDR if self is Platform.FIRMWARE_FIRST else Fault.DPC


class Verdict(StrEnum):
    KEPT = "kept"  # the same device, its driver was never unbound, and it works
    DEAD = "dead"  # the same device and driver, but it does not work
    REBOUND = "rebound"  # the same device, but its driver was unbound and bound again
    UNBOUND = "unbound"  # the same device, now without a driver
    REMOVED = "removed"  # the device was removed, whether or not it was enumerated again


class Outcome(msgspec.Struct, frozen=True):
    """The result of a fault for one card in use."""

    verdict: Verdict
    stall_s: float | None  # the longest gap between two successful operations; None if the workload did not resume
    damage: tuple[str, ...]  # I/O errors, a lost address
    callbacks: tuple[str, ...]  # of the slow driver, in order
    recovery: str | None  # "successful" or "failed" as the kernel logged it; None if it has logged neither

    @property
    def intact(self) -> bool:
        """Whether a user of the card noticed nothing but a delay."""
        return self.verdict is Verdict.KEPT and not self.damage

    def __str__(self) -> str:
        stall = [] if self.stall_s is None or self.verdict is not Verdict.KEPT else [f"{self.stall_s:.1f} s stall"]
        return ", ".join([self.verdict, *stall, *self.damage])

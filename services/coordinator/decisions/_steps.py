"""The steps of a recovery on one screen: what each writes, what is true after it, and which one follows.

A step is written into the journal before it begins, so a successor finds in the journal a step that has *begun*. Every
step may run twice: registers are read before they are written, and drivers that have been told are not told again.

    step            writes                            what is true after it
    OPENED          the mask                          no hotplug event of the domain interrupts; the lease is ours
    ERROR_DETECTED  nothing                           no driver that has callbacks starts new I/O
    MMIO_ENABLED    nothing                           drivers that can recover have looked at their devices
    RESET           Secondary Bus Reset, unless       the link is down; drivers without callbacks are unbound
                    contained or gone
    RELEASE         reset bits, triggers: cleared     nothing holds the link
    LINK            Retrain Link, at most once        the link is active, or the card is gone
    READY           nothing                           the functions answer, or have failed
    RESTORE         config space, top-down            every function that is the same is configured as it was
    ERRORS          error status: cleared             old and provoked errors are published and cleared
    VERIFY          nothing                           all identities are known; further causes queue from here on
    QUARANTINE      Software Trigger or Link Disable  ports that do not come up are held down, whatever crashes later
    SLOT_RESET      nothing                           drivers know of the reset; those without callbacks are bound again
    RESUME          nothing                           drivers go on
    CLOSE           the masked bits, as found         the lease is retired
    CLOSED          nothing                           journal and facts hold the outcome of every function

RELEASE to VERIFY are rolling forward (`shared.recovery`), which the fabric does: the journal knows the first of them only.
"""

from typing import Final

import msgspec

from shared.decision import Row, Table
from shared.protocol.records import Step

_ORDER: Final = {step: position for position, step in enumerate(Step)}


def before(one: Step, other: Step) -> bool:
    """Tell whether `one` comes before `other`."""
    return _ORDER[one] < _ORDER[other]


def joinable(step: Step) -> bool:
    """Tell whether a second cause still may join: until verification has begun (docs/leases.md)."""
    return before(step, Step.VERIFY)


class Situation(msgspec.Struct, frozen=True):
    """What the next step depends on."""

    step: Step
    reset: bool  # by plan, by vote, or by a second cause
    can_recover: bool = False  # a driver wants to look at its device
    retry: bool = False  # ports did not come up, and are reset once more
    quarantine: bool = False  # ports are to be held down for good
    lift: bool = False  # a quarantine ends: its drivers have heard long ago, and the link is down
    idle: bool = False  # there is nothing to recover


NEXT: Final = Table(
    Situation,
    #          step           reset can_recover retry quarantine lift idle
    Row("S1",  "opened         -     -           -     1          -    -", Step.QUARANTINE, "error storm"),
    Row("S2",  "opened         -     -           -     0          1    -", Step.RELEASE, "drivers were notified when the port was quarantined"),
    Row("S3",  "opened         -     -           -     0          0    1", Step.ERRORS, "nothing to recover"),
    Row("S4",  "opened         -     -           -     0          0    0", Step.ERROR_DETECTED),
    Row("S5",  "error_detected 1     -           -     -          -    -", Step.RESET),
    Row("S6",  "error_detected 0     1           -     -          -    -", Step.MMIO_ENABLED),
    Row("S7",  "error_detected 0     0           -     -          -    -", Step.ERRORS),
    Row("S8",  "mmio_enabled   1     -           -     -          -    -", Step.RESET),
    Row("S9",  "mmio_enabled   0     -           -     -          -    -", Step.ERRORS),
    Row("S10", "reset          -     -           -     -          -    -", Step.RELEASE),
    Row("S11", "release        -     -           1     -          -    -", Step.RESET, "ports did not come up; retrying"),
    Row("S12", "release        -     -           0     1          -    -", Step.QUARANTINE, "ports did not come up after the last attempt"),
    Row("S13", "release        -     -           0     0          -    -", Step.SLOT_RESET),
    Row("S14", "errors         -     -           -     -          -    1", Step.CLOSE),
    Row("S15", "errors         1     -           -     -          -    0", Step.RESET, "a second cause escalated the recovery"),
    Row("S16", "errors         0     -           -     -          -    0", Step.RESUME),
    Row("S17", "quarantine     -     -           -     -          -    -", Step.SLOT_RESET),
    Row("S18", "slot_reset     -     -           -     -          -    -", Step.RESUME),
    Row("S19", "resume         -     -           -     -          -    -", Step.CLOSE),
    Row("S20", "close          -     -           -     -          -    -", Step.CLOSED),
)  # fmt: skip


def following(now: Situation) -> Step:
    """Return the step that follows. CLOSED, and a step inside rolling forward, has none: an AssertionError names it."""
    return NEXT.judge(now).verdict


def entry(step: Step, *, reset: bool) -> Step:
    """Return where a successor goes on that finds `step` begun.

    After the reset it rolls forward from the start, also when drivers were being told: that writes nothing where all
    is done, and it verifies again before another driver is told. Which have been told already is in the journal.
    """
    if before(Step.RESET, step) and before(step, Step.CLOSE):
        return Step.RELEASE if reset else Step.ERRORS
    return step

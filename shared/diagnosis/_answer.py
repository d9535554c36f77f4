"""What a diagnosis answers: the document that `holdfast explain --json` prints."""

from enum import StrEnum
from typing import Annotated, Literal

import msgspec

from shared.kernel_log import logged

from ._failures import Fit


def _about(text: str) -> msgspec.Meta:
    return msgspec.Meta(description=text)


class Damage(StrEnum):
    """What became of a device, the worst first."""

    LOST = "lost"
    HANGS = "hangs"  # a part of the kernel
    FAILED = "failed"  # an error that was not corrected, and the log does not show more
    SAVED = "saved"
    CORRECTED = "corrected"
    NOTHING = "nothing"  # is wrong, as a rule


class Quote(msgspec.Struct, frozen=True):
    """A line of the log."""

    line: int
    text: str


class Burst(msgspec.Struct):
    """What was said of a device, once or many times."""

    what: str
    times: int
    first: Annotated[int, _about("Line where it was said first.")]
    last: Annotated[int, _about("Line where it was said last.")]
    at: Annotated[
        float | None, _about("When it was said first, in seconds of the log's clock; null where it has none.")
    ] = None
    seconds: Annotated[float | None, _about("From the first to the last time; null where the log has no times.")] = None


class LogDevice(msgspec.Struct, frozen=True):
    """A port or device, and what happened to it, in order."""

    name: Annotated[str, _about("Its address, or the name that its driver gives it.")]
    driver: str
    below: Annotated[str | None, _about("The port above it, as far as the log tells.")]
    happened: tuple[Burst, ...]


class LogFinding(msgspec.Struct, frozen=True):
    """One kind of trouble that the log shows."""

    kind: Annotated[str, _about("Its name, which does not change.")]
    title: str
    certainty: Fit
    devices: tuple[str, ...]
    details: Annotated[tuple[str, ...], _about("What is particular here: which errors, in which direction.")]
    cause: str
    advice: Annotated[tuple[str, ...], _about("In the order to try.")]
    solved: Annotated[
        str | None, _about("In which release of Linux, if it is a fault of the kernel; null if it is none.")
    ]
    scenario: Annotated[int | None, _about("Its number among the known failures of Linux.")]
    holdfast: Annotated[str, _about("What Holdfast does instead.")]
    evidence: tuple[Quote, ...]


class Incident(msgspec.Struct, frozen=True):
    """What belongs together: a port and all below it, for as long as something went on there."""

    says: Annotated[str, _about("One sentence that says it all.")]
    outcome: Annotated[Damage, _about("How it ended for the device.")]
    began: Annotated[str | None, _about("When, as the log has it: by the clock, or in seconds since the boot.")]
    devices: tuple[str, ...]
    findings: Annotated[tuple[LogFinding, ...], _about("What was lost first, then what led to it and what followed.")]
    missing: Annotated[tuple[str, ...], _about("Commands whose output would tell more.")]


class Match(msgspec.Struct, frozen=True):
    """One kind of failure, in the format of the first release. New programs should read `findings`."""

    kind: Annotated[
        Literal["scenario", "open", "hardware"],
        _about("scenario: a known kernel bug; open: an unsolved kernel weakness; hardware: any other failure."),
    ]
    scenario: int | None
    title: str
    fit: Fit
    wrong: Annotated[str, _about("The cause.")]
    fixed: Annotated[str | None, _about("The Linux release that fixed it.")]
    fixed_checked: bool
    commit: str | None
    evidence: tuple[Quote, ...]
    advice: str
    holdfast: str


class Diagnosis(msgspec.Struct, frozen=True):
    """What a log tells of PCIe."""

    log: str
    lines: int
    summary: str
    incidents: Annotated[tuple[Incident, ...], _about("The worst first.")]
    devices: tuple[LogDevice, ...]
    findings: Annotated[tuple[LogFinding, ...], _about("Those of all incidents.")]
    missing: Annotated[tuple[str, ...], _about("Those of all incidents, or where to look if there is none.")]
    skipped: Annotated[tuple[logged.BrokenLine, ...], _about("Lines that are cut or not understood.")]
    known: Annotated[bool, _about("Whether `matches` has any entry.")] = False
    matches: Annotated[
        tuple[Match, ...], _about("The findings that are failures, one per kind; kernel faults come first.")
    ] = ()

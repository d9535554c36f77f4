"""Folding the log of real kernels (Linux 6.1 in a guest, and the wording of 4.18 to 7.3) into recoveries."""

import msgspec
import pytest

from holdfast.services.kernel.events import LogRecord, parse_log_record
from holdfast.services.kernel.recovery_parser import ParserState, Subtree, apply_gap, apply_logged_event
from holdfast.shared.pcie import Address
from holdfast.shared.runtime import wall_clock

PORT, CARD, SECOND = (Address.parse(text) for text in ("00:08.0", "01:00.0", "01:00.1"))
GAP = "records were lost"
DPC = f"pcieport {PORT}: DPC: containment event, status:0x1f05 source:0x0100"
RECOVERED, FAILED = (f"pcieport {PORT}: AER: device recovery {result}" for result in ("successful", "failed"))
NO_CALLBACK = f"pci {SECOND}: AER: can't recover (no error_detected callback)"
RESET = f"pcieport {PORT}: AER: Root Port link has been reset (0)"
LINK_DOWN = f"pcieport {PORT}: pciehp: Slot(1): Link Down"
FOUND = f"pci {CARD}: [8086:10d3] type 00 class 0x020000"


def error(severity="Fatal", function=CARD):
    return (
        f"e1000e {function}: PCIe Bus Error: severity=Uncorrected ({severity}), type=Transaction Layer, (Receiver ID)"
    )


def firmware_error(severity_register):
    yield f"e1000e {CARD}: AER: aer_status: 0x00040000, aer_mask: 0x00000000"
    yield f"e1000e {CARD}: AER: aer_uncor_severity: {severity_register:#010x}"


def fold(lines, endpoints=(CARD,), priority=3):
    """Return the recoveries of a log that has one line a second."""
    state = ParserState()
    for index, line in enumerate(lines):
        if line == GAP:
            state = apply_gap(state)
        elif event := parse_log_record(LogRecord(priority, index, float(index), line)):
            state = apply_logged_event(state, msgspec.structs.replace(event, at=wall_clock()), Subtree(PORT, endpoints))
    return state.recoveries


HISTORIES = {
    "fatal": ([error(), RECOVERED], [("aer_fatal", "kept", 1)]),
    "still running": ([DPC], [("dpc", None, None)]),
    "the error that triggered DPC": ([DPC, error(function=PORT), FAILED], [("dpc", "failed", 2)]),
    "two fatal errors, logged first": (
        [error(), error(function=SECOND), RECOVERED, FAILED],
        [("aer_fatal", "kept", 2), ("aer_fatal", "failed", 2)],
    ),
    "two non-fatal errors, one recovery": (
        [error("Non-Fatal"), error("Non-Fatal", SECOND), RECOVERED],
        [("aer_nonfatal", "kept", 2)],
    ),
    "a rate-limited error": (
        [error("Non-Fatal"), RECOVERED, FAILED],
        [("aer_nonfatal", "kept", 1), ("aer_nonfatal", "failed", None)],
    ),
    "a result without a start": ([FAILED], [(None, "failed", None)]),
    "a result in a gap": ([error(), GAP, DPC, RECOVERED], [("aer_fatal", None, None), ("dpc", "kept", 1)]),
    "firmware first, fatal": ([*firmware_error(0x00022030), RESET, FAILED], [("aer_fatal", "failed", 2)]),
    "firmware first, non-fatal": ([*firmware_error(0x00062030), RECOVERED], [("aer_nonfatal", "kept", 1)]),
    "correctable": ([f"e1000e {CARD}: PCIe Bus Error: severity=Correctable, type=Physical Layer, (Receiver ID)"], []),
    "Linux 4.18": (
        [
            f"dpc {PORT}:pcie010: DPC containment event, status:0x1f05 source:0x0100",
            f"pcieport {PORT}: Device recovery from fatal error failed",
        ],
        [("dpc", "failed", 1)],
    ),
}


@pytest.mark.parametrize(("lines", "expected"), HISTORIES.values(), ids=HISTORIES)
def test_cause_result_and_duration(lines, expected):
    assert [(recovery.cause, recovery.result, recovery.duration_s) for recovery in fold(lines)] == expected


def test_advisory_non_fatal_error_starts_no_recovery():
    assert fold([error("Non-Fatal")], priority=4) == ()


@pytest.mark.parametrize(
    ("lines", "verdicts", "may_need_repair"),
    [
        ([DPC, RECOVERED], {CARD: "kept", SECOND: "kept"}, False),
        ([DPC, NO_CALLBACK, FAILED], {CARD: "failed", SECOND: "failed"}, True),
        ([error("Non-Fatal"), NO_CALLBACK, FAILED], {}, False),
        ([DPC, LINK_DOWN, FAILED], {CARD: "removed", SECOND: "removed"}, True),
        ([DPC, FAILED, FOUND], {CARD: "failed", SECOND: "failed"}, False),
    ],
    ids=["success", "failure", "no reset harms no function without callbacks", "removed", "enumerated again"],
)
def test_one_result_gives_each_function_its_verdict(lines, verdicts, may_need_repair):
    (recovery,) = fold(lines, (CARD, SECOND))
    assert (recovery.verdicts, recovery.may_need_repair) == (verdicts, may_need_repair)


def test_only_the_last_recovery_of_a_port_is_repaired():
    assert [recovery.may_need_repair for recovery in fold([DPC, FAILED, DPC, FAILED])] == [False, True]


def test_containment_names_its_reason_and_source():
    (recovery,) = fold([DPC])
    assert (recovery.containment.status, recovery.containment.reason) == (0x1F05, "err_fatal")
    assert recovery.containment.source == CARD


def test_failure_of_either_concurrent_recovery_needs_the_repair():
    *_, last = fold([error("Non-Fatal"), DPC, FAILED, RECOVERED])
    assert last.may_need_repair

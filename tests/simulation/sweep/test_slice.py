"""A slice of the sweep, and the faults that it finds once a guard is removed."""

import zlib

import pytest

from holdfast.services.coordinator.decisions import votes
from holdfast.services.coordinator.sessions import session
from holdfast.services.fabric import expiry
from holdfast.services.fabric.leases import procedures
from holdfast.services.laboratory.simulation.kernel.devices import KernelDeviceList
from holdfast.shared.protocol.fabric import HolderReport, Mode

from .cases import OPERATIONS, list_cases, run_case

_CASES_PER_OPERATION = 24


@pytest.mark.parametrize(("mode", "operation"), [(mode, name) for mode in OPERATIONS for name in OPERATIONS[mode]])
def test_a_disturbance_at_any_step_does_no_harm(mode, operation):
    cases = sorted(list_cases(mode, operation), key=lambda case: zlib.crc32(str(case).encode()))
    assert not {str(case): found for case in cases[:_CASES_PER_OPERATION] if (found := run_case(case))}


@pytest.mark.parametrize("operation", ["bus", "hold-unbind"])
def test_p4_a_late_swap_is_found(operation):
    cases = [case for case in list_cases(Mode.GUARD, operation) if case.disturbance == "swap"]
    near_the_bind = cases[-12:]
    assert not {str(case): found for case in near_the_bind if (found := run_case(case))}


def is_found(text, mode, operation, disturbance):
    """Return whether some step has a violation with this text."""
    cases = (case for case in list_cases(mode, operation) if case.disturbance == disturbance)
    return any(text in violation.text for case in cases for violation in run_case(case))


@pytest.mark.parametrize(
    ("text", "disturbance"),
    [("was not masked", "link_above"), ("a reset has reached", "rescan"), ("another address", "moved")],
)
def test_p12_without_the_fence_a_new_device_is_harmed(monkeypatch, text, disturbance):
    monkeypatch.setattr(KernelDeviceList, "check_fence", lambda *_: None)
    monkeypatch.setattr(procedures, "_require_no_new_user", do_nothing)
    assert is_found(text, Mode.GUARD, "bus", disturbance)


def test_p13_a_result_that_ignores_a_skipped_reset_is_found(monkeypatch):
    def claim_reset(record):
        return HolderReport(drivers=votes.make_report(record).drivers, was_reset=True)

    monkeypatch.setattr(session, "make_report", claim_reset)
    assert is_found("reports success", Mode.GUARD, "flr", "rescan")


def test_p13_callbacks_that_an_abandoned_recovery_does_not_leave_pending_are_missed(monkeypatch):
    monkeypatch.setattr(expiry, "record_unhandled_error", do_nothing)
    assert is_found("its driver was not told", Mode.OWN, "dpc", "outage of coordinator")


async def do_nothing(*_):
    pass

"""`status` shows the real power state of a slot whose card has not come up, and the command that brings it back."""

import pytest

from holdfast.services.console.commands.status import _format_port_rows
from holdfast.shared.client._status import _make_port_row
from holdfast.shared.protocol.requests import SlotReport, SlotState
from tests.unit.evaluator.one_port import PORT, assess_port, record


def show(**port):
    (entry,) = assess_port(records=[record(False)], **port).ports
    row = _make_port_row(entry, SlotReport(port=PORT, slot_number=4, state=SlotState.OFF, devices=(), lease=None))
    return next(_format_port_rows(row, {}))[2], row.reason


@pytest.mark.parametrize(("powered", "state", "power"), [(True, "on, no device", "on"), (False, "off", "off")])
def test_a_card_without_a_device(powered, state, power):
    shown, reason = show(powered=powered)
    assert shown == state
    assert f"with its power {power}" in reason
    assert f"holdfast reset {PORT} --escalate" in reason


@pytest.mark.parametrize("port", [{"card": False}, {"is_switched_off": True}], ids=["empty", "switched off"])
def test_a_slot_that_is_meant_to_be_vacant_is_off(port):
    shown, reason = show(**port)
    assert shown == "off"
    assert "holdfast reset" not in reason


@pytest.mark.parametrize("was_pulled", [True, False])
def test_only_a_card_that_was_not_pulled_is_worth_a_reset(was_pulled):
    (entry,) = assess_port(records=[record(False, outage_boot_id="boot", was_pulled=was_pulled)], card=False).ports
    assert f"holdfast power off {PORT}" in entry.assessment.reason
    assert (f"holdfast reset {PORT} --escalate" in entry.assessment.reason) is not was_pulled

"""Presence and link of a pulled card drop in either order. That is no fault of the card, and no link that bounced."""

import pytest

from tests.unit.diagnosis.log_lines import FOUND, LINK_DOWN, LINK_UP, PORT, PRESENT, RETRAINED
from tests.unit.diagnosis.logged_cases import diagnose_text

ABSENT = f"{PORT}: pciehp: Slot(7): Card not present"
NO_DEVICE = f"{PORT}: pciehp: Slot(7): No device found"
NO_LINK = f"{PORT}: pciehp: Slot(7): No link"
NEXT_CARD = (60, PRESENT, LINK_UP, FOUND)
FAILED_STARTS = [
    (NO_DEVICE,),
    (f"{PORT}: pciehp: Timeout waiting for Presence Detect", f"{PORT}: pciehp: Failed to check link status"),
    (RETRAINED, f"{PORT}: retraining failed", f"{PORT}: Data Link Layer Link Active not set in 1000 msec", NO_LINK),
]


def kinds(*items):
    """Return the kinds of finding for lines that are 0.1 s apart. A number is a pause in seconds."""
    now, text = 500.0, ""
    for item in items:
        now += item if isinstance(item, int) else 0.1
        text += "" if isinstance(item, int) else f"[{now:12.6f}] {item}\n"
    return {finding.kind for finding in diagnose_text(text).findings}


@pytest.mark.parametrize("failure", FAILED_STARTS)
def test_attempt_to_start_a_pulled_card_is_no_fault(failure):
    assert kinds(ABSENT, LINK_UP, *failure) == {"card_removed"}
    assert kinds(ABSENT, LINK_UP, *failure, *NEXT_CARD) == {"card_swapped"}


def test_presence_that_outlasts_the_link_is_no_bounce():
    assert kinds(LINK_DOWN, PRESENT, NO_LINK, *NEXT_CARD) == {"card_swapped"}


def test_card_that_is_back_at_once_has_bounced():
    assert kinds(ABSENT, LINK_UP, FOUND) == {"link_bounced"}


@pytest.mark.parametrize(
    "before",
    [
        (ABSENT, PRESENT, LINK_UP),
        (ABSENT, 60, LINK_UP),
        (LINK_DOWN, LINK_UP),
        (ABSENT, LINK_UP, NO_DEVICE, PRESENT, LINK_UP),
    ],
)
def test_card_that_may_be_in_its_slot_and_does_not_respond_has_failed(before):
    assert "slot_without_device" in kinds(*before, NO_DEVICE)

"""What a fact says to people: in full, and to those who watch."""

from typing import Any

import msgspec
import pytest

from services.console.story import account, sentence
from services.console.story._text import KINDS, reason
from shared.pcie import Address
from shared.pcie.errors import Severity
from shared.protocol import facts
from shared.protocol.fabric import Role, Verb
from shared.protocol.facts import DATA, Fact, MaskedSlot, What, Written
from shared.protocol.records import Verdict
from shared.protocol.requests import Channel, SlotState, Vote
from tests.unit.console.facts import PORT, fact

CARD = Address.parse("0000:01:00.0")


def test_p10_every_kind_of_fact_has_its_text() -> None:
    assert set(KINDS) == set(DATA.values())


def test_p10_a_fact_is_told_whatever_it_carries() -> None:
    """A service of another version may say more, or less."""
    strange: tuple[dict[str, Any], ...] = ({}, {"why": "because"}, {"waiting": 1, "operations": [1], "names": 3})
    for what in What:
        for data in strange:
            odd = msgspec.structs.replace(fact(facts.LinkUp), what=what, data=data)
            assert str(PORT) in account(odd), what
            if "why" in data and odd.read(DATA[what]) is None:  # what cannot be read is told as it is
                assert "because" in account(odd), what
            assert sentence(odd) is None or str(PORT) in str(sentence(odd)), what


@pytest.mark.parametrize(
    ("told", "text"),
    [
        (fact(facts.LeaseExecuted, operations=(
            Written(verb=Verb.WRITE, function=PORT, offset=0x158, width=2, value=9),
            Written(verb=Verb.WRITE, function=CARD, offset=4, width=2, value=None),
            Written(verb=Verb.ENUMERATE, function=PORT, value=2))),
         f"{PORT}: {PORT} 0x158 = 0x9, {CARD} 0x4 = no response, 2 functions found below {PORT}"),
        (fact(facts.LeaseAcknowledged, verb=Verb.WRITE, function=CARD, offset=16, width=4, value=1),
         f"{CARD}: error status 0x1 cleared at 0x10"),
        (fact(facts.LeaseRefused, command="open", role=Role.HOTPLUG, reason="held", why="recovery r-1 comes first"),
         f"{PORT}: open request from hotplug refused: recovery r-1 comes first"),
        (fact(facts.LeaseAbsorbed, lease="slot-1", heir="r-1"), f"{PORT}: lease slot-1 preempted by r-1"),
        (fact(facts.LeaseOpened, cause="aer_fatal"), f"{PORT}: lease granted for fatal AER recovery"),
        (fact(facts.DeviceChannel, function=CARD, before=Channel.NORMAL, to=Channel.FROZEN, why="a lease covers it"),
         f"{CARD}: I/O channel normal → frozen: a lease covers it"),
        (fact(facts.RecoveryProgress, step="ready", waiting=(CARD,), waited_s=1.001),
         f"{PORT}: waiting for {CARD}, 1.0 s so far"),
        (fact(facts.RecoveryProgress, step="reset", skipped="containment was the reset"),
         f"{PORT}: reset step skipped: containment was the reset"),
        (fact(facts.SlotChanged, before=SlotState.ON, to=SlotState.POWER_OFF, why="the link is down"),
         f"{PORT}: slot state on → power off: the link is down"),
        (fact(facts.RecoveryEscalated, because="need_reset"), f"{PORT}: escalated to a reset: a driver returned need_reset"),
        (fact(facts.RecoveryErrors, names=("SDES",)), f"{PORT}: AER status read after recovery (SDES)"),
        (fact(facts.LeaseFirmwareAnswered, status=0x80), f"{PORT}: reported success to the firmware (_OST)"),
        (fact(facts.LeaseFirmwareAnswered, status=0x81), f"{PORT}: reported failure to the firmware (_OST)"),
        (fact(facts.QuarantineEntered, why="unstable_link"), f"{PORT}: quarantined: unstable link"),
        (fact(facts.QuarantineLifted, by="operator"), f"{PORT}: released from quarantine by operator"),
        (fact(facts.RecoveryVote, function=CARD, driver="mlx5_core", step="error_detected", vote=Vote.NEED_RESET,
              took_s=2.381, answered=True), f"{CARD}: mlx5_core: error_detected returned need_reset after 2.38 s"),
        (fact(facts.LeaseMasked, slots=(MaskedSlot(port=CARD, saved_enables=8, surprise_down_was_masked=None,
              reached=True),)), f"{PORT}: hotplug interrupts masked on {CARD}"),
        (fact(facts.RecoveryClosed, verdicts={"0000:01:00.1": Verdict.KEPT, "0000:01:00.0": Verdict.KEPT}),
         f"{PORT}: recovery ended: 0000:01:00.0 kept, 0000:01:00.1 kept"),
        (fact(facts.RecoveryClosed, absorbed_by="r-2"), f"{PORT}: recovery preempted by lease r-2"),
        (fact(facts.RecoveryProgress, step="link", retrain=True), f"{PORT}: retraining the link"),
        (fact(facts.RecoveryProgress, step="link", state="no_link"), f"{PORT}: link did not come up"),
        (fact(facts.RecoveryVote, step="resume", took_s=60.0), f"{PORT}: driver: resume timed out after 60.00 s"),
        (fact(facts.LeaseUnmasked, verdict="restore"), f"{PORT}: hotplug interrupts unmasked; no events pending"),
        (fact(facts.LeaseUnmasked, verdict="leave", latched=8, because="x y"),
         f"{PORT}: hotplug interrupts unmasked; events pending: x y"),
        (fact(facts.LeaseUnmasked, verdict="drop", because="x y"), f"{PORT}: cannot unmask hotplug interrupts: x y"),
        (fact(facts.LeaseMasked, slots=(MaskedSlot(port=CARD, saved_enables=8, surprise_down_was_masked=None,
              reached=False),)), f"{PORT}: cannot mask {CARD} yet: no response"),
    ],
)  # fmt: skip
def test_what_happened_and_why_is_one_sentence(told: Fact, text: str) -> None:
    assert account(told) == text


def test_those_who_watch_are_spared_bookkeeping_and_functions_without_a_driver() -> None:
    assert sentence(fact(facts.LeaseExecuted)) is None
    assert sentence(fact(facts.RecoveryVote, driver=None)) is None
    assert sentence(fact(facts.RecoveryVote, driver="nvme")) is not None


def test_the_most_telling_reason_is_given() -> None:
    ignored = facts.ErrorIgnored(
        reason=facts.Ignored.STALE, why="older than the service", severity=Severity.FATAL, functions=()
    )
    assert reason(ignored) == "older than the service"
    assert reason(fact(facts.LeaseOpened).read(facts.LeaseOpened)) is None

"""The manual's tables for keeping or removing a card agree with the code."""

from pathlib import Path

import pytest

from holdfast.shared.handover.history import CardHistory
from holdfast.shared.handover.reading import CardKind, Recovery, classify_card
from holdfast.shared.handover.verdict import CARD_TABLE, CardVerdict
from tests.unit.handover.readings import (
    ABSENT,
    CONTAINED,
    LINK_DOWN,
    NOT_READY,
    OTHER_CARD,
    SILENT,
    UNCONFIGURED,
)

PAGE = Path(__file__).parents[2] / "docs/design/protect.md"
NVME, SAS, SATA, RAID, SWITCH = 0x010802, 0x010700, 0x010601, 0x010400, 0x060400
NIC, USB, FIBRE_CHANNEL, GPU, FPGA = 0x020000, 0x0C0330, 0x0C0400, 0x030200, 0x120000

# For each row of the first table: classes, and the other arguments of `classify_card`.
CARDS = {
    "a drive, a SAS": ([NVME, SAS, SATA, RAID, SWITCH], [{}, {"may_reset_bus": False}]),
    "any other card that the host's I/O": ([FIBRE_CHANNEL, NIC, USB, FPGA], [{"carries_disk": True}]),
    "a NIC, a USB controller": ([NIC, USB, FIBRE_CHANNEL], [{}, {"may_reset_bus": False}]),
    "any other card with VFIO": ([GPU, FPGA], [{"may_reset_bus": False}]),
    "any other card, such as": ([GPU, FPGA], [{}]),
}
# For each row of the second table: earlier readings, and then the symptom.
READINGS = {
    "The slot's presence pins": [ABSENT._replace(have_pins_shown_card=True)],
    "The slot looks empty, but": [ABSENT],
    "The slot looks empty during a recovery": [ABSENT._replace(recovery=Recovery.RUNNING)],
    "A recovery has ended": [
        CONTAINED._replace(recovery=Recovery.RUNNING),
        ABSENT._replace(recovery=Recovery.RUNNING),
        ABSENT,
    ],
    "Another vendor": [OTHER_CARD],
    "The link is down": [LINK_DOWN],
    "The card has lost its configuration": [UNCONFIGURED],
    "The link is up, and the card reads all ones": [SILENT],
    "The card reads all ones after a recovery that has failed": [SILENT._replace(recovery=Recovery.RUNNING), SILENT],
    "The card reads all ones after a successful": [
        SILENT._replace(recovery=Recovery.RUNNING),
        SILENT._replace(follows_success=True),
    ],
    "The port stays contained": [CONTAINED],
    "The card returns Request Retry Status": [NOT_READY],
    "The card has lost its link": [LINK_DOWN, NOT_READY],
    "Another program has disabled": [UNCONFIGURED._replace(is_hotplug_disabled=True)],
}


def read_table(header):
    """Return the cells of each row of the table that begins with this line."""
    lines = PAGE.read_text().partition(f"{header}\n")[2].partition("\n\n")[0].splitlines()[1:]
    assert lines
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]


def look_up(cases, text):
    (case,) = (case for start, case in cases.items() if text.startswith(start))
    return case


def judge(readings, kind):
    """Return the final history, and the seconds for which the last reading had to be repeated."""
    history = CardHistory()
    for reading in readings:
        history = history.after(reading._replace(kind=kind), 0.0)
    while not history.is_final and history.verdict is not CardVerdict.KEEP:
        history = history.after(readings[-1]._replace(kind=kind), history.read_at + 1 / 64)
    return history, round(history.read_at, 1)


@pytest.mark.parametrize("row", read_table("| card | kind |"), ids=lambda row: row[0])
def test_each_card_is_of_the_stated_kind(row):
    classes, variants = look_up(CARDS, row[0])
    kinds = {classify_card([code], **{"may_reset_bus": True} | variant) for code in classes for variant in variants}
    assert kinds == {CardKind[row[1].upper()]}


def test_the_delays_are_those_of_the_code_and_no_row_is_missing():
    shown = set()
    for text, *delays in read_table("| symptom | disk | adapter | accelerator |"):
        for kind, delay in zip(CardKind, delays, strict=True):
            history, seconds = judge(look_up(READINGS, text), kind)
            expected = f"{seconds:g} s" if seconds else "at once"
            assert delay == (expected if history.is_final else "never"), (text, kind)
            shown.add(history.row.name)
    in_prose = {"K19", "K24", "K25"}  # errors without end, and a swapped drive
    assert (shown | in_prose) - {"K29"} == {row.name for row in CARD_TABLE.rows if row.result.verdict.removes_card}

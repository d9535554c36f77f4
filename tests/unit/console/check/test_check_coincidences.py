"""A pulled card is a warning, whatever happens in another slot at the same moment."""

import pytest

from holdfast.shared.diagnosis import classify_line, list_losses
from holdfast.shared.evaluator.losses import Binding
from holdfast.shared.kernel_log import parse_log

BUSES = {"00:01.0": "01-04", "01:00.0": "02-04", "02:00.0": "03", "02:01.0": "04", "00:02.0": "05"}


@pytest.mark.parametrize(
    ("slot", "card", "severity"),
    [("02:01.0", "04:00.0", "warning"), ("00:02.0", "05:00.0", "warning"), ("02:00.0", "03:00.0", "error")],
)
def test_a_failed_recovery_counts_only_against_the_card_in_its_own_slot(slot, card, severity):
    boot = [
        "Linux version 6.1.0",
        *(f"pci 0000:{port}: PCI bridge to [bus {buses}]" for port, buses in BUSES.items()),
        *(f"nvme 0000:0{bus}:00.0: enabling device (0000 -> 0002)" for bus in (3, 4, 5)),
    ]
    contained = "02:00.0: DPC: containment event, status:0x0001 source:0x0000"
    later = [
        contained,
        f"{slot}: pciehp: Slot(7): Link Down",
        "02:00.0: AER: device recovery failed",
        contained,
        "02:00.0: AER: device recovery successful",
    ]
    lines = [f"[0.000000] {line}\n" for line in boot]
    lines += [f"[900.{index}00000] pcieport 0000:{line}\n" for index, line in enumerate(later)]
    log = parse_log("".join(lines), "this boot", classify_line)
    assert list_losses(log, lambda _: Binding(), {}, is_one_boot=True)[f"0000:{card}"].severity == severity

"""On a real kernel, a card that keeps failing is degraded with and without the services, and can be replaced."""

import sys
from collections.abc import Iterator

import pytest

from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode

from .kernels import Kernel
from .packages import UnavailableError
from .recovery.bed import RecoveryBed, boot_recovery_bed
from .recovery.model import Card, Fault

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def bed(kernel: Kernel, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RecoveryBed]:
    try:
        with boot_recovery_bed(kernel, tmp_path_factory.mktemp("bed")) as booted:
            booted.configure(driver_delay_s=0.1)
            yield booted
    except UnavailableError as missing:
        pytest.skip(str(missing))


def test_three_recoveries_degrade_the_card_in_mode_protect_and_for_check_alone(bed: RecoveryBed) -> None:
    holdfast = bed.start_holdfast(Mode.PROTECT)
    for fault in (Fault.DPC, Fault.FATAL, Fault.DPC):
        assert "unstable" not in holdfast.run("status")[1]
        assert bed.run_fault(fault, Card.SLOW, quiet_s=1)[Card.SLOW].intact
    expected = "the card in slot 3 has recovered from 2 containments, 1 fatal error in the last 1 h"
    assert expected in (status := holdfast.run("status")[1]), status + holdfast.run("history")[1]
    assert expected in holdfast.run("hosts")[1]
    rows = holdfast.run("history", Card.SLOW.port, "--limit", "3")[1]
    assert rows.count("device kept") == 3, rows
    bed.stop_holdfast()
    assert expected in bed.guest.start(f"{sys.executable} -m holdfast check --json").wait()[1]


def test_quarantined_slot_is_powered_off_and_on_in_mode_own(bed: RecoveryBed) -> None:
    card = Card.NIC
    holdfast = bed.ensure_holdfast(Mode.OWN, HOLDFAST_STORM_RECOVERIES="1", HOLDFAST_STORM_S="600")

    def count(what: EventType) -> int:
        return sum(event["what"] == what for event in holdfast.run_json("history", card.port))

    for number in (1, 2):
        bed.inject(Fault.DPC, card)
        bed.guest.eventually(lambda: count(EventType.RECOVERY_CLOSED) == number, "the recovery")  # noqa: B023
    assert count(EventType.QUARANTINE_ENTERED) == 1
    assert (result := holdfast.run("power", "off", card.port, "--yes"))[0] == 0, result
    assert bed.guest.inode(card.function) is None
    assert (result := holdfast.run("power", "on", card.port))[0] == 0, result
    assert bed.wait_for_drivers(card)
    assert holdfast.run_json("quarantine", "list") == []

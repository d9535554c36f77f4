"""The second stage of mode protect: a card with a function without error handlers, on which the kernel gives up."""

import signal
import time
from collections.abc import Iterator
from typing import Any, Final

import pytest

from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode

from .holdfast import Holdfast
from .kernels import Kernel
from .links import MODULES, load_modules
from .packages import UnavailableError
from .recovery.bed import RecoveryBed, boot_recovery_bed
from .recovery.model import NO_HANDLERS_FUNCTION, Card, Fault

pytestmark = pytest.mark.timeout(900)
CARD: Final = Card.SLOW
FUNCTIONS: Final = (CARD.function, NO_HANDLERS_FUNCTION)


@pytest.fixture(scope="module")
def bed(kernel: Kernel, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RecoveryBed]:
    try:
        with boot_recovery_bed(kernel, tmp_path_factory.mktemp("bed"), two_functions=True) as booted:
            booted.configure(driver_delay_s=1)
            yield booted
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.fixture
def holdfast(bed: RecoveryBed) -> Holdfast:
    return bed.holdfast or bed.start_holdfast(Mode.PROTECT, HOLDFAST_OWNER_S="5")


def closed_recoveries(holdfast: Holdfast, cause: str) -> list[dict[str, Any]]:
    history = holdfast.run_json("history", CARD.port)
    return [
        event["data"] for event in history if (event["what"], event.get("cause")) == (EventType.RECOVERY_CLOSED, cause)
    ]


def card_works(bed: RecoveryBed) -> bool:
    with bed.in_use(CARD, quiet_s=1) as outcomes:
        pass
    return outcomes[CARD].intact


def test_a_card_that_still_works_after_a_failed_recovery_is_left_alone(bed: RecoveryBed, holdfast: Holdfast) -> None:
    devices = [bed.guest.inode(function) for function in FUNCTIONS]
    bed.inject(Fault.NONFATAL, CARD)
    bed.guest.eventually(lambda: "device recovery failed" in bed.guest.dmesg(), "the kernel's failure")
    time.sleep(3)
    assert [bed.guest.inode(function) for function in FUNCTIONS] == devices
    assert closed_recoveries(holdfast, "second_stage") == []


def test_both_functions_are_rebound_after_a_failed_recovery(bed: RecoveryBed, holdfast: Holdfast) -> None:
    bed.inject(Fault.DPC, CARD)
    (result,) = bed.guest.eventually(lambda: closed_recoveries(holdfast, "second_stage"), "the second stage")

    assert [result["verdicts"][function] for function in FUNCTIONS] == ["rebound", "rebound"]
    assert [bed.guest.driver(function) for function in FUNCTIONS] == ["slow_card", "no_handlers"]
    assert card_works(bed)
    assert [
        event for event in holdfast.run_json("history", CARD.port) if event["what"] == EventType.DEVICE_REMOVED
    ] == []


def test_a_function_without_a_driver_gets_none(bed: RecoveryBed, holdfast: Holdfast) -> None:
    previous = len(closed_recoveries(holdfast, "second_stage"))
    bed.guest.run(f"echo {NO_HANDLERS_FUNCTION} > /sys/bus/pci/drivers/no_handlers/unbind")
    bed.inject(Fault.FATAL, CARD)
    bed.guest.eventually(lambda: closed_recoveries(holdfast, "second_stage")[previous:], "the second stage")

    assert [bed.guest.driver(function) for function in FUNCTIONS] == ["slow_card", None]
    assert card_works(bed)
    bed.guest.run(f"echo {NO_HANDLERS_FUNCTION} > /sys/bus/pci/drivers/no_handlers/bind")


@pytest.mark.parametrize("point", ["recovery.step.reset", "recovery.step.resume", "recovery.step.close"])
def test_p2_a_second_stage_survives_the_death_of_its_coordinator(
    bed: RecoveryBed, holdfast: Holdfast, point: str
) -> None:
    previous = len(closed_recoveries(holdfast, "second_stage"))
    holdfast.kill("coordinator", signal.SIGTERM)
    holdfast.start("coordinator", failpoints=f"{point}:kill")
    bed.inject(Fault.DPC, CARD)
    holdfast.wait_for_exit("coordinator")
    holdfast.start("coordinator")
    bed.guest.eventually(lambda: closed_recoveries(holdfast, "second_stage")[previous:], "the second stage")

    assert [bed.guest.driver(function) for function in FUNCTIONS] == ["slow_card", "no_handlers"]
    assert card_works(bed)


def test_without_a_second_stage_hotplug_enumerates_the_card_again(bed: RecoveryBed) -> None:
    bed.stop_holdfast()
    holdfast = bed.start_holdfast(Mode.PROTECT, HOLDFAST_SECOND_STAGE="off")
    device = bed.guest.inode(CARD.function)
    bed.inject(Fault.DPC, CARD)
    bed.guest.eventually(lambda: bed.guest.inode(CARD.function) not in {None, device}, "a new device")

    assert bed.wait_for_drivers()
    assert card_works(bed)
    assert closed_recoveries(holdfast, "second_stage") == []


def test_a_card_in_a_slot_of_pciehp_gets_its_second_stage(bed: RecoveryBed, kernel: Kernel) -> None:
    bed.stop_holdfast()
    holdfast, guest = bed.start_holdfast(Mode.PROTECT), bed.guest
    # This driver has no error handlers either. Its module shows that it can reset the card, so pciehp gets the slot.
    load_modules(guest, kernel, "self_reset")
    guest.run(
        "mkdir -p /lib/modules/$(uname -r) && cd /lib/modules/$(uname -r) "
        f"&& cp {kernel.build(MODULES)}/self_reset.ko . && echo self_reset.ko: >> modules.dep "
        f"&& cd /sys/bus/pci/devices/{NO_HANDLERS_FUNCTION} && echo self_reset > driver_override "
        f"&& echo {NO_HANDLERS_FUNCTION} > driver/unbind && echo {NO_HANDLERS_FUNCTION} > /sys/bus/pci/drivers_probe"
    )
    holdfast.kill("fabric", signal.SIGTERM)  # only a takeover has that risk
    holdfast.start("fabric")
    holdfast.wait_for_slots(Card.NIC.port)
    assert "=driver-resets" in holdfast.port_reports()[CARD.port]
    assert CARD.port in guest.pciehp_ports()
    bed.inject(Fault.FATAL, CARD)
    (result,) = guest.eventually(lambda: closed_recoveries(holdfast, "second_stage"), "the second stage")

    assert [result["verdicts"][function] for function in FUNCTIONS] == ["rebound", "rebound"]
    assert [guest.driver(function) for function in FUNCTIONS] == ["slow_card", "self_reset"]
    assert card_works(bed)

"""Mode protect on a real kernel: devices in use keep their drivers through the kernel's own recoveries.

`ROUNDS=20` repeats the recovery in a slot without presence pins, and that of a card that is not ready. `pytest -s`
shows the counts.
"""

import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any, Final

import pytest

from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode

from .card_reads import record_reads, run_in_a_loop
from .holdfast import Holdfast
from .kernels import Kernel
from .packages import UnavailableError
from .recovery.bed import RecoveryBed, boot_recovery_bed
from .recovery.model import PORTS, Card, Fault, Outcome

ROUNDS: Final = int(os.environ.get("ROUNDS", "1"))
pytestmark = pytest.mark.timeout(900)
# Slots return to pciehp after 15 s without hotplug or the fabric.
SETTINGS: Final = {"HOLDFAST_ALLOWED_S": "12", "HOLDFAST_GRACE_S": "3", "HOLDFAST_OWNER_S": "12"}
DEVICES: Final = "/sys/bus/pci/devices"


@pytest.fixture(scope="module")
def get_bed(kernel: Kernel, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[], RecoveryBed]]:
    """A function that returns the shared guest. Only a reboot ends lockdown, so a guest under lockdown is replaced."""
    bed: RecoveryBed | None = None

    def get() -> RecoveryBed:
        nonlocal bed
        if bed is None or bed.guest.is_locked_down():
            booted.close()
            try:
                bed = booted.enter_context(boot_recovery_bed(kernel, tmp_path_factory.mktemp("bed")))
            except UnavailableError as missing:
                pytest.skip(str(missing))
        return bed

    with ExitStack() as booted:
        yield get


@pytest.fixture
def bed(get_bed: Callable[[], RecoveryBed]) -> RecoveryBed:
    bed = get_bed()
    bed.configure(driver_delay_s=6)
    return bed


@pytest.fixture
def holdfast(bed: RecoveryBed) -> Holdfast:
    return bed.ensure_holdfast(Mode.PROTECT)


def damaged(outcomes: dict[Card, Outcome]) -> dict[Card, str]:
    return {card: str(outcome) for card, outcome in outcomes.items() if not outcome.intact}


def events(holdfast: Holdfast, card: Card, event_type: EventType) -> list[dict[str, Any]]:
    return [event for event in holdfast.run_json("history", card.port) if event["what"] == event_type]


def port_status(holdfast: Holdfast, card: Card) -> dict[str, Any]:
    return next(row for row in holdfast.run_json("status")[0]["ports"] if row["port"] == card.port)


@pytest.mark.timeout(900 + 60 * ROUNDS)
@pytest.mark.usefixtures("holdfast")
def test_p3_a_card_without_presence_pins_is_kept_through_a_slow_recovery(bed: RecoveryBed) -> None:
    """This test comes first, so that Holdfast has not seen the slot with pins."""
    card = Card.SLOW
    # In their first recovery, the emulated services can be too slow to read a slot during Detect.
    assert damaged(bed.run_fault(Fault.DPC, Card.NIC)) == {}
    # Detect spans several polls of the slot, and still ends before the kernel gives up on the link.
    with bed.ltssm_presence(contained_s=2, detect_s=0.7):
        outcomes = [bed.run_fault(Fault.DPC, card)[card] for _ in range(ROUNDS)]

    kept = sum(outcome.intact for outcome in outcomes)
    print(f"\nkept {kept} of {ROUNDS}")  # noqa: T201 - shown by pytest -s
    assert kept == ROUNDS, [str(outcome) for outcome in outcomes]
    assert [outcome.recovery for outcome in outcomes] == ["successful"] * ROUNDS


def test_p3_three_cards_in_use_keep_their_drivers_through_dpc(bed: RecoveryBed, holdfast: Holdfast) -> None:
    earlier = len(holdfast.run_json("history", Card.SLOW.port))
    failures = holdfast.run("history", "--failed")
    outcomes = bed.run_fault(Fault.DPC)

    assert damaged(outcomes) == {}
    assert [call.partition("(")[0] for call in outcomes[Card.SLOW].callbacks] == [
        "error_detected",
        "slot_reset",
        "resume",
    ]

    def count_new_events() -> Counter[str]:
        history = holdfast.run_json("history", Card.SLOW.port)[earlier:]
        return Counter(event["what"] for event in history if event.get("cause") != "slot")

    once = (
        EventType.CONTAINMENT_ENTERED,
        EventType.CONTAINMENT_RELEASED,
        EventType.LEASE_OPENED,
        EventType.RECOVERY_CLOSED,
    )
    # Two services publish these, so any of them may be the last to be stored.
    bed.guest.eventually(lambda: count_new_events().keys() >= {*once}, "the events of the recovery")
    counts = count_new_events()
    assert [counts[event_type] for event_type in once] == [1] * len(once), holdfast.run_json("history", Card.SLOW.port)
    assert holdfast.run("history", "--failed") == failures


def test_p4_p8_a_card_pulled_during_a_recovery_is_removed_and_the_next_comes_up(
    bed: RecoveryBed, holdfast: Holdfast
) -> None:
    card, device = Card.SLOW, bed.guest.inode(Card.SLOW.function)
    removals = len(events(holdfast, card, EventType.DEVICE_REMOVED))
    failures = holdfast.run("history", card.port, "--failed")[1].count("removed")
    bed.inject(Fault.DPC, card)
    bed.links.act("pull", card.port)
    bed.guest.eventually(lambda: card.function not in bed.guest.functions(), "the removal")
    bed.guest.eventually(lambda: "disappeared" in port_status(holdfast, card)["reason"], "the report of the lost card")
    bed.wait_for_recoveries()
    bed.links.act("restore", card.port)
    assert bed.wait_for_drivers(card)

    assert bed.guest.inode(card.function) not in {None, device}
    assert len(events(holdfast, card, EventType.DEVICE_REMOVED)) == removals + 1
    assert (failed := holdfast.run("history", card.port, "--failed")[1]).count("removed") > failures, failed
    holdfast.wait_for_slots(*PORTS)


def contain(bed: RecoveryBed, _holdfast: Holdfast, card: Card) -> None:
    """Recover the card without its workload, which reads config space too."""
    device = bed.guest.inode(card.function)
    bed.inject(Fault.DPC, card)
    bed.guest.eventually(bed.recovery_threads, "the recovery")
    bed.guest.eventually(lambda: time.sleep(1) or not bed.recovery_threads(), "its end")
    assert bed.guest.inode(card.function) == device


def reset_under_a_hold(bed: RecoveryBed, holdfast: Holdfast, card: Card) -> None:
    with holdfast.hold(card.port, "--drivers", "unbind", "--wait", "60") as hold:
        bed.guest.run(f"setpci -s {card.port} BRIDGE_CONTROL=40:40 && setpci -s {card.port} BRIDGE_CONTROL=0:40")
    assert hold.code == 0, hold.output


@pytest.mark.timeout(900 + 60 * ROUNDS)
@pytest.mark.parametrize("reset", [contain, reset_under_a_hold])
def test_a_card_that_is_not_ready_is_asked_only_for_its_vendor_id(bed: RecoveryBed, holdfast: Holdfast, reset) -> None:
    card, ready_s = Card.SLOW, 10
    bed.configure(driver_delay_s=2)
    bed.links.act(f"ready {ready_s * 1000}", card.port)
    with (
        run_in_a_loop(bed.guest, holdfast, "check", "doctor") as count_runs,
        record_reads(bed.guest, card.function) as reads,
    ):
        earlier_runs = count_runs()
        for _ in range(ROUNDS):
            reset(bed, holdfast, card)
        runs = count_runs() - earlier_runs
        holdfast.run("doctor")
    bed.links.act("ready 0", card.port)

    early = [read for read in reads if read.link_age_s < ready_s]
    wrong = [read for read in early if read.offset + read.length > 4 or read.link_age_s < 0.1]
    print(f"\n{runs} commands; {len(early)} reads while the card was not ready, {len(wrong)} of them forbidden")  # noqa: T201
    assert wrong == []
    assert len(reads) > len(early), "the probes must see the reads of the ready card"


def test_doctor_reports_each_port(holdfast: Holdfast) -> None:
    checks = {check["name"]: check for check in holdfast.run_json("doctor")}
    assert [checks[f"port {port}"]["says"].partition(";")[0] for port in PORTS] == ["protected"] * 3
    assert "pciehp and DPC" in checks
    assert checks["kernel recoveries"]["says"] == "reported by kprobes"
    assert "service aer" not in checks


@pytest.mark.usefixtures("holdfast")
def test_p3_a_bus_reset_through_sysfs_keeps_the_mounted_filesystem(bed: RecoveryBed) -> None:
    directory = f"{DEVICES}/{Card.NVME.function}"
    with bed.in_use(Card.NVME) as outcomes:
        bed.guest.run(f"echo bus > {directory}/reset_method; for _ in 1 2 3 4 5; do echo 1 > {directory}/reset; done")
    bed.guest.run(f"echo default > {directory}/reset_method")
    assert damaged(outcomes) == {}


def test_p4_a_link_drop_without_a_recovery_enumerates_the_card_again(bed: RecoveryBed, holdfast: Holdfast) -> None:
    device, added = bed.guest.inode(Card.NIC.function), len(events(holdfast, Card.NIC, EventType.DEVICE_ADDED))
    bed.links.act("drop", Card.NIC.port)
    bed.guest.eventually(lambda: bed.guest.inode(Card.NIC.function) not in {None, device}, "a new device")
    assert bed.wait_for_drivers(Card.NIC)
    bed.guest.eventually(lambda: events(holdfast, Card.NIC, EventType.DEVICE_ADDED)[added:], "the registration")


def test_a_device_removed_through_sysfs_stays_removed_until_a_rescan(bed: RecoveryBed, holdfast: Holdfast) -> None:
    card = Card.NIC
    removed, added = (
        len(events(holdfast, card, event_type)) for event_type in (EventType.DEVICE_REMOVED, EventType.DEVICE_ADDED)
    )
    bed.guest.run(f"echo 1 > {DEVICES}/{card.function}/remove")
    bed.guest.eventually(lambda: events(holdfast, card, EventType.DEVICE_REMOVED)[removed:], "the removal event")
    time.sleep(3)
    assert card.function not in bed.guest.functions()

    bed.guest.run("echo 1 > /sys/bus/pci/rescan")
    bed.guest.eventually(lambda: events(holdfast, card, EventType.DEVICE_ADDED)[added:], "the registration")


def test_hold_and_reset_keep_the_device_and_the_protection(bed: RecoveryBed, holdfast: Holdfast) -> None:
    card, device = Card.NIC, bed.guest.inode(Card.NIC.function)
    bed.guest.run(f"ip link set $(ls {DEVICES}/{card.function}/net) down")
    with holdfast.hold(card.port, "--drivers", "unbind") as hold:
        bed.links.act("drop", card.port)
        time.sleep(2)
    assert hold.code == 0, hold.output
    code, output = holdfast.run("reset", card.function, "--method", "bus", "--yes")
    assert code == 0, output
    time.sleep(2)
    assert (bed.guest.inode(card.function), bed.guest.driver(card.function)) == (device, "e1000e")
    assert bed.pciehp_ports() == set()


@pytest.mark.parametrize("failure", ["killed", "frozen"])
@pytest.mark.parametrize("service", ["hotplug", "fabric", "kernel", "coordinator"])
def test_a_service_that_fails_during_a_recovery_costs_no_card_and_no_hotplug(
    bed: RecoveryBed, service: str, failure: str
) -> None:
    holdfast = bed.ensure_holdfast(Mode.PROTECT, **SETTINGS)
    drives_slots = service in {"hotplug", "fabric"}
    bed.configure(driver_delay_s=20 if drives_slots else 6)  # the recovery outlasts the heartbeat timeout
    with bed.in_use() as outcomes:
        bed.inject(Fault.DPC)
        time.sleep(0.5)
        if failure == "killed":
            holdfast.kill(service, signal.SIGKILL)
        else:
            holdfast.freeze(service)
    assert damaged(outcomes) == {}

    if drives_slots:
        bed.guest.eventually(lambda: bed.pciehp_ports() == set(PORTS), "the return of the slots to pciehp")
    kept = bed.guest.inode(Card.NVME.function), bed.guest.inode(Card.SLOW.function)
    bed.links.act("pull", Card.NIC.port)
    bed.guest.eventually(lambda: Card.NIC.function not in bed.guest.functions(), "the removal of a pulled card")
    bed.links.act("seat", Card.NIC.port)
    assert bed.wait_for_drivers(Card.NIC)

    if failure == "killed":
        holdfast.start(service)
    else:
        holdfast.thaw(service)
    bed.guest.eventually(lambda: not bed.pciehp_ports(), "the protection of the slots")
    time.sleep(3)
    assert (bed.guest.inode(Card.NVME.function), bed.guest.inode(Card.SLOW.function)) == kept


def test_p4_a_card_that_is_reset_while_the_fabric_is_dead_is_enumerated_again(bed: RecoveryBed) -> None:
    holdfast = bed.ensure_holdfast(Mode.PROTECT, **SETTINGS)
    device = bed.guest.inode(Card.NIC.function)
    holdfast.kill("fabric", signal.SIGKILL)
    bed.links.act("drop", Card.NIC.port)
    bed.guest.eventually(lambda: bed.guest.inode(Card.NIC.function) not in {None, device}, "a new device")
    assert bed.wait_for_drivers(Card.NIC)
    holdfast.start("fabric")


def test_without_tracefs_recoveries_are_inferred_and_no_card_is_lost(bed: RecoveryBed) -> None:
    bed.stop_holdfast()
    bed.guest.run("for place in tracing debug; do /run/busybox mount -t tmpfs none /sys/kernel/$place; done")
    try:
        holdfast = bed.start_holdfast(Mode.PROTECT)
        checks = {check["name"]: check for check in holdfast.run_json("doctor")}
        assert "inferred from kernel threads" in checks["kernel recoveries"]["says"]
        assert damaged(bed.run_fault(Fault.DPC)) == {}
    finally:
        bed.stop_holdfast()
        bed.guest.run("/run/busybox umount /sys/kernel/tracing /sys/kernel/debug")


def test_under_lockdown_recoveries_resets_and_holds_keep_the_card(bed: RecoveryBed) -> None:
    """This test comes last, because a test after it needs a new guest."""
    bed.stop_holdfast()
    bed.guest.lock_down()
    holdfast, card = bed.start_holdfast(Mode.PROTECT), Card.NIC
    assert damaged(bed.run_fault(Fault.DPC)) == {}
    holdfast.wait_for_slots(*PORTS)
    device = bed.guest.inode(card.function)
    bed.guest.run(f"ip link set $(ls {DEVICES}/{card.function}/net) down")

    for refused in (
        ("reset", card.function, "--method", "bus", "--yes"),
        ("hold", card.port, "--drivers", "keep", "true"),
    ):
        code, output = holdfast.run(*refused)
        assert (code != 0, "lockdown" in output) == (True, True), output
    code, output = holdfast.run("reset", card.function, "--method", "kernel", "--yes")
    assert code == 0, output
    assert (bed.guest.inode(card.function), bed.guest.driver(card.function)) == (device, "e1000e")

    holdfast.wait_for_slots(*PORTS)
    with holdfast.hold(card.port, "--drivers", "unbind", "--override", "surprise-down") as hold:
        bed.links.act("drop", card.port)
        time.sleep(2)
    assert hold.code == 0, hold.output
    assert bed.wait_for_drivers(card)
    assert bed.guest.inode(card.function) not in {None, device}
    holdfast.wait_for_slots(*PORTS)

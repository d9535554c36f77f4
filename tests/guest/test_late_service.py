"""Failed recoveries while the kernel service is frozen, killed or starved: each is recorded once, and repaired."""

import contextlib
import os
import random
import time

import pytest

from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import Mode

from .packages import UnavailableError
from .recovery.bed import boot_recovery_bed
from .recovery.model import NO_HANDLERS_FUNCTION, Card, Fault

pytestmark = pytest.mark.timeout(600)
ROUNDS = int(os.environ.get("ROUNDS", "3"))
CARD = Card.SLOW
CAUSE_BY_FAULT = {Fault.DPC: "dpc", Fault.FATAL: "aer_fatal"}


@pytest.fixture(scope="module")
def bed(kernel, tmp_path_factory):
    try:
        with boot_recovery_bed(kernel, tmp_path_factory.mktemp("bed"), two_functions=True) as booted:
            booted.start_holdfast(Mode.PROTECT, HOLDFAST_OWNER_S="20")
            yield booted
    except UnavailableError as missing:
        pytest.skip(str(missing))


@contextlib.contextmanager
def frozen(bed):
    bed.holdfast.freeze("kernel")
    yield
    bed.holdfast.thaw("kernel")


@contextlib.contextmanager
def killed(bed):
    bed.holdfast.kill("kernel")
    yield
    bed.holdfast.start("kernel")


@contextlib.contextmanager
def starved(bed):
    pid = bed.holdfast.pid("kernel")
    bed.guest.run(f"touch /run/busy; chrt --idle -a -p 0 {pid}")
    loops = [bed.guest.start("while [ -e /run/busy ]; do :; done") for _ in range(3)]
    yield
    bed.guest.run(f"rm /run/busy; chrt --other -a -p 0 {pid}")
    for loop in loops:
        loop.wait()


def list_records(bed):
    events = bed.holdfast.run_json("history", CARD.port)
    return [event for event in events if (event["what"], event["service"]) == (EventType.RECOVERY_CLOSED, "kernel")]


def count_failures(bed):
    return bed.guest.dmesg().count("device recovery failed")


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_failed_recovery_is_recorded_once_and_repaired(bed, seed):
    rng = random.Random(seed)  # noqa: S311
    fault, disturb = rng.choice(list(CAUSE_BY_FAULT)), (frozen, killed, starved)[seed % 3]
    bed.configure(driver_delay_s=rng.choice((0, 0.3, 1.5)))
    bed.restore()
    device, records, failures = bed.guest.inode(CARD.function), len(list_records(bed)), count_failures(bed)
    enumerations = bed.guest.dmesg().count("Card present")

    def is_healthy():
        """Return what `status` reports, which may be healthy only after the repair."""
        output = bed.holdfast.run("status")[1]
        # If the service is down for long, pciehp repairs the card. As with Linux alone, the
        # port keeps its error status.
        if "errors are latched" in output and bed.guest.dmesg().count("Card present") > enumerations:
            bed.guest.run(f"setpci -s {CARD.port} ECAP_AER+4.l=ffffffff CAP_EXP+a.w=f")
        if "host lab: healthy" not in output:
            return False
        assert bed.guest.inode(CARD.function) not in {None, device}, output
        return True

    is_fault_first = rng.random() < 0.4
    if is_fault_first:
        bed.inject(fault, CARD)
        time.sleep(rng.uniform(0, 1))
    with disturb(bed):
        if not is_fault_first:
            bed.inject(fault, CARD)
        bed.guest.eventually(lambda: count_failures(bed) > failures, "the kernel's failure")
        time.sleep(rng.uniform(0, 3))
        if rng.random() < 0.5:
            is_healthy()
    bed.guest.eventually(is_healthy, "a healthy host")

    assert [bed.guest.driver(CARD.function), bed.guest.driver(NO_HANDLERS_FUNCTION)] == ["slow_card", "no_handlers"]
    with bed.in_use(CARD, quiet_s=1) as outcomes:
        pass
    assert outcomes[CARD].intact
    assert count_failures(bed) == failures + 1
    (record,) = bed.guest.eventually(lambda: list_records(bed)[records:], "the record")
    assert record["cause"] == CAUSE_BY_FAULT[fault]
    assert "kept" not in record["data"]["verdicts"].values()

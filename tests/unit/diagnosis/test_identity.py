"""A report is about the device, the driver and the program that a line really is from."""

import io
import json

import pytest

from holdfast.services.laboratory.replay.plan import make_replay_plans
from holdfast.shared.diagnosis import classify_line
from holdfast.shared.kernel_log import read_logs
from tests.unit.diagnosis.logged_cases import diagnose_text

GPU, PORT = "0000:3b:00.0", "pcieport 0000:3a:00.0"
LOST = "NVRM: Xid (PCI:0000:3b:00): 79, pid=1, GPU has fallen off the bus."
PULLED = f"{PORT}: pciehp: Slot(7): Card not present"
INSERTED = f"{PORT}: pciehp: Slot(7): Card present", f"{PORT}: pciehp: Slot(7): Link Up"


def found(ids="10de:2330", class_code="030200"):
    return f"pci {GPU}: [{ids}] type 00 class 0x{class_code}"


def stamp(*lines, step_s=100):
    return "".join(f"[{step_s * number:12.6f}] {line}\n" for number, line in enumerate(lines, start=1))


def status_of(*lines, step_s=100):
    return next(item for item in diagnose_text(stamp(*lines, step_s=step_s)).functions if item.name == GPU)


NO_RETURNS = [
    found(class_code="ffffff"),
    found(class_code="000000"),
    found("1000:02b2", "088000"),
    found("1000:c030", "060400"),
    found("144d:a824", "010802"),
]


@pytest.mark.parametrize("before", [(), (found(),)], ids=["excerpt", "whole"])
@pytest.mark.parametrize("enumeration", NO_RETURNS)
def test_only_the_same_device_is_back(before, enumeration):
    assert status_of(*before, LOST, enumeration).state == "failed"
    assert status_of(*before, LOST, enumeration, found()).state == "recovered"


def test_another_model_is_no_return():
    assert status_of(found(), LOST, found("10de:20b2")).state == "failed"


def test_a_card_of_the_same_class_replaces_a_removed_one():
    assert status_of(found(), PULLED, *INSERTED, found("10de:20b2"), step_s=1).state == "recovered"


@pytest.mark.parametrize("class_code", ["120000", "000000"])
def test_a_card_of_another_class_does_not(class_code):
    status = status_of(found(), PULLED, *INSERTED, found("10ee:5004", class_code), step_s=1)
    assert (status.state, status.was_removed) == ("unknown", True)
    assert "another device has its address" in status.summary


def test_the_failure_of_the_new_device_is_seen_and_so_is_its_return():
    drive = found("144d:a824", "010802")
    lines = found(), PULLED, *INSERTED, drive, f"nvme {GPU}: not ready 65535ms after FLR; giving up"
    assert status_of(*lines).state == "failed"
    assert status_of(*lines, drive).state == "recovered"


def test_another_kind_of_device_that_works_does_not_revive_a_lost_one():
    drive = (
        found("144d:a824", "010802"),
        f"nvme nvme0: pci function {GPU}",
        "nvme nvme0: 8/0/0 default/read/poll queues",
    )
    assert status_of(found(), LOST, *drive).state == "failed"


ERROR = "nvme 0000:17:00.0: Unable to change power state from D3cold to D0, device inaccessible"
FOUND = "pci 0000:17:00.0: [144d:a824] type 00 class 0x010802\n"


@pytest.mark.parametrize(
    "form",
    [
        "Feb 11 09:41:27 host1 {tag}: {message}",
        "2027-02-11T09:41:27.123456+01:00 host1 {tag}: {message}",
        "[ 4321.123456] host1 {tag}: {message}",
    ],
)
@pytest.mark.parametrize("tag", ["vm-manager[3310]", "libvirtd", "(udev-worker)[71]", "/usr/bin/agent[9]"])
@pytest.mark.parametrize("message", [ERROR, "lookup of Device 0000:17:01.2 not found: could not open it"])
def test_a_line_with_the_tag_of_a_program_is_no_message_of_a_driver(form, tag, message):
    boot = form.format(tag="kernel", message=FOUND) * 5
    assert not diagnose_text(boot + form.format(tag=tag, message=message)).functions
    assert diagnose_text(boot + form.format(tag="kernel", message=ERROR)).functions


@pytest.mark.parametrize("transport", ["kernel", "syslog", "stdout"])
def test_only_the_kernels_records_of_a_journal_count(transport):
    record = {"__CURSOR": "s=1", "__MONOTONIC_TIMESTAMP": "9000000", "_TRANSPORT": transport, "MESSAGE": ERROR}
    for text in (json.dumps(record), "\n".join(f"{key}={value}" for key, value in record.items())):
        assert bool(diagnose_text(f"{stamp(found(), step_s=1)}{text}\n").functions) is (transport == "kernel")


def test_a_programs_record_does_not_hide_the_next_one_of_the_kernel():
    records = {"_TRANSPORT": "journal", "MESSAGE": "Started."}, {"MESSAGE": ERROR, "_TRANSPORT": "kernel"}
    assert diagnose_text("".join(json.dumps(record, indent="\t") + "\n" for record in records)).functions


def report(driver):
    return (
        f"{PORT}: AER: Uncorrectable (Non-Fatal) error message received from {GPU}",
        f"{driver} {GPU}: PCIe Bus Error: severity=Uncorrectable (Non-Fatal), type=Transaction Layer, (Requester ID)",
        f"{driver} {GPU}:   device [8086:10fb] error status/mask=00100000/00000000",
    )


@pytest.mark.parametrize("earlier", [(), ("ixgbe",), ("vfio-pci", "ixgbe"), ("ixgbe", "vfio-pci")])
@pytest.mark.parametrize("driver", ["ixgbe", "vfio-pci", "pci"])
@pytest.mark.parametrize("later", [(), ("igb_uio",)])
def test_a_report_names_the_driver_of_that_time(earlier, driver, later):
    before, after = ([f"{name} {GPU}: enabling device (0140 -> 0142)" for name in names] for names in (earlier, later))
    status = status_of(*before, *report(driver), *after, step_s=0.01)
    assert status.driver == driver
    assert status.summary.startswith(f"{GPU}:" if driver == "pci" else f"{GPU} ({driver}):")


def test_a_drive_that_was_passed_through_loses_its_name():
    status = status_of(f"nvme nvme0: pci function {GPU}", *report("vfio-pci"), step_s=0.01)
    assert status.summary.startswith(f"{GPU} (vfio-pci):")


@pytest.mark.parametrize("press", ["Button press: will power off in 5 sec", "Attention button pressed"])
@pytest.mark.parametrize(
    "next_card", [(), INSERTED, (PULLED, *INSERTED), (f"{PORT}: pciehp: Slot(7): Attention button pressed", *INSERTED)]
)
def test_an_orderly_removal_is_not_replayed(press, next_card):
    text = stamp(found(), f"{PORT}: pciehp: Slot(7): {press}", *next_card)
    (log,) = read_logs(io.BytesIO(text.encode()), "log", classify_line)
    assert not make_replay_plans(log)


def test_a_power_fault_after_a_button_press_is_replayed():
    slot = f"{PORT}: pciehp: Slot(7):"
    text = stamp(found(), f"{slot} Button press: will power on in 5 sec", f"{slot} Power fault", step_s=5)
    (log,) = read_logs(io.BytesIO(text.encode()), "log", classify_line)
    assert make_replay_plans(log)

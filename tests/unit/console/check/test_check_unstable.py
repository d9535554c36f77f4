"""Without the services, `check` finds a card that keeps failing in the kernel's log and counters."""

from datetime import datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from holdfast.services.console.check import error_scan
from tests.unit.console.audit.audit_images import DRIVE, PORT, drive
from tests.unit.console.check.check_runner import BOOT, check

OK, WARNING = 0, 1
RECOVERED = f"pcieport {PORT}: AER: device recovery successful"
FATAL = (
    f"pcieport {PORT}: AER: Uncorrectable (Fatal) error message received from {DRIVE}",
    f"nvme {DRIVE}: AER: PCIe Bus Error: severity=Uncorrectable (Fatal), type=Inaccessible, (Unregistered Agent ID)",
    f"pcieport {PORT}: AER: Root Port link has been reset (0)",
    RECOVERED,
)
CONTAINED = (f"pcieport {PORT}: DPC: containment event, status:0x1f05 source:0x0100", RECOVERED)
FOUND = f"pci {DRIVE}: [144d:a808] type 00 class 0x010802"
DROPPED = (f"pcieport {PORT}: pciehp: Slot(41): Link Down", f"pcieport {PORT}: pciehp: Slot(41): Link Up", FOUND)
INJECTED = (f"pcieport {PORT}: aer_inject: Injecting errors 00000000/00040000 into device {DRIVE}", *FATAL)
TRIGGERED = (f"pcieport {PORT}: DPC: containment event, status:0x1f27 source:0x0000", RECOVERED)
CORRECTED = (
    f"nvme {DRIVE}: PCIe Bus Error: severity=Correctable, type=Physical Layer, (Receiver ID)",
    f"nvme {DRIVE}:   device [144d:a808] error status/mask=00000001/0000e000",
    f"nvme {DRIVE}:    [ 0] RxErr                  (First)",
)


@pytest.fixture
def check_at(host, tree, monkeypatch):
    """A function that checks the host at an uptime, with outages that began at 1000 s, `every_s` apart."""
    directory = Path(tree(drive())) / str(DRIVE)
    monkeypatch.setattr(error_scan, "SETTINGS_FILE", host / "holdfast.conf")

    def run(uptime_s, *outages, every_s=60, correctable=0, advisory=0):
        lines = (
            f"[{1000 + number * every_s + step / 10:12.6f}] {line}\n"
            for number, outage in enumerate(outages)
            for step, line in enumerate(outage)
        )
        (host / "dmesg.txt").write_text(BOOT + "".join(lines))
        counters = f"RxErr {correctable}\nNonFatalErr {advisory}\nTOTAL_ERR_COR {correctable + advisory}\n"
        (directory / "aer_dev_correctable").write_text(counters)
        monkeypatch.setattr(error_scan, "time", SimpleNamespace(monotonic=lambda: uptime_s))
        return check("--for", "nagios")[:2]

    return run


def test_third_outage_in_an_hour_is_reported_until_the_first_is_an_hour_old(check_at):
    assert check_at(2000, FATAL, CONTAINED)[0] == OK
    code, line = check_at(2000, FATAL, CONTAINED, DROPPED)
    assert code == WARNING
    assert "slot 41 has recovered from 1 containment, 1 fatal error, 1 link drop in the last 1 h" in line
    assert check_at(4610, FATAL, CONTAINED, DROPPED)[0] == OK


@pytest.mark.parametrize("outage", [INJECTED, TRIGGERED], ids=["aer_inject", "software trigger"])
def test_injected_errors_do_not_count(check_at, outage):
    assert check_at(2000, *[outage] * 4)[0] == OK


def test_containment_that_pciehp_also_handles_counts_once(check_at):
    assert check_at(2000, (*CONTAINED, *DROPPED), (CONTAINED[0], *DROPPED))[0] == OK


def test_card_that_was_away_for_long_may_be_a_new_one(check_at):
    assert check_at(2000, FATAL, FATAL, FATAL, DROPPED[:1], DROPPED[1:], FATAL)[0] == OK


def test_latest_of_very_many_outages_are_counted(check_at):
    assert "from 36 fatal errors" in check_at(1000 + 400 * 100 - 50, *[FATAL] * 400, every_s=100)[1]


def test_log_file_is_judged_at_its_end(check_at, host):
    check_at(2000, FATAL, FATAL, FATAL)
    file = host / "dmesg.txt"
    assert check("--for", "nagios", "--log", str(file))[0] == WARNING
    file.write_text(file.read_text() + "[ 9000.0] br0: port 1(veth0) entered forwarding state\n")
    assert check("--for", "nagios", "--log", str(file))[0] == OK


def test_logged_correctable_errors_count_at_the_first_check(check_at):
    assert "had 90 correctable errors in the last 10 min" in check_at(1500, *[CORRECTED] * 90, every_s=5)[1]


def test_counters_count_by_their_growth_within_ten_minutes(check_at):
    assert check_at(5000, correctable=9000)[0] == OK
    assert check_at(5060, correctable=9020, advisory=500)[0] == OK  # 2 per minute at 8 GT/s x4
    assert "had 21 correctable errors" in check_at(5120, correctable=9021, advisory=500)[1]
    assert check_at(5700, correctable=9021, advisory=500)[0] == OK


def test_counter_that_was_reset_or_has_wrapped_raises_no_alarm(check_at, host):
    assert check_at(5000, correctable=2**64 - 5)[0] == OK
    assert check_at(5060, correctable=3)[0] == OK
    (host / "boot_id").write_text("second\n")
    assert check_at(5120, correctable=500)[0] == OK


def test_limits_come_from_the_settings_of_the_package(check_at, host):
    (host / "holdfast.conf").write_text("# HOLDFAST_UNSTABLE_S=1\nHOLDFAST_UNSTABLE_OUTAGES=2\n")
    assert check_at(2000, FATAL, FATAL)[0] == WARNING
    (host / "holdfast.conf").write_text("HOLDFAST_UNSTABLE_OUTAGES=many\n")
    assert "HOLDFAST_UNSTABLE_OUTAGES=many must be from 2 to 1000000000" in check_at(2000)[1]
    (host / "holdfast.conf").write_text("HOLDFAST_UNSTABLE_S=99999999999\n")
    assert "HOLDFAST_UNSTABLE_S=99999999999 must be above 0 and at most 3153600000 seconds" in check_at(2000)[1]


def test_correctable_errors_that_have_lasted_for_an_hour_are_counted(check_at):
    assert "correctable errors in the last 10 min" in check_at(4600, *[CORRECTED] * 1200, every_s=3)[1]


def firmware_report(severity):
    fields = (
        f"event severity: {severity}",
        f" Error 0, type: {severity}",
        "  section_type: PCIe error",
        f"  device_id: {DRIVE}",
    )
    return tuple(
        f"{{1}}[Hardware Error]: {field}"
        for field in ("Hardware error from APEI Generic Hardware Error Source: 4", *fields)
    )


def test_errors_that_the_firmware_reports_count(check_at):
    assert "had 90 correctable errors" in check_at(1500, *[firmware_report("corrected")] * 90, every_s=5)[1]
    assert "from 3 fatal errors" in check_at(1500, *[(*firmware_report("fatal"), RECOVERED)] * 3)[1]


def test_the_setting_replaces_the_limit_of_the_link(check_at, host):
    assert check_at(1500, *[CORRECTED] * 30, every_s=5)[0] == WARNING
    (host / "holdfast.conf").write_text("HOLDFAST_UNSTABLE_CORRECTABLE=8\n")
    assert check_at(1500, *[CORRECTED] * 80, every_s=5)[0] == OK
    assert check_at(1500, *[CORRECTED] * 81, every_s=5)[0] == WARNING


def test_the_reports_of_a_card_and_of_its_port_are_not_added_up(check_at):
    at_port = tuple(line.replace(f"nvme {DRIVE}", f"pcieport {PORT}") for line in CORRECTED)
    assert check_at(1500, *[CORRECTED, at_port] * 20, every_s=5)[0] == OK
    assert "had 21 correctable errors" in check_at(1500, *[CORRECTED, at_port] * 21, every_s=5)[1]


NVME_RESET = ("nvme nvme1: I/O 311 QID 9 timeout, reset controller", "nvme nvme1: 48/0/0 default/read/poll queues")


def test_resets_by_the_driver_count_with_the_other_outages(check_at):
    announced = (f"nvme nvme1: pci function {DRIVE}", *NVME_RESET)
    assert check_at(2000, announced, NVME_RESET)[0] == OK
    assert "slot 41 had 1 containment, 2 driver resets in the" in check_at(2000, announced, NVME_RESET, CONTAINED)[1]


def test_controller_that_the_log_does_not_announce(check_at, host, tmp_path):
    file = host / "dmesg.txt"
    assert check_at(2000, *[NVME_RESET] * 3)[0] == OK  # this host has no nvme1
    assert f"WARNING - {DRIVE}: unstable" in check("--for", "nagios", "--log", str(file))[1]  # its only drive
    file.write_text(file.read_text() + "[ 1200.0] nvme 0000:02:00.0: enabling device (0000 -> 0002)\n")
    assert "WARNING - nvme1: unstable" in check("--for", "nagios", "--log", str(file))[1]
    (next(tmp_path.rglob(str(DRIVE))) / "nvme/nvme1").mkdir(parents=True)
    assert f"WARNING - {DRIVE}: unstable" in check_at(2000, *[NVME_RESET] * 3)[1]


def test_link_drops_of_planned_reloads_do_not_count(check_at):
    reloaded = (f"xclmgmt {DRIVE}: icap_download_bitstream_axlf: incoming xclbin: 3f2a", *DROPPED)
    assert check_at(2000, *[reloaded] * 4)[0] == OK
    assert "from 3 link drops" in check_at(2000, DROPPED, reloaded, DROPPED, reloaded, DROPPED)[1]


def check_containments(host, times, stamp):
    file = host / "saved.log"
    file.write_text("".join(f"{stamp(at)}{line}\n" for at in times for line in CONTAINED))
    return check("--for", "nagios", "--log", str(file))[:2]


GERMAN = {3: "Mär", 5: "Mai", 10: "Okt", 12: "Dez"}
STAMPS = {
    "syslog": lambda at: f"{at:%b %e %T} node kernel: ",
    "German syslog": lambda at: f"{GERMAN.get(at.month, f'{at:%b}')} {at:%d %T} node kernel: ",
    "short-iso": lambda at: f"{at:%FT%T}+0000 node kernel: ",
    "short-full": lambda at: f"{at:%a %F %T} UTC node kernel: ",
    "dmesg -T": lambda at: f"[{at:%a %b %e %T %Y}] ",
    "dmesg -H": lambda at: f"[{at:%b%e %H:%M}] ",
}


@pytest.mark.parametrize("count", [250, 270, 2000])
@pytest.mark.usefixtures("check_at")
@pytest.mark.sampled
def test_the_latest_outages_of_a_long_log_file_are_counted(host, count):
    times = (datetime.fromisoformat("2026-06-01") + timedelta(minutes=11 * number) for number in range(count))
    assert "from 6 containments" in check_containments(host, times, STAMPS["short-iso"])[1]


@pytest.mark.parametrize("stamp", STAMPS)
@pytest.mark.parametrize("day", ["2026-05-01", "2026-03-01", "2028-03-01", "2026-08-01", "2027-01-01"])
@pytest.mark.usefixtures("check_at")
def test_outages_that_span_the_end_of_a_month_are_counted(host, stamp, day):
    times = [datetime.fromisoformat(day) + timedelta(minutes=minutes) for minutes in (-15, -5, 5)]
    assert "from 3 containments" in check_containments(host, times, STAMPS[stamp])[1]


@pytest.mark.parametrize("stamp", sorted(STAMPS.keys() - {"German syslog"}))
@pytest.mark.parametrize("days", [("01-15", "02-15", "03-15"), ("03-30", "03-30", "04-01")])
@pytest.mark.usefixtures("check_at")
def test_outages_in_different_months_are_not_added_up(host, stamp, days):
    clock = ("23:40", "23:50", "23:55" if days[2] == "03-15" else "00:05")
    times = (datetime.fromisoformat(f"2026-{day}T{time}") for day, time in zip(days, clock, strict=True))
    assert check_containments(host, times, STAMPS[stamp])[0] == OK


@pytest.mark.parametrize("name", ["a|b.log", "saved.log"], ids=["in a file name", "in a log line"])
@pytest.mark.usefixtures("check_at")
def test_foreign_text_does_not_begin_the_performance_data(host, name):
    (host / "saved.log").write_text(f"{BOOT}[ 900.0] acme {DRIVE}: admin queue timeout a|b\n")
    says, _, data = check("--for", "nagios", "--log", str(host / name))[1].partition("|")
    assert ("a/b" in says, "|" in data) == (True, False), says

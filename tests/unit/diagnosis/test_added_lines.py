"""No limit of the parser, and no unrelated or repeated line, improves the verdict of `explain` or `check`."""

import io
import re
import tarfile
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast.shared.diagnosis import classify_line, diagnose, list_losses
from holdfast.shared.diagnosis.live import LiveDiagnosis
from holdfast.shared.health_rules.findings import FindingSeverity
from holdfast.shared.health_rules.losses import Binding
from holdfast.shared.kernel_log import _source, _store, read_logs
from holdfast.shared.protocol.log_diagnosis import DiagnoseLog, LogEpisode
from tests.unit.diagnosis.log_lines import BANNER, CARD, FINE, FOUND, LINK_DOWN, LINK_UP, NIC_LOST, PORT, PRESENT
from tests.unit.diagnosis.logged_cases import CASES, diagnose_text

DRIVER = f"acme {CARD}"
BOOT = ((0.0, BANNER), (1.0, FOUND), (5.0, f"{DRIVER}: firmware 1.2"))
UNRELATED = (
    'audit: type=1400 audit({0}): apparmor="ALLOWED"',
    "nfs: server files{0} not responding, timed out",
    "veth{0}x: failed to set the MTU, error -22",
    "usb 1-4: device descriptor read/{0}, error -110",
    "ixgbe 0000:fe:1f.0: VF {0} requested invalid vlan, failed -22",
    "pcieport 0000:fe:1e",
)
SEVERITIES = (None, FindingSeverity.WARNING, FindingSeverity.UNKNOWN, FindingSeverity.ERROR)
STAMPED = re.compile(r"\[ *(\d+\.\d{6})\] (.*)")


def render(lines):
    return "".join(f"[{at:12.6f}] {text}\n" for at, text in lines)


def judge(lines):
    """Return whether `explain` finds anything, and the rank of the worst finding of `check`."""
    (log,) = read_logs(io.BytesIO(render(lines).encode()), "some.log", classify_line)
    losses = list_losses(log, lambda _: Binding(is_essential=True, is_known=True), {}, is_one_boot=False).values()
    diagnosis = diagnose(log)
    has_problem = any(item.is_problem for item in diagnosis.incidents) or "state is unknown." in diagnosis.summary
    return has_problem, max((SEVERITIES.index(loss and loss.severity) for loss in losses), default=0)


def assert_no_better(changed, original):
    assert all(after >= before for after, before in zip(changed, original, strict=True)), (changed, original)


def read_case(log):
    matches = [STAMPED.fullmatch(line) for line in log.splitlines()]
    return [(float(match[1]), match[2]) for match in matches] if all(matches) else None


LOGS = [lines for case in CASES.values() if (lines := read_case(case.log))]


@pytest.mark.system
@pytest.mark.timeout(900)
@given(st.data())
@settings(max_examples=50, deadline=None)
def test_unrelated_or_repeated_lines_never_improve_a_verdict(data):
    """The log is too long for an excerpt from the start, and the new lines are within its time."""
    lines = data.draw(st.sampled_from(LOGS))
    padding = [(lines[0][0], "random: crng reseeded")] * 300
    original = judge([*padding, *lines, (lines[-1][0], padding[0][1])])
    positions = data.draw(st.sets(st.integers(0, len(lines) - 1), min_size=1, max_size=3))
    changed = []
    for position, (at, text) in enumerate(lines):
        if position in positions:
            added = data.draw(st.sampled_from((None, *UNRELATED)))
            count = data.draw(st.sampled_from((1, 257, 400, 1400)))
            changed += [(at, text if added is None else added.format(number)) for number in range(count)]
        changed.append((at, text))
    assert_no_better(judge([*padding, *changed, (lines[-1][0], padding[0][1])]), original)


@pytest.mark.parametrize("count", [299, 400, 1400])
def test_an_excerpt_stays_one_if_its_error_is_repeated(count):
    line = (5.0, f"{DRIVER}: filter 1 failed, error -22")
    assert judge([line])[0]
    assert_no_better(judge([line] * count), judge([line]))


ERROR = f"{DRIVER}: ring {{0}} setup failed"
EPISODES = (
    (ERROR,),
    (f"{DRIVER}: filter {{0}} failed, error -22",),
    (f"{DRIVER}: filter {{0}} failed, error -22", ERROR),
    (f"{DRIVER}: PHY {{0}} failed, error -110",),
    (f"{DRIVER}: doorbell {{0}} timed out",),
    (f"{DRIVER}: hcc params 0x1",),
    ("PM: suspend entry (deep)", ERROR),
    ("other: ioctl {0} failed -22",),
    ("other: ioctl {0} failed",),
    ("other 0000:22:00.0: scanning",),
    (f"{PORT}: pciehp: Slot(7): Button press: will power off in 5 sec", LINK_DOWN, PRESENT, LINK_UP, FOUND),
    (LINK_DOWN, PRESENT, LINK_UP, FOUND),
    ("watchdog: BUG: soft lockup - CPU#3 stuck for 22s! [a:7]", " xfs_wait+0x1c/0x40 [xfs]"),
    ("watchdog: BUG: soft lockup - CPU#3 stuck for 22s! [a:7]", " acme_wait+0x1c/0x40 [acme]"),
    (NIC_LOST,),
)


def play(runs):
    """Return a boot with each episode repeated. A run is an episode, a count, and the time before each."""
    lines = list(BOOT)
    for episode, count, pause_s in runs:
        for number in range(count):
            at = lines[-1][0] + pause_s
            lines += [(at, text.format(number)) for text in episode]
    return lines


RUNS = st.tuples(st.sampled_from(EPISODES), st.sampled_from((1, 1, 12)), st.sampled_from((0.01, 1.0, 200.0)))


@pytest.mark.system
@pytest.mark.timeout(900)
@given(st.lists(RUNS, min_size=2, max_size=6))
@settings(max_examples=200, deadline=None)
def test_the_verdict_with_tiny_limits_is_no_better_than_without_limits(runs):
    lines = play(runs)
    with mock.patch.multiple(_store, _MAX_EQUAL_EVENTS=2, _MAX_LATEST_EVENTS=2, _FOLLOWING_EVENTS=5, _MAX_VARIANTS=8):
        limited = judge(lines)
    assert_no_better(limited, judge(lines))


@pytest.mark.parametrize(
    ("harmless", "fault"),
    [(1, 0), (1, 3), (2, 0), (6, 0), (7, 8), (10, 11)],
)
def test_one_fault_amid_a_harmless_flood_is_found(harmless, fault):
    flood = (EPISODES[harmless], 300, 200.0)
    address = (EPISODES[9], 1, 200.0)
    assert judge(play([flood, flood, address])) == judge(play([(EPISODES[harmless], 2, 200.0), address]))
    expected = judge(play([(EPISODES[fault], 1, 200.0), (EPISODES[harmless], 2, 200.0), address]))
    assert expected[0]
    assert_no_better(judge(play([flood, (EPISODES[fault], 1, 200.0), flood, address])), expected)


def test_a_second_pass_reads_each_log_of_an_archive_once():
    late_address = play([(EPISODES[7], 400, 200.0), (EPISODES[8], 1, 200.0), (EPISODES[9], 1, 200.0)])
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for number, lines in enumerate((BOOT, late_address, BOOT, late_address)):
            member, content = tarfile.TarInfo(f"{number}.log"), render(lines).encode()
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    logs = read_logs(io.BytesIO(packed.getvalue()), "some.tar.gz", classify_line)
    assert [diagnose(log).summary == FINE for log in logs] == [True, False, True, False]


def test_a_repeated_field_does_not_split_a_firmware_record():
    fields = (
        "Hardware error from APEI Generic Hardware Error Source: 1", "event severity: fatal", " Error 0, type: fatal",
        "  section_type: PCIe error", *["  port_type: 0, PCIe end point"] * 1100, f"  device_id: {CARD}",
    )  # fmt: skip
    assert CARD in diagnose_text(render((900.0, f"{{1}}[Hardware Error]: {field}") for field in fields)).summary


def test_a_healthy_flood_is_fine_and_its_skipped_lines_are_reported():
    diagnosis = diagnose_text(render(play([(EPISODES[6], 1000, 200.0)])))
    assert (diagnosis.summary, {"only counted" in line.why for line in diagnosis.skipped_lines}) == (FINE, {True})


def test_thousands_of_sources_hide_no_driver_that_shows_its_address_later(monkeypatch):
    monkeypatch.setattr(_store, "_MAX_SERIES", 10)
    noise = (("veth{0}x: ioctl 1 failed",), 400, 200.0)
    assert judge(play([noise, noise, (EPISODES[9], 1, 200.0)])) == (False, 0)
    assert judge(play([noise, (EPISODES[8], 1, 200.0), noise, (EPISODES[9], 1, 200.0)]))[0]


@pytest.mark.parametrize("filler", ["\0" * 5000, "x" * 5000, "x" * (_source._MAX_LINE_CHARS + 9)], ids=len)
def test_a_fault_in_the_lost_end_of_a_long_line_leaves_the_state_unknown(filler):
    quiet = [(900.0, "random: crng reseeded")] * 20
    assert judge([*BOOT, *quiet, (900.0, f"{filler}[  900.000000] {NIC_LOST}"), *quiet])[0]


def test_garbled_lines_do_not_hide_the_cut_of_a_pager():
    cut = (900.0, f"{DRIVER}: a message that is longer than any other one in this log, and ends at the edg>")
    assert "pager" in diagnose_text(render([*BOOT, *[(800.0, UNRELATED[-1])] * 300, cut])).summary


def test_a_flood_right_after_a_fault_does_not_displace_it():
    lines = ((1.0, NIC_LOST), *((1.0, UNRELATED[4].format(number)) for number in range(600)))
    reply = LiveDiagnosis(kernel_drives_ports=True).diagnose_request(DiagnoseLog(lines=lines, episode=LogEpisode()))
    assert CARD in {str(function) for function, _ in reply.findings}

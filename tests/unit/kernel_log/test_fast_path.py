"""The shortcuts that make a long log fast change no result, and its cost depends on its relevant lines alone."""

import io
import re
import tracemalloc
from itertools import islice
from unittest import mock

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from holdfast.services.laboratory.bench.logs import generate_flood, generate_noise
from holdfast.shared.diagnosis import classify_line, diagnose
from holdfast.shared.diagnosis.kinds import _classifier, _silence, _wording
from holdfast.shared.kernel_log import (
    LineParser,
    _line_parser,
    _repeats,
    compile_clues,
    parse_log,
    read_logs,
    strip_timestamp,
)
from holdfast.shared.kernel_log._patterns import _MESSAGE_PATTERNS
from holdfast.shared.kernel_log._reader import _LogReader
from holdfast.shared.kernel_log.resets import FAULT_PATTERNS
from holdfast.shared.text.pasted import clean_line, clean_lines
from tests.unit.diagnosis.logged_cases import CASES
from tests.unit.kernel_log.log_formats import LINE_FORMS, MESSAGES

ASCII = st.characters(min_codepoint=32, max_codepoint=126)
PREFIXES = (
    "", "", "eth0: ", "veth3a: ", "nvme nvme0: ", "nvme0: ", "mpt3sas_cm0: ", "scsi host3: ", "usb 1-2: ", "xdma:map: ",
    "NVRM: ", "NVRM:", "host EEH: ", "mce: [Hardware Error]: ", "pci_bus 0000:03: ", "rockchip-pcie f8000000.pcie: ",
    "thunderbolt 0-1: ", "fpga_manager fpga0: ", "[drm:f [amdgpu]] ", "[qed_mcp:12(eth0)]", "WARNING: ", "a b: ",
    "igb 0000:03:00.0 eth0: ", "pcieport 0000:00:", "mlx5_core mlx5_0: ", "i2c i2c-3: ", "dwc3 a600000.usb: ",
    "pci-host f00.pcie: ", "pci_bus c000:03: ",
)  # fmt: skip
SILENCE_ROWS = [row for rows in _silence.SILENCE_TABLE.values() for row in rows]
PATTERNS = (
    *(pattern for pattern, _, _ in _classifier._list_patterns()),
    *(entry.pattern for entry in _MESSAGE_PATTERNS),
    *FAULT_PATTERNS,
    _classifier._FRAME_REGEX.pattern,
    _classifier._BUILT_IN_FRAME_REGEX.pattern,
    _classifier._HEX_ADDRESS_REGEX.pattern,
    _wording._ERROR_WORDING_REGEX.pattern,
)
REAL_BODIES = sorted({strip_timestamp(line) for case in CASES.values() for line in case.log.splitlines()})
ODD_TEXTS = (
    "-5", "(-110)", "ffffffff", "[  12.500000]", "[T12]", "[", " kernel: ", "kernel - - ", "Linux version 6.1", '","',
    "=3D", "=20", "PRIORITY=3", '"pri": 2', " ", "\t", "\0", "\x1f", ">", "12: ", "> ", "a.log:", "\xe9", "\u0663",
    "x" * 60, "bus 3 device 4 function 0", "bus 3 device 44 function 0", "10:11:12 other kernel:", ": ",
)  # fmt: skip


def mutate(body, position, inserted, length):
    position %= len(body) + 1
    return body[:position] + inserted + body[position + length :]


fragments = st.one_of(
    st.sampled_from(REAL_BODIES),
    st.sampled_from(REAL_BODIES).map(lambda body: body.partition(": ")[2]),
    st.sampled_from(SILENCE_ROWS).map(lambda row: row.message),
    st.sampled_from(ODD_TEXTS),
    st.text(ASCII, max_size=8),
)
whole_bodies = st.tuples(st.sampled_from(PREFIXES), st.lists(fragments, max_size=2).map(" ".join)).map("".join)
bodies = whole_bodies | st.builds(mutate, whole_bodies, st.integers(0), st.sampled_from(ODD_TEXTS), st.integers(0, 30))


def assert_not_dropped(body):
    filtered = LineParser(classify_line).parse(body)
    whole = _line_parser.parse_unfiltered(body, classify_line, is_plain=filtered.is_plain)
    assert msgspec.structs.replace(filtered, has_prefix=_line_parser.has_prefix(filtered, body)) == whole, body


@given(bodies)
@settings(max_examples=1000, deadline=None)
def test_the_prefilter_drops_no_line_that_the_parser_would_use(body):
    assert_not_dropped(body)


@pytest.mark.sampled
@pytest.mark.parametrize("number", range(len(PATTERNS)))
@given(data=st.data())
@settings(max_examples=4, deadline=None, suppress_health_check=list(HealthCheck))
def test_the_prefilter_drops_no_match_of_a_pattern(number, data):
    without_assertions = re.sub(r"\(\?<?[=!]", "(?:|", PATTERNS[number]).replace("$", "").replace("\\b", "")
    text = data.draw(st.from_regex(without_assertions, fullmatch=True, alphabet=ASCII))
    first_word, _, rest = text.partition(": ")

    for prefix in PREFIXES:
        assert_not_dropped(prefix + text)
    for device in (" a0", " 0-1", " 100.pcie", "_cm0"):  # the pattern may begin with the driver's name
        assert_not_dropped(f"{first_word}{device}: {rest}")


@given(bodies)
@settings(max_examples=300, deadline=None)
def test_the_prefilter_of_the_silence_rules_changes_no_rating(body):
    unfiltered = _silence.SilenceRules(_silence.SILENCE_TABLE)
    unfiltered._prefilters = dict.fromkeys(_silence.WordList, lambda _: True)

    assert _silence.rate_silence(body) == unfiltered.rate(body)


@pytest.mark.parametrize("line", ["x\u0663", "x\x1fy", "xa", "ax", "\udc80x1"])
def test_the_prefilter_finds_what_re_would_and_rust_would_not(line):
    assert compile_clues([r"x\d|x\sy|x(?=a)|(?<=a)x"])(line)


@given(st.lists(bodies | st.sampled_from(("<b>", "&amp;", "[0m", "lines 1-9", "--More--", "a\r", "^M")), min_size=1))
def test_lines_are_cleaned_in_a_block_as_they_are_one_by_one(lines):
    assert clean_lines("\n".join(lines) + "\n") == [clean_line(line) for line in lines]


# --- Plain lines ---

HEADS = (
    "[{uptime:12.6f}] ",
    "<4>[{uptime:12.6f}][ T12] ",
    "[{uptime:12.6f}] {host} kernel: ",
    "Jul {day:2d} 21:29:{second:02d} {host} kernel: ",
    "Jul {day:02d} 21:29:{second:02d}.012345 {host} kernel: [{uptime:12.6f}] ",
    "Jul {day:2d} 21:29:{second:02d} {host} sshd[12]: ",
    "2026-07-{day:02d}T21:29:{second:02d},012345+02:00 ",
    "2026-07-{day:02d}T21:29:{second:02d}+0200 {host} kernel: ",
    "[Mon Jul {day:2d} 21:29:{second:02d} 2026] ",
    "{host}: [{uptime:12.6f}] ",
    "{host}.log:[{uptime:12.6f}] ",
    "",
)
heads = st.fixed_dictionaries({
    "uptime": st.sampled_from((1.0, 99.0, 100.0, 101.5, 200.0)),
    "day": st.sampled_from((1, 1, 2, 31)),
    "second": st.integers(0, 59),
    "host": st.sampled_from(("gpu1", "gpu1", "gpu2", "localhost")),
})  # fmt: skip


@st.composite
def logs(draw):
    usual = draw(st.sampled_from(HEADS))
    forms = st.sampled_from((usual,) * 20 + HEADS)
    start = [usual.format(uptime=100, day=1, second=0, host="gpu1") + "ata1: up"] * 12
    texts = bodies | st.sampled_from((*MESSAGES, *ODD_TEXTS))
    lines = st.builds(lambda form, head, body: form.format(**head) + body, forms, heads, texts)
    return "\n".join(start + draw(st.lists(lines | st.just("==> b <=="), max_size=12)))


def read_state(text):
    reader = _LogReader(classify_line)
    log = reader.read([text], "some.log", lambda _: None)
    return log, reader.check_is_log(log), reader._timed_lines, vars(reader._screen_edge), vars(reader._levels)


@given(logs())
@settings(max_examples=500, deadline=None)
def test_a_plain_line_gives_the_same_result_on_the_general_path(text):
    with mock.patch.object(_LogReader, "_try_plain_line", return_value=False):
        expected = read_state(text)

    assert read_state(text) == expected


# --- Long logs ---


def as_dmesg(messages, start_s=1.0):
    return "".join(f"[{start_s + number / 1000:12.6f}] {message}\n" for number, message in enumerate(messages))


def count_calls(owner, name, text):
    with mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name)) as spy:
        parse_log(text, "some.log", classify_line)
    return spy.call_count


@pytest.mark.parametrize("generate", [generate_noise, generate_flood])
def test_a_longer_log_parses_no_more_lines(generate):
    short, long = (as_dmesg(islice(generate(), count)) for count in (15_000, 30_000))

    parsed = [count_calls(_line_parser, "_match_patterns", text) for text in (short, long)]

    assert parsed[0] == parsed[1]


@pytest.mark.parametrize(
    "form", ["dmesg", "dmesg -T", "dmesg -r", "dmesg --time-format iso", "journalctl -k", "journalctl -o short-iso",
             "journalctl -o short-precise", "journalctl -o short-monotonic", "syslog", "CONFIG_PRINTK_CALLER"],
)  # fmt: skip
def test_the_usual_formats_take_the_short_path(form):
    text = "\n".join(LINE_FORMS[form](number, message) for number, message in enumerate(MESSAGES * 5))

    assert count_calls(_LogReader, "_process_line", text) == 10


def test_the_errors_of_a_source_are_all_read_if_it_shows_a_pci_address():
    errors = [f"xdma:engine_start: transfer {number} failed" for number in range(400)]

    def count_events(*lines):
        log = parse_log(as_dmesg(lines), "some.log", classify_line)
        return len(log.events) + sum(flood.dropped_count for flood in log.floods)

    assert count_events(*errors) == _line_parser.MAX_FOREIGN_ERRORS
    assert count_events(*errors, "xdma_pci 0000:03:00.0: enabling device (0000 -> 0002)") == 401
    assert count_events("xdma_pci 0000:03:00.0: enabling device (0000 -> 0002)", *errors) == 401


@pytest.mark.parametrize("name", sorted(CASES)[::10])
def test_noise_around_a_log_does_not_change_its_findings(name):
    def find(noise):
        lines = CASES[name].log.splitlines()
        diagnosis = diagnose(parse_log("\n".join((*noise, *lines, *noise)), "some.log", classify_line))
        return [(finding.kind, finding.devices) for finding in diagnosis.findings], diagnosis.functions

    noise = list(islice(generate_noise(), 3000))

    assert find(noise) == find(["nothing happens"] * len(noise))


ENDLESS_LOGS = {
    "noise": lambda count: as_dmesg(islice(generate_noise(), count)),
    "flood": lambda count: as_dmesg(islice(generate_flood(), count)),
    "newest first": lambda count: "".join(f"[{count - n:12.6f}] audit: record {n}\n" for n in range(count)),
    "bundle": lambda count: (
        f"Start of NVIDIA bug report\n{'_' * 40}\n/var/log/messages\n" + as_dmesg(f"audit: {n}" for n in range(count))
    ),
    "bundle with journals": lambda count: (
        f"Start of NVIDIA bug report\n{'_' * 40}\n/var/log/messages\n"
        + "".join(
            title + as_dmesg(f"audit: {n}" for n in range(count))
            for title in ("", "journalctl -b -0:\n", f"{'_' * 40}\ndmesg:\n")
        )
    ),
    "errors of other subsystems": lambda count: as_dmesg(f"nfs: request {n} failed" for n in range(count)),
    "reports without a heading": lambda count: as_dmesg(["nvme 0000:03:00.0:    [ 0] RxErr"] * count),
    "firmware record without an end": lambda count: as_dmesg(["mce: [Hardware Error]: events logged"] * count),
    "new names": lambda count: as_dmesg(f"veth{n}: Link is Up" for n in range(count)),
}


@given(st.lists(st.sampled_from("abcd")), st.lists(st.sampled_from("abce")))
def test_a_bundle_drops_the_last_occurrences_that_a_later_section_repeats(earlier, later):
    with mock.patch.object(_repeats, "_MESSAGES_PER_PARTITION", 4):
        bitmap = _repeats.find_repeated(earlier, later, len(earlier) + len(later))

    for index, message in enumerate(earlier):
        assert (bitmap[index // 8] >> index % 8 & 1) == (earlier[index:].count(message) <= later.count(message))


@pytest.mark.system
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", ENDLESS_LOGS)
def test_memory_does_not_grow_with_the_log(kind):
    def measure_peak(count):
        stream = io.BytesIO(ENDLESS_LOGS[kind](count).encode())
        tracemalloc.start()
        try:
            list(read_logs(stream, "some.log", classify_line))
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert measure_peak(120_000) < 1.2 * measure_peak(40_000)

"""Every format in which logs are printed, stored or posted gives the same result as plain dmesg output."""

import gzip
import io
from compression import zstd

import pytest

from holdfast.shared.diagnosis import classify_line, diagnose
from holdfast.shared.files import limits
from holdfast.shared.kernel_log import LogError, read_logs
from holdfast.shared.kernel_log._reader import MAX_LINE_CHARS
from tests.unit.kernel_log.log_formats import FILE_FORMS, LINE_FORMS, MESSAGES, PLAIN


def findings(content: bytes) -> list[tuple[str, str, tuple[str, ...], tuple[str, ...]]]:
    (log,) = read_logs(io.BytesIO(content), "some.log", classify_line)
    return [(item.kind, item.certainty, item.devices, item.details) for item in diagnose(log).findings]


def test_overlong_line_is_truncated_and_reported_and_the_rest_is_read() -> None:
    long = f"[    1.000000] pcieport 0000:00:01.0: {'a ' * MAX_LINE_CHARS}\n"
    (log,) = read_logs(io.BytesIO((long + PLAIN).encode()), "some.log", classify_line)
    assert [(item.line, str(MAX_LINE_CHARS) in item.why) for item in log.broken_lines] == [(1, True)]
    assert len(diagnose(log).findings) == len(findings(PLAIN.encode()))


def test_oversized_compressed_input_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_LOG_BYTES", 5 << 20)
    with pytest.raises(LogError, match=r"some\.log: larger than the limit of 5 MiB"):
        findings(gzip.compress(b"\0" * (6 << 20)))
    assert findings(gzip.compress(PLAIN.encode() + b"x" * (4 << 20)))


@pytest.mark.parametrize("name", ["gzip", "xz", "bzip2", "zstd"])
def test_truncated_compressed_input_is_refused(name):
    with pytest.raises(LogError, match="cut short"):
        findings(FILE_FORMS[name][:-20])


def test_every_frame_of_a_zstd_file_is_read():
    first, second = PLAIN[: len(PLAIN) // 2], PLAIN[len(PLAIN) // 2 :]
    assert findings(zstd.compress(first.encode()) + zstd.compress(second.encode())) == findings(PLAIN.encode())


def test_plain_log_has_the_expected_findings() -> None:
    assert [kind for kind, *_ in findings(PLAIN.encode())] == [
        "recovery_failed",
        "malformed_tlp",
        "link_encryption",
        "not_ready_after_reset",
        "gpu_fell_off_the_bus",
        "card_removed",
    ]


@pytest.mark.parametrize("name", LINE_FORMS)
def test_every_line_prefix_gives_the_same_findings(name: str) -> None:
    content = "\n".join(LINE_FORMS[name](number, message) for number, message in enumerate(MESSAGES)) + "\n"
    assert findings(content.encode()) == findings(PLAIN.encode())


@pytest.mark.parametrize("name", FILE_FORMS)
def test_every_file_encoding_gives_the_same_findings(name: str) -> None:
    assert findings(FILE_FORMS[name]) == findings(PLAIN.encode())

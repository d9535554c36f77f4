import logging
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
import structlog

from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.requests import Level
from holdfast.shared.runtime import LogFormat, configure_logging
from holdfast.shared.runtime.logs import _flood, event_log_level
from holdfast.shared.runtime.logs._flood import MAX_REPEATS_PER_PERIOD, MAX_VALUE_CHARS
from holdfast.shared.runtime.logs._logs import set_log_level
from tests.unit.runtime.log_lines import read_log_lines


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    structlog.reset_defaults()
    root.handlers[:] = handlers
    root.setLevel(level)


def test_a_log_line_is_json_with_the_fixed_keys_first(capfd: pytest.CaptureFixture[str]) -> None:
    configure_logging("fabric")
    structlog.get_logger().info("lease.opened", extra=1, token=7, port="0000:3b:00.0", lease="l1", host="lab")
    (line,) = read_log_lines(capfd)
    assert list(line) == ["at", "level", "service", "event", "host", "port", "lease", "token", "extra", "instance"]
    assert line["service"] == "fabric"


def test_ready_line_has_the_spelling_that_supervisors_match(capfd: pytest.CaptureFixture[str]) -> None:
    configure_logging("fabric")
    structlog.get_logger().info("ready")
    assert '"event":"ready"' in capfd.readouterr().out


def test_lines_below_the_level_are_not_logged(capfd: pytest.CaptureFixture[str]) -> None:
    configure_logging("fabric", Level.WARNING)
    structlog.get_logger().info("quiet")
    structlog.get_logger().warning("loud")
    assert [line["event"] for line in read_log_lines(capfd)] == ["loud"]


def test_a_traceback_is_data_on_the_same_line(capfd: pytest.CaptureFixture[str]) -> None:
    configure_logging("fabric")
    try:
        int("broken")
    except ValueError as error:
        structlog.get_logger().error("crashed", exc_info=error)
    (line,) = read_log_lines(capfd)
    assert line["exception"][0]["exc_type"] == "ValueError"


def test_library_logs_use_the_same_format(capfd: pytest.CaptureFixture[str]) -> None:
    configure_logging("fabric")
    logging.getLogger("asyncio").error("Task exception was never %s", "retrieved")
    logging.getLogger("nats.aio.client").warning("chatter")
    (line,) = read_log_lines(capfd)
    assert (line["event"], line["logger"]) == ("Task exception was never retrieved", "asyncio")


def test_value_that_json_cannot_encode_is_written_as_text(capfd: pytest.CaptureFixture[str]) -> None:
    configure_logging("fabric")
    structlog.get_logger().info("odd", value=object)
    assert "object" in read_log_lines(capfd)[0]["value"]


def test_long_text_is_truncated_and_its_length_given(capfd: pytest.CaptureFixture[str]) -> None:
    configure_logging("fabric")
    structlog.get_logger().warning("malformed message", error="x" * 100_000, subject="y" * MAX_VALUE_CHARS)
    (line,) = read_log_lines(capfd)
    assert line["error"] == "x" * MAX_VALUE_CHARS + "… (100000 characters)"
    assert line["subject"] == "y" * MAX_VALUE_CHARS


def test_repeated_warnings_are_suppressed_and_counted(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    configure_logging("fabric")
    now = 0.0
    monkeypatch.setattr(_flood.time, "monotonic", lambda: now)
    for number in range(1000):
        structlog.get_logger().warning("malformed message", malformed=number)
        structlog.get_logger().info("lease.opened")
    structlog.get_logger().warning("something else")
    now = 61.0
    structlog.get_logger().warning("malformed message", malformed=1000)
    structlog.get_logger().warning("malformed message", malformed=1001)
    logged = read_log_lines(capfd)
    assert Counter(line["event"] for line in logged) == {
        "malformed message": MAX_REPEATS_PER_PERIOD + 2,
        "lease.opened": 1000,
        "something else": 1,
    }
    assert [line.get("unwritten") for line in logged[-2:]] == [1000 - MAX_REPEATS_PER_PERIOD, None]


def test_level_change_applies_to_existing_bound_loggers(
    capfd: pytest.CaptureFixture[str],
) -> None:
    configure_logging("fabric")
    unbound, bound = structlog.get_logger(), structlog.get_logger().bind(host="lab")
    for logger in (unbound, bound):
        logger.info("in use")
        logger.debug("quiet")
    assert set_log_level(Level.DEBUG) is Level.INFO
    for logger in (unbound, bound):
        logger.debug("loud")
    assert set_log_level(Level.ERROR) is Level.DEBUG
    for logger in (unbound, bound):
        logger.warning("quiet again")
    assert [line["event"] for line in read_log_lines(capfd)] == ["in use", "in use", "loud", "loud"]


WRITE = {"verb": "write", "function": "0000:00:02.0", "value": 9, "offset": 344, "width": 2}


def test_json_keeps_register_values_as_numbers_and_adds_them_in_hex(capfd: pytest.CaptureFixture[str]) -> None:
    configure_logging("aer")
    log = structlog.get_logger()
    log.error("error.fatal", status=1 << 18, header=[0x60000080, 1], held_back=3)
    log.info("lease.executed", operations=[WRITE, {"verb": "rescan", "function": "0000:00:02.0", "value": 2}])
    log.info("request", status=404)
    error, executed, other = read_log_lines(capfd)
    assert (error["status"], error["status_hex"]) == (1 << 18, "0x00040000")
    assert error["header_hex"] == ["0x60000080", "0x00000001"]
    assert executed["operations"][0] == WRITE | {"value_hex": "0x0009", "offset_hex": "0x158"}
    assert not {"held_back_hex", "value_hex", "status_hex"} & {*executed["operations"][1], *other}


def test_console_format_is_one_line_with_registers_in_hex(capfd: pytest.CaptureFixture[str]) -> None:
    configure_logging("dpc", log_format=LogFormat.CONSOLE)
    log = structlog.get_logger().bind(host="h", lease="l1", port="0000:00:02.0")
    log.error("containment.entered", status=9, errors=[])
    log.error("containment.entered", status=9, text=["DPC: status:0x0009"])
    log.info("lease.unmasked", row="H2", verdict="restore", because="unchanged")
    assert [line.split(maxsplit=1)[1] for line in capfd.readouterr().out.splitlines()] == [
        "ERROR   dpc         containment.entered  0000:00:02.0 status=0x0009 lease=l1 host=h instance=dpc",
        'ERROR   dpc         containment.entered  0000:00:02.0 text="DPC: status:0x0009" lease=l1 host=h instance=dpc',
        "INFO    dpc         lease.unmasked       0000:00:02.0 because=unchanged lease=l1 host=h instance=dpc",
    ]


def test_console_format_escapes_control_codes_and_prints_tracebacks(capfd: pytest.CaptureFixture[str]) -> None:
    configure_logging("dpc", log_format=LogFormat.CONSOLE)
    structlog.get_logger().warning("a\nb\x1b[2J", why="c\nd\x1b[2J", names=["\x9b"])
    out = capfd.readouterr().out
    assert (out.count("\n"), "\x1b" in out, "\x9b" in out) == (1, False, False)
    structlog.get_logger().error("crashed", exc_info=ValueError("broken"))
    assert capfd.readouterr().out.endswith("\nValueError: broken\n")


def test_console_format_shows_register_writes_only_at_debug(capfd: pytest.CaptureFixture[str]) -> None:
    for level, count in ((Level.INFO, 0), (Level.DEBUG, 1)):
        configure_logging("fabric", level, log_format=LogFormat.CONSOLE)
        structlog.get_logger().info("lease.executed", operations=[WRITE])
        assert capfd.readouterr().out.count("value=0x0009 offset=0x158") == count


@pytest.mark.parametrize(
    ("what", "data", "level"),
    [
        (EventType.ERROR_FATAL, {}, logging.ERROR),
        (EventType.CONTAINMENT_ENTERED, {}, logging.ERROR),
        (EventType.QUARANTINE_ENTERED, {}, logging.ERROR),
        (EventType.ERROR_NONFATAL, {}, logging.WARNING),
        (EventType.RECOVERY_VOTE, {"answered": False}, logging.WARNING),
        (EventType.RECOVERY_VOTE, {"answered": True}, logging.INFO),
        (EventType.RECOVERY_CLOSED, {"verdicts": {"a": "kept", "b": "failed"}}, logging.ERROR),
        (EventType.RECOVERY_CLOSED, {"verdicts": {"a": "removed"}}, logging.WARNING),
        (EventType.RECOVERY_CLOSED, {"verdicts": {"a": "kept"}}, logging.INFO),
    ],
)
def test_level_of_an_event(what: EventType, data: dict[str, Any], level: int) -> None:
    assert event_log_level(what, data) == level


def test_console_format_names_a_reset(capfd):
    configure_logging("fabric", Level.INFO, log_format=LogFormat.CONSOLE)
    structlog.get_logger().info(
        "lease.executed", n=1, operations=[WRITE | {"offset": 0x3E, "mask": 0x40, "value": 0x40}]
    )
    assert 'text="Secondary Bus Reset asserted"' in capfd.readouterr().out

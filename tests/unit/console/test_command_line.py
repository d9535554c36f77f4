"""The behaviour of the CLI that does not need a running service."""

import re
import subprocess
import sys
from datetime import UTC, datetime
from typing import get_args, get_type_hints

import pytest
from click.testing import CliRunner

from holdfast.services.console.app import COMMANDS, DEVELOPMENT_COMMANDS, EXAMPLES, GROUPS, HELP_SECTIONS, app
from holdfast.services.laboratory.stack import up
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.base.version import __version__
from holdfast.shared.history.printing import format_event_verbose
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.runtime import TlsMode
from holdfast.shared.settings.target import Credentials
from holdfast.shared.terminal.output import format_field_value
from tests.docs.blocks import holdfast_invocations

UNREACHABLE_URL = "nats://127.0.0.1:1"  # tcpmux: nothing listens there


def holdfast(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "services.console", *arguments], capture_output=True, text=True, check=False, timeout=30
    )


def test_version_option_prints_the_release() -> None:
    assert holdfast("--version").stdout == f"holdfast {__version__}\n"


@pytest.mark.parametrize(
    "arguments",
    [
        ("status",),
        ("hold", "3b:00.0", "--", "true"),
        ("hold", "3b:00.0", "true", "--", "--flag"),
        pytest.param(("doctor",), marks=pytest.mark.campaign),
        pytest.param(("logs", "r-1"), marks=pytest.mark.campaign),
    ],
)
@pytest.mark.system
def test_unreachable_nats_is_one_error_line_with_the_url(arguments: tuple[str, ...]) -> None:
    result = holdfast(arguments[0], "--nats", UNREACHABLE_URL, *arguments[1:])
    assert result.returncode == ExitCode.UNREACHABLE
    assert result.stdout == ""
    assert result.stderr.startswith("holdfast: ")
    assert UNREACHABLE_URL in result.stderr
    assert len(result.stderr.splitlines()) == 1


@pytest.mark.parametrize(
    "arguments",
    [
        ("status", "--host", "a b"),
        ("status", "--nats", "nonsense"),
        ("status", "--timeout", "0"),
        ("inject",),
        ("inject", "remove"),
        ("inject", "explode", "3b:00.0"),
        ("inject", "error", "3b:00.0", "--header", "1"),
        ("inject", "--file", "/nonexistent", "--nats", UNREACHABLE_URL),
        ("power", "sideways", "3b:00.0"),
        ("reset", "3b:00.0", "--method", "kick"),
        ("hold", "3b:00.0"),
        ("up", "--topology", "/nonexistent"),
        ("no-such-command",),
    ],
)
@pytest.mark.sampled
def test_a_wrong_command_line_is_a_usage_error_without_a_traceback(arguments: tuple[str, ...]) -> None:
    result = holdfast(*arguments)
    assert result.returncode == ExitCode.USAGE
    assert "Traceback" not in result.stderr
    assert result.stderr


def test_the_help_lists_the_commands_and_the_exit_codes() -> None:
    result = holdfast("--help")
    assert result.returncode == 0
    for command in ("up", "status", "topology", "watch", "reset", "hold", "power", "inject", "history",
                    "dump", "doctor", "replay", "demo", "timeline", "logs", "audit", "lease",
                    "quarantine"):  # fmt: skip
        assert f" {command} " in result.stdout
    assert "8 NATS or a service unreachable" in " ".join(result.stdout.split())


def test_every_command_is_under_exactly_one_heading():
    listed = [name for names in HELP_SECTIONS.values() for name in names]
    assert sorted([*listed, *DEVELOPMENT_COMMANDS]) == sorted({name.split()[0] for name in COMMANDS})
    assert {name.split()[0] for name in COMMANDS if " " in name} == set(GROUPS)


@pytest.mark.parametrize("name", COMMANDS)
def test_help_has_a_description_and_examples_and_no_type_names(name):
    result = CliRunner().invoke(app, [*name.split(), "--help"])
    assert result.exit_code == 0
    usage, description, *_ = result.stdout.split("\n\n")
    assert usage.startswith(f"Usage: holdfast {name} [OPTIONS]")
    assert description.startswith("  ")
    assert result.stdout.count("Examples:\n") == 1
    assert not re.search(r"<(str|int|float|path|list)|list\[", result.stdout)


@pytest.mark.parametrize("name", EXAMPLES)
def test_every_example_parses(name):
    for arguments in (
        example for line in EXAMPLES[name] for example in holdfast_invocations(line) if "help" not in example
    ):
        context = app.make_context("holdfast", arguments)
        while hasattr(context.command, "resolve_command"):
            word, subcommand, rest = context.command.resolve_command(context, [*context._protected_args, *context.args])
            context = subcommand.make_context(word, rest, parent=context)


@pytest.mark.parametrize("words", [(), ("hold",), ("lease",), ("lease", "break")])
def test_help_command_is_the_same_as_the_option(words):
    command, option = (CliRunner().invoke(app, line) for line in (["help", *words], [*words, "--help"]))
    assert (command.exit_code, command.stdout) == (0, option.stdout)


@pytest.mark.parametrize(
    "line",
    [
        "leases",
        "keys show keys",
        "quarantine lift slot:1",
        "reset slot:1 --domain",
        "reset slot:1 --despite open",
        "hold slot:1 --quiet-errors -- true",
        "hold slot:1 --despite open true",
    ],
)
def test_a_deleted_name_is_a_usage_error(line):
    result = CliRunner().invoke(app, line.split())
    assert (result.exit_code, "unknown" in result.stderr) == (2, True)


@pytest.mark.parametrize(
    ("arguments", "needless"),
    [
        (("--help",), {"asyncio", "nats", "structlog", "msgpack", "holdfast.shared.pcie", "cryptography"}),
        (("explain", "--help"), {"nats", "holdfast.shared.command", "cryptography"}),
        (
            ("status", "--help"),
            {
                "holdfast.services.laboratory.stack",
                "holdfast.services.console.audit",
                "holdfast.shared.keys",
            },
        ),
    ],
    ids=lambda value: value[0] if isinstance(value, tuple) else "",
)
def test_command_does_not_import_modules_that_it_does_not_need(arguments: tuple[str, ...], needless: set[str]) -> None:
    code = f"""
import sys
from holdfast.services.console.app import app
try: app({list(arguments)!r})
except SystemExit: pass
print(*sys.modules, file=sys.stderr)
"""
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert not needless & set(result.stderr.split())


def test_event_line_shows_service_lease_and_cause() -> None:
    event = Event(
        what=EventType.RECOVERY_STEP, host="lab", port=Address.parse("00:01.0"), service="coordinator", seq=1,
        at=datetime(2026, 1, 1, tzinfo=UTC), lease="r-1", cause="dpc", data={"step": "reset", "waited_s": 0.5},
    )  # fmt: skip
    text = format_event_verbose(event).plain
    assert "0000:00:01.0  recovery.step" in text
    assert text.endswith("  service=coordinator  lease=r-1  cause=dpc  step=reset  waited_s=0.5")


def test_long_value_is_truncated_in_text_output() -> None:
    assert len(format_field_value("x" * 1000)) == 160
    assert format_field_value({"a": (1, Address.parse("00:01.0"))}) == '{"a":[1,"0000:00:01.0"]}'


def test_up_formats_json_lines_and_passes_other_lines_through(capsys: pytest.CaptureFixture[str]) -> None:
    up.print_text_line(
        "fabric", '{"at":"2026-01-01T10:11:12.131415Z","level":"info","event":"ready","host":"lab","n":1}'
    )
    up.print_text_line("aer", "Traceback (most recent call last):")
    up.print_text_line("nats", "[1] 2026/01/01 [INF] Server is ready")
    up.print_text_line("nats", "[1] 2026/01/01 [WRN] slow")
    assert capsys.readouterr().out.splitlines() == [
        "fabric      10:11:12.131 ready  n=1 host=lab",
        "aer         Traceback (most recent call last):",
        "nats        [1] 2026/01/01 [WRN] slow",
    ]


def test_up_with_json_stays_ndjson_whatever_a_service_writes(capsys: pytest.CaptureFixture[str]) -> None:
    up.print_json_line("fabric", '{"event":"ready","service":"fabric"}')
    up.print_json_line("aer", "Traceback")
    assert capsys.readouterr().out.splitlines() == [
        '{"event":"ready","service":"fabric"}',
        '{"service":"aer","event":"Traceback"}',
    ]


# --- Unwritable stdout ---


def run_redirected(redirection: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `holdfast` in a shell that redirects its stdout."""
    line = f'"{sys.executable}" -m services.console "$@" {redirection}'
    return subprocess.run(
        ["bash", "-c", line, "bash", *arguments], stderr=subprocess.PIPE, text=True, check=False, timeout=30
    )


VERBOSE_COMMANDS = (("asyncapi",), ("explain", "shared/examples/03.txt"))


@pytest.mark.parametrize("arguments", VERBOSE_COMMANDS)
def test_full_disk_is_one_error_line(arguments: tuple[str, ...]) -> None:
    result = run_redirected("> /dev/full", *arguments)
    assert result.stderr == "holdfast: standard output cannot be written: No space left on device\n"
    assert result.returncode == ExitCode.USAGE


@pytest.mark.parametrize("arguments", VERBOSE_COMMANDS)
def test_closed_stdout_is_not_an_error(arguments: tuple[str, ...]) -> None:
    result = run_redirected(">&-", *arguments)
    assert (result.returncode, result.stderr) == (ExitCode.OK, "")


@pytest.mark.parametrize("arguments", VERBOSE_COMMANDS)
def test_broken_pipe_exits_like_sigpipe(arguments: tuple[str, ...]) -> None:
    result = run_redirected("| true; exit ${PIPESTATUS[0]}", *arguments)
    assert (result.returncode, result.stderr) == (141, "")


def test_tls_choices_match_the_runtime() -> None:
    """The CLI repeats the choices, because `holdfast --help` must not import the runtime."""
    assert set(get_args(get_type_hints(Credentials)["tls"])) == set(TlsMode)

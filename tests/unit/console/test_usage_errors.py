"""An option works on either side of the command. A wrong command line gets one line with the valid choices."""

import pytest
from click.testing import CliRunner

from holdfast.services.console.app import DEVELOPMENT_COMMANDS, app
from holdfast.shared.base.errors import ExitCode, UsageError
from holdfast.shared.command.connection import CommandRuntime, current_runtime


class Connecting(Exception):
    """Carries the settings with which a command was about to connect."""


class StopAtConnect(CommandRuntime):
    async def connect(self, settings):
        raise Connecting(settings)


def settings_of(line):
    token = current_runtime.set(StopAtConnect())
    try:
        with pytest.raises(Connecting) as raised:
            CliRunner().invoke(app, line.split(), catch_exceptions=False)
    finally:
        current_runtime.reset(token)
    return raised.value.args[0]


@pytest.mark.parametrize("command", ["status", "lease list", "history"])
@pytest.mark.parametrize(
    "layout",
    ["{keys} {command} {rest}", "{keys} {rest} {command}", "{command} {rest} {keys}", "{rest} {command} {keys}"],
)
def test_options_work_before_and_after_the_command(command, layout):
    line = layout.format(
        command=command, keys="--credential a.nk --ca=ca.pem --tls on", rest="--json --host hub --nats=nats://n"
    )
    settings = settings_of(line)
    assert (settings.nats_url, settings.hosts) == ("nats://n", ("hub",)), "`hub` is also the name of a command"
    assert (settings.nats_credential.name, settings.nats_ca.name, settings.tls) == ("a.nk", "ca.pem", "on")


def test_option_between_a_group_and_its_command_works():
    assert settings_of("lease --host a --tls off list").hosts == ("a",)


def test_option_before_the_command_overrides_the_environment(monkeypatch):
    monkeypatch.setenv("HOLDFAST_TLS", "on")
    assert settings_of("--tls off status").tls == "off"


def test_timeout_and_wait_may_be_infinite():
    assert settings_of("hold 3b:00.0 --timeout inf --wait inf -- true")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("stats", "unknown command `stats`; did you mean `status`? Valid names: status, "),
        ("--host a statsu", "unknown command `statsu`"),
        ("--json statsu", "unknown command `statsu`"),
        ("lease list --jsno", "lease list: unknown option"),
        ("lease brake", "did you mean `break`? Valid names: list, show, break"),
        ("status --jsno", "status: unknown option `--jsno`; did you mean `--json`? Valid names: --verbose, "),
        ("--nats x explain", "explain: unknown option `--nats`"),
        ("reset", "DEVICE is missing; usage: holdfast reset [OPTIONS] DEVICE"),
        ("power", "STATE is missing; give one of on, off"),
        ("reset 3b:00.0 --method kick", "--method 'kick': give one of kernel, "),
        ("history --limit 0", "--limit 0: give a whole number of at least 1"),
        ("history --limit many", "--limit 'many': give a whole number of at least 1"),
        ("status a b", "usage: holdfast status [OPTIONS] [DEVICE]"),
        ("status --host", "--host"),
        ("3b:00.0 reset --yes", "wrong order; did you mean `holdfast reset 3b:00.0 --yes`?"),
        ("list lease", "did you mean `holdfast lease list`?"),
        ("quarantine slot:2 release", "did you mean `holdfast quarantine release slot:2`?"),
        ("power slot:42 off --yes", "did you mean `holdfast power off slot:42 --yes`?"),
        ("power --yes slot:42 on", "did you mean `holdfast power --yes on slot:42`?"),
        ("power slot:4 --host node7 off", "STATE 'slot:4': give one of on, off"),
        ("restart 3b:00.0", "did you mean `reset`?"),
        ("power up slot:42", "STATE 'up': give one of on, off"),
        ("log-level debug dpc", "did you mean `holdfast log-level dpc debug`?"),
        ("restart fabric", "to restart the services, run `systemctl restart holdfast.target`"),
    ],
)
def test_parser_error_is_one_line_with_the_valid_choices(line, message):
    result = CliRunner().invoke(app, line.split(), prog_name="holdfast")
    assert result.exit_code == ExitCode.USAGE
    assert (result.stderr.startswith("holdfast: "), result.stderr.count("\n")) == (True, 1)
    assert message in result.stderr


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("inject dpc slot:1 --speed 3", "--speed does not apply to `inject dpc`, which takes --reason, --name"),
        ("inject remove slot:1 --for 1s", "--for does not apply to `inject remove`, which takes --after\n"),
        ("inject link_flap slot:1 --count 2", "--count does not apply"),
        ("inject link_up slot:1 --closed", "--open or --closed does not apply"),
        ("inject --file events.toml --after 1s", "--after does not apply to --file"),
    ],
)
def test_inject_warns_about_an_option_that_the_event_ignores(line, message, monkeypatch, tmp_path):
    (tmp_path / "events.toml").write_text('[[inject]]\nwhat = "remove"\ntarget = "00:01.0"\n')
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("holdfast.services.console.commands.inject.run_and_exit", lambda *_: None)
    result = CliRunner().invoke(app, line.split(), catch_exceptions=False)
    assert (result.exit_code, f"warning: {message}" in result.stderr) == (0, True)


@pytest.mark.parametrize("line", ["reset 3b:00.0", "power off slot:1", "quarantine release slot:1"])
def test_a_setting_requires_yes_without_a_terminal(line, monkeypatch):
    monkeypatch.setenv("HOLDFAST_REQUIRE_YES", "1")
    with pytest.raises(UsageError, match="add --yes; nothing was changed"):
        CliRunner().invoke(app, line.split(), catch_exceptions=False)


@pytest.mark.parametrize("line", DEVELOPMENT_COMMANDS)
def test_unlisted_command_still_works(line):
    *group, name = line.split()
    assert CliRunner().invoke(app, [*group, name, "--help"]).exit_code == 0
    assert f"\n  {name} " not in CliRunner().invoke(app, [*group, "--help"]).stdout


@pytest.mark.parametrize(
    "line", ["--tls=on help reset", "--tls on help reset", "--json help reset", "--host=a help reset"]
)
def test_help_after_an_option_is_not_taken_for_a_device(line):
    assert CliRunner().invoke(app, line.split()).stdout.startswith("Usage: holdfast reset")


@pytest.mark.parametrize(
    ("line", "corrected"),
    [
        ("inject 3b:00.0 dpc --host node7", "inject dpc 3b:00.0 --host node7"),
        ("inject slot:1 link-down", "inject link-down slot:1"),
        ("hold true -- 5e:00.0", "hold [OPTIONS] 5e:00.0 -- true"),
        ("hold ./flash.sh image.bin slot:4", "hold [OPTIONS] slot:4 -- ./flash.sh image.bin"),
        ("keys add alice /tmp/ --hosts node7", "keys add /tmp/ alice --hosts node7"),
        ("keys revoke alice /tmp", "keys revoke /tmp alice"),
    ],
)
def test_swapped_arguments_of_a_command_get_the_corrected_line(line, corrected):
    with pytest.raises(UsageError) as raised:
        CliRunner().invoke(app, line.split(), prog_name="holdfast", catch_exceptions=False)
    assert str(raised.value).endswith(f"did you mean `holdfast {corrected}`?")


def test_an_interface_that_is_named_like_a_program_can_be_held_for_a_tool_that_takes_an_address():
    assert settings_of("hold true -- echo 5e:00.0")

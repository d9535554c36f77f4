"""A remedy names its host, so that it can be pasted anywhere."""

import re
import shlex
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.shared.health.remedies import RemedyTarget
from holdfast.shared.settings.target import DEFAULT_NATS_URL, LOCAL_MODE_HOST_NAME

NOTE = " (log in to host node2 for this)"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("run `holdfast reset 0000:03:00.0`", "run `holdfast reset --host node2 0000:03:00.0`"),
        ("`holdfast audit --fix` clears it", "`holdfast audit --host node2 --fix` clears it"),
        (
            "(`holdfast lease list; holdfast status | less`)",
            "(`holdfast lease list --host node2; holdfast status --host node2 | less`)",
        ),
        ("`umount /a && holdfast reset 03:00.0`", "`umount /a && holdfast reset --host node2 03:00.0`" + NOTE),
        ("/mnt/a`b is busy; see `holdfast lease list`", "/mnt/a`b is busy; see `holdfast lease list --host node2`"),
        (
            "`holdfast hold 5e:00.0 -- tool --host bmc`",
            "`holdfast hold --host node2 5e:00.0 -- tool --host bmc`" + NOTE,
        ),
        (
            "see `holdfast doctor` and `holdfast lease list`",
            "see `holdfast doctor --host node2` and `holdfast lease list --host node2`",
        ),
        ("`holdfast hold 5e:00.0 -- ./load.sh`", "`holdfast hold --host node2 5e:00.0 -- ./load.sh`" + NOTE),
        ("run `holdfast audit --fix --local`", "run `holdfast audit --fix --local`" + NOTE),
        (
            "echo 1 > /sys/bus/pci/devices/0000:00:01.0/rescan",
            "echo 1 > /sys/bus/pci/devices/0000:00:01.0/rescan" + NOTE,
        ),
        ("setpci -s 0000:00:01.0 CAP_EXP+10.w=0", "setpci -s 0000:00:01.0 CAP_EXP+10.w=0" + NOTE),
        ("see `holdfast hosts`", "see `holdfast hosts`"),
        ("`holdfast status --host node1`", "`holdfast status --host node1`"),
    ],
)  # fmt: skip
def test_commands_get_the_host_once(text, expected):
    qualify = RemedyTarget("node2").qualify
    assert qualify(text) == qualify(expected) == expected


PATH_PARTS = (" ", "'", '"', ";", "&& ", "|", "holdfast logs", "holdfast reset", " on this host", " --host x", " -- ")


@given(st.lists(st.sampled_from(PATH_PARTS), max_size=6).map(lambda parts: "/mnt/" + "".join(parts)))
def test_a_path_is_never_rewritten_and_hides_no_command(path):
    def advise(*options):
        reset = shlex.join(("holdfast", "reset", *options, "03:00.0", "--override", path))
        return (
            f"in use: {path} (xfs). Run `umount {shlex.quote(path)} && {reset}`, or add --override {shlex.quote(path)}"
        )

    assert RemedyTarget("node2").qualify(advise()) == advise("--host", "node2") + NOTE


def test_every_command_in_a_message_is_between_backticks():
    """Otherwise it gets no --host. A usage line is not about a host."""
    root = Path(__file__).parents[2]
    bare = re.compile(
        r"(?:(?<!usage):|\b[Rr]un) holdfast (?:audit|doctor|history|hold|lease|logs|power|quarantine|reset|status)"
    )
    files = [
        file for top in ("shared", "services") for kind in ("py", "toml") for file in (root / top).rglob(f"*.{kind}")
    ]
    assert root / "shared/health_rules/register_rules.toml" in files
    assert [file for file in files if bare.search(file.read_text())] == []


@pytest.mark.parametrize(
    ("host", "variable", "is_hub", "named"),
    [
        ("lab", None, False, ""), ("lab", "node1", False, "lab"), ("lab", None, True, "lab"),
        ("node1", "node1", False, "node1"),
    ],
)  # fmt: skip
def test_only_the_simulators_default_host_goes_without_saying(monkeypatch, host, variable, is_hub, named):
    monkeypatch.setattr("os.environ", {"HOLDFAST_HOST": variable} if variable else {})
    assert RemedyTarget.from_connection(host, DEFAULT_NATS_URL, is_hub=is_hub) == RemedyTarget(named)


def test_server_from_the_command_line_is_repeated_without_its_password(monkeypatch):
    monkeypatch.setattr("os.environ", {})
    target = RemedyTarget.from_connection("lab", "nats://ann:secret@127.0.0.1:4333", is_hub=False)
    once = target.qualify("`holdfast doctor`")
    assert once == target.qualify(once) == "`holdfast doctor --nats nats://127.0.0.1:4333`"


def test_escalation_is_local_without_services():
    target = RemedyTarget.from_connection(LOCAL_MODE_HOST_NAME, DEFAULT_NATS_URL, is_hub=False)
    assert target.make_command("reset", "my $drive", "--escalate") == "holdfast reset --local 'my $drive' --escalate"


def test_no_remedy_names_the_global_rescan():
    """It enumerates the cards of every port, also one that is being reset, and can deadlock with a removal."""
    root = Path(__file__).parents[2]
    files = [
        file
        for directory in ("shared", "services", "deploy", "docs")
        for file in (root / directory).rglob("*")
        if file.is_file() and file.suffix != ".pyc"
    ]
    assert root / "shared/diagnosis/findings.toml" in files
    advice = re.compile(rb">\s*/sys/bus/pci/rescan|tee\s+/sys/bus/pci/rescan")
    assert [file for file in files if advice.search(file.read_bytes())] == []

"""A first `make run` that cannot work prints one line, and needs no clean-up. The interpreters here are scripts."""

import shutil
import subprocess

import pytest

from tests.docs.blocks import ROOT

PYTHON = """#!/bin/sh
case "$FAULT $*" in
    old*sys.exit* | no-venv*ensurepip*) exit 1 ;;
    old*print*) echo 3.14 ;;
    *print*) echo 3.15 ;;
    *"-m venv"*) mkdir -p "$3/bin"; cp "$0" "$3/bin/python"; touch "$3/bin/pip" "$3/pyvenv.cfg" ;;
    interrupted*pip*) touch venv/damaged; kill -TERM $PPID ;;
    killed*pip*) touch venv/damaged; kill -KILL $PPID ;;
    *pip*) [ ! -e venv/damaged ] ;;
esac
"""


@pytest.fixture
def make_venv(tmp_path):
    for program in ("cp", "mkdir", "rm", "touch"):
        (tmp_path / program).symlink_to(shutil.which(program))
    (tmp_path / "python3").write_text(PYTHON)
    (tmp_path / "python3").chmod(0o755)

    def run(fault=""):
        command = ("/bin/sh", ROOT / "deploy/make-venv", "python3", "venv", "dev")
        environment = {"PATH": str(tmp_path), "FAULT": fault}
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    return run


@pytest.mark.parametrize(
    ("fault", "advice"),
    [
        ("old", "needs Python 3.15 or newer, but python3 is 3.14"),
        ("old", "-c conda-forge python=3.15. Then add PYTHON=$HOME/python3.15/bin/python3"),
        ("no-venv", "apt-get install python3.15-venv"),
        ("interrupted", "Type the same command again"),
        ("killed", ""),
    ],
)
def test_the_same_command_works_after_a_failure(make_venv, fault, advice):
    failed = make_venv(fault)
    assert failed.returncode != 0
    assert (advice in failed.stderr, failed.stderr.count("\n")) == (True, bool(advice))
    assert make_venv().returncode == 0


def test_a_complete_environment_is_kept(make_venv, tmp_path):
    make_venv()
    (own := tmp_path / "venv/own-package").touch()
    assert (make_venv().returncode, own.exists()) == (0, True)

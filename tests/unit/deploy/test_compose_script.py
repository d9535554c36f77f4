"""deploy/compose on a machine without Docker. tests/deploy/test_manual.py covers the rest."""

import shutil
import subprocess

from tests.docs.blocks import ROOT


def run(directory, *arguments):
    for tool in ("bash", "dirname", "sed", "tail", "tr"):
        (directory / tool).symlink_to(shutil.which(tool))
    command = [ROOT / "deploy/compose", *arguments]
    return subprocess.run(command, env={"PATH": str(directory)}, capture_output=True, text=True, check=False)


def test_missing_docker_is_reported_in_one_line_with_an_alternative(tmp_path):
    completed = run(tmp_path, "up")
    (line,) = completed.stderr.splitlines()
    assert completed.returncode == 1
    assert "Install Docker" in line
    assert "holdfast up" in line


def test_help_needs_no_docker(tmp_path):
    printed = run(tmp_path).stdout
    assert "deploy/compose down" in printed
    assert "deploy/compose fleet up" in printed

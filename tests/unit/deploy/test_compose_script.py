"""deploy/compose on a machine without Docker. tests/deploy/test_manual.py covers the rest."""

import os
import shutil
import subprocess

import pytest

from tests.conftest import _free_port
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


@pytest.mark.parametrize(
    ("image", "inspect", "builds"),
    [
        ("", "echo", 1),
        ("registry.example/holdfast", "exit 1", 0),
        ("holdfast-prod", "echo", 0),
        ("holdfast-prod", "echo holdfast:0.9.0", 0),
        ("holdfast-prod", "echo holdfast-prod", 1),
        ("holdfast-prod", "exit 1", 1),
    ],
    ids=["default", "registry", "named as with 0.8.0", "tagged by the user", "second stack", "new second stack"],
)
def test_up_does_not_build_over_a_users_image(tmp_path, image, inspect, builds):
    docker, calls = tmp_path / "docker", tmp_path / "calls"
    docker.write_text(f'#!/bin/sh\necho "$*" >> {calls}\nif [ "$1" = image ]; then {inspect}; fi\n')
    docker.chmod(0o755)
    environment = {f"HOLDFAST_{name}": str(_free_port()) for name in ("PORT", "MONITOR_PORT", "PAGE_PORT")} | {
        "PATH": f"{tmp_path}:{os.defpath}",
        "COMPOSE_PROJECT_NAME": "prod",
        "HOLDFAST_IMAGE": image,
        "HOLDFAST_KEYS": str(tmp_path / "keys"),
    }
    subprocess.run([ROOT / "deploy/compose", "up"], env=environment, capture_output=True, check=True)
    assert calls.read_text().count(" build") == builds

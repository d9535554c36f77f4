"""The compose files, without an engine: compose reads them, and what they ask of the environment, the services know of."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from shared.runtime import Settings
from tests.deploy import engine

DEPLOY = Path(__file__).parents[3] / "deploy"
VARIABLE = re.compile(r"\bHOLDFAST_[A-Z0-9_]+")


@pytest.mark.parametrize("file", sorted(DEPLOY.glob("*.yaml")), ids=lambda file: file.name)
def test_a_variable_of_compose_in_the_shell_keeps_no_service_from_starting(file: Path) -> None:
    """A service refuses each HOLDFAST_ name that it does not know; a developer may have exported those of compose."""
    own = {"HOLDFAST_TLS": "on", "HOLDFAST_REPLICAS": "3", "HOLDFAST_LOG_LEVEL": "info", "HOLDFAST_HEALTH": "off"}
    own |= {"HOLDFAST_HARDWARE": "linux", "HOLDFAST_MODE": "own", "HOLDFAST_OWN": "0000:00:01.0"}
    own |= {"HOLDFAST_PAGE": "off", "HOLDFAST_SECOND_STAGE": "off", "HOLDFAST_LOG_FORMAT": "console"}
    named = set(VARIABLE.findall(file.read_text()))
    assert "HOLDFAST_KEYS" in named
    path_like = dict.fromkeys(named - {"HOLDFAST_NATS_URL", "HOLDFAST_HOSTS", *own}, "4222")
    Settings.from_env("fabric", {**path_like, **{name: own[name] for name in own.keys() & named}})


@pytest.mark.skipif(not engine.compose(), reason="there is neither docker-compose nor `docker compose` here")
@pytest.mark.parametrize("file", sorted(DEPLOY.glob("compose*.yaml")), ids=lambda file: file.name)
def test_compose_takes_the_file_and_finds_all_that_it_mounts(file: Path) -> None:
    command = (*(engine.compose() or ()), "-f", str(file), "--profile", "observability", "config")
    read = subprocess.run(
        command, capture_output=True, text=True, env={**os.environ, "HOLDFAST_HOST": "one"}, timeout=60, check=False
    )
    assert read.returncode == 0, read.stderr
    mounted = re.findall(rf"(?:source|file): ({DEPLOY.parent}/\S+)", read.stdout)
    missing = [one for one in mounted if not one.startswith(str(DEPLOY / "keys")) and not Path(one).exists()]
    assert (bool(mounted), missing) == (True, [])

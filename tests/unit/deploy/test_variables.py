"""Check the compose files without a Docker daemon: compose accepts them, and the services know their variables."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from holdfast.shared.base.version import __version__
from holdfast.shared.runtime import Settings
from tests.deploy import engine

DEPLOY = Path(__file__).parents[3] / "deploy"
VARIABLE = re.compile(r"\bHOLDFAST_[A-Z0-9_]+")


@pytest.mark.parametrize("file", sorted(DEPLOY.glob("*.yaml")), ids=lambda file: file.name)
def test_compose_variables_in_the_shell_do_not_stop_a_service(file: Path) -> None:
    """A service refuses unknown HOLDFAST_ variables, and a developer may have exported those of compose."""
    valid_values = {
        "HOLDFAST_TLS": "on",
        "HOLDFAST_REPLICAS": "3",
        "HOLDFAST_LOG_LEVEL": "info",
        "HOLDFAST_HEALTH": "off",
    }
    valid_values |= {"HOLDFAST_HARDWARE": "linux", "HOLDFAST_MODE": "own", "HOLDFAST_OWN": "0000:00:01.0"}
    valid_values |= {"HOLDFAST_PAGE": "off", "HOLDFAST_SECOND_STAGE": "off", "HOLDFAST_LOG_FORMAT": "console"}
    valid_values |= {"HOLDFAST_INJECT": "0000:00:01.0", "HOLDFAST_METRICS": "off", "HOLDFAST_METRICS_SOURCES": ""}
    valid_values |= {"HOLDFAST_OVERRIDE": "0000:00:01.0=ats"}
    variables = set(VARIABLE.findall(file.read_text()))
    assert "HOLDFAST_NATS_URL" in variables or "HOLDFAST_KEYS" in variables
    path_like = dict.fromkeys(variables - {"HOLDFAST_NATS_URL", "HOLDFAST_HOSTS", *valid_values}, "4222")
    Settings.from_env("fabric", {**path_like, **{name: valid_values[name] for name in valid_values.keys() & variables}})


def test_the_image_and_the_label_that_recreates_nats_name_this_release():
    text = (DEPLOY / "common.yaml").read_text()
    assert re.findall(r"holdfast(?::|\.release: )([\d.]+)}", text) == [__version__] * 2


@pytest.mark.skipif(not engine.compose_command(), reason="there is neither docker-compose nor `docker compose` here")
@pytest.mark.parametrize("file", sorted(DEPLOY.glob("compose*.yaml")), ids=lambda file: file.name)
def test_compose_accepts_the_file_and_its_mounts_exist(file: Path) -> None:
    command = (*(engine.compose_command() or ()), "-f", str(file), "--profile", "observability", "config")
    completed = subprocess.run(
        command, capture_output=True, text=True, env={**os.environ, "HOLDFAST_HOST": "one"}, timeout=60, check=False
    )
    assert completed.returncode == 0, completed.stderr
    mounted = re.findall(rf"(?:source|file): ({DEPLOY.parent}/\S+)", completed.stdout)
    missing = [path for path in mounted if not path.startswith(str(DEPLOY / "keys")) and not Path(path).exists()]
    assert (bool(mounted), missing) == (True, [])

    version = subprocess.check_output((*engine.compose_command(), "version", "--short"), text=True, timeout=60)
    if version.startswith("1."):
        return  # it builds before it pulls, and omits pull_policy from `config`
    # Compose 2 prints a failed pull for each container that neither builds the image nor forbids the pull.
    containers = [block for block in re.split(r"(?m)^  (?=\S)", completed.stdout) if "\n    image: holdfast:" in block]
    pulling = [
        block.split(":")[0] for block in containers if not re.search(r"\n    (build:|pull_policy: never)", block)
    ]
    assert (bool(containers), pulling) == (True, [])


def test_containers_that_restore_vfio_nodes_see_udev() -> None:
    """Otherwise they do not wait for udev, whose rules then undo the restore."""
    services = re.findall(r"^  ([a-z]+):\n((?:    .*\n)+)", (DEPLOY / "compose.host.yaml").read_text(), re.MULTILINE)
    sees_udev = {name: "- /run/udev:/run/udev" in text for name, text in services if "- /dev/vfio:" in text}
    assert sees_udev == {"fabric": True, "kernel": True}

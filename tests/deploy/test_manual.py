"""The Docker examples of the README and the manual work as written, in a fresh copy of the checkout."""

import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.deploy.conftest import _free_port
from tests.docs.blocks import PAGES, ROOT, Command, read_blocks
from tests.docs.shell import DocShell

pytestmark = [pytest.mark.deploy, pytest.mark.timeout(900)]

PORTS = ("HOLDFAST_PORT", "HOLDFAST_PORT_2", "HOLDFAST_PORT_3", "HOLDFAST_MONITOR_PORT", "HOLDFAST_PAGE_PORT")
# A person takes longer to type the next command than the recovery takes.
RECOVERED = Command("until deploy/compose logs hotplug | grep device.kept; do sleep 1; done", "")


def docker_commands(page):
    return [command for block in read_blocks(page) if block.needs == "Docker" for command in block.commands]


@pytest.fixture
def shell(tmp_path, variables, image):
    shutil.copytree(ROOT / "deploy", tmp_path / "deploy", ignore=shutil.ignore_patterns("keys", ".env"))
    (tmp_path / "services").symlink_to(ROOT / "services")
    (tmp_path / "shared").symlink_to(ROOT / "shared")  # has the default topology
    (tmp_path / ".venv").symlink_to(Path(sys.executable).parents[1])
    ports = {name: str(_free_port()) for name in PORTS}
    reader = DocShell(
        tmp_path,
        **variables | ports | {"HOLDFAST_IMAGE": image},
        COMPOSE_PROJECT_NAME=f"holdfast-test-{os.getpid()}-manual",
        HOLDFAST_NATS_URL=f"nats://127.0.0.1:{ports['HOLDFAST_PORT']}",
    )
    yield reader
    reader.run_script(
        "for file in deploy/compose{,.cluster}.yaml; do docker-compose -f $file down -v --remove-orphans; done\n"
        "deploy/compose fleet down --volumes"
    )


@pytest.mark.parametrize("page", [page for page in PAGES if docker_commands(page)], ids=lambda page: page.name)
def test_docker_examples_work(page, shell):
    commands = []
    for typed, shown in docker_commands(page):
        if "| grep" in typed:
            commands.append(RECOVERED)
        commands.append(Command(typed.replace(":4222", f":{shell.environment['HOLDFAST_PORT']}"), shown))
    shell.run_commands(commands)


@pytest.mark.parametrize("variable", ["HOLDFAST_PORT", "HOLDFAST_MONITOR_PORT", "HOLDFAST_PAGE_PORT"])
def test_a_port_in_use_is_reported_in_one_line_before_anything_is_created(shell, variable):
    port = shell.environment[variable]
    with socket.create_server(("127.0.0.1", int(port))):
        (line,) = shell.run_script("deploy/compose up").splitlines()
    assert port in line
    assert variable in line
    assert not (shell.folder / "deploy/keys").exists()


def test_up_twice_keeps_the_keys_and_renews_outdated_permissions(shell):
    up, status = Command("deploy/compose up", "Holdfast is up"), Command("deploy/compose run --rm holdfast status", "")
    shell.run_commands([up])
    key = (shell.folder / "deploy/keys/operator.nk").read_bytes()
    shell.run_commands(
        [
            Command("echo '# of an older release' >> deploy/keys/users.conf", ""),
            up._replace(output="Restart…nats… is up"),
            status,
        ]
    )
    assert (shell.folder / "deploy/keys/operator.nk").read_bytes() == key


def test_a_stopped_docker_daemon_is_reported_in_one_line(shell, tmp_path):
    environment = shell.environment | {"DOCKER_HOST": f"unix://{tmp_path}/none.sock"}
    completed = subprocess.run(
        [ROOT / "deploy/compose", "up"], env=environment, capture_output=True, text=True, check=False
    )
    (line,) = completed.stderr.splitlines()
    assert (completed.returncode, "Docker daemon" in line) == (1, True)

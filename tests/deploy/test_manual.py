"""The Docker examples of the README and the manual work as written, in a fresh copy of the checkout."""

import os
import re
import shutil
import socket
import subprocess

import pytest

from tests.deploy.checkout import copy_checkout
from tests.deploy.conftest import _free_port, free_ports
from tests.deploy.reader import as_typed, docker_commands
from tests.docs.blocks import PAGES, ROOT, Command, commands_that_need
from tests.docs.shell import DocShell
from tests.own_ca import issue_certificate

pytestmark = [pytest.mark.deploy, pytest.mark.timeout(900)]

README = ROOT / "README.md"
HOST_TOOLS = ("bash", "docker", "docker-compose", "grep", "sleep", "sort")
OTHER_USER = 4242


@pytest.fixture
def shell(tmp_path, variables, image):
    copy_checkout(tmp_path)
    ports = free_ports()
    reader = DocShell(
        tmp_path,
        **variables | ports | {"HOLDFAST_IMAGE": image},
        COMPOSE_PROJECT_NAME=f"holdfast-test-{os.getpid()}-manual",
        HOLDFAST_NATS_URL=f"nats://127.0.0.1:{ports['HOLDFAST_PORT']}",
    )
    path = reader.environment["PATH"]
    yield reader
    reader.environment["PATH"] = path
    reader.run_script(
        "for file in deploy/compose{,.cluster}.yaml; do docker-compose -f $file down -v --remove-orphans; done\n"
        "deploy/compose fleet down --volumes"
    )


def test_readme_needs_only_docker_and_works_twice_and_after_down_with_volumes(shell):
    tools, keys = shell.folder / "bin", shell.folder / "deploy/keys"
    tools.mkdir()
    for tool in HOST_TOOLS:
        (tools / tool).symlink_to(shutil.which(tool))
    image = f"127.0.0.1:{_free_port()}/holdfast:readme"  # `up` must build it, and not try to pull it
    shell.environment |= {"PATH": str(tools), "HOLDFAST_IMAGE": image}
    owner = os.getuid() or OTHER_USER  # as root, use a checkout that belongs to another user
    for file in (shell.folder / "deploy", *(shell.folder / "deploy").rglob("*")):
        os.chown(file, owner, -1)
    commands = [*as_typed(README, shell), Command("docker-compose down", "")]
    try:
        first_up = shell.run_script("\n".join(command.line for command in commands[:2]) + "\ndocker-compose logs")
        assert "ready" in first_up
        alarms = re.findall(r"(?i).*(?:pulling|unreachable|cannot connect| ERROR | WARNING ).*", first_up)
        # The web UI has no certificate, and cannot see that Docker publishes its port only on 127.0.0.1.
        assert not [line for line in alarms if "the web UI password is sent unencrypted" not in line]
        shell.run_commands(commands)
        created = {file.name: file.read_bytes() for file in keys.iterdir()}
        assert {file.stat().st_uid for file in (keys, *keys.iterdir())} == {owner}
        (keys / "users.conf").write_text("# of an older release\n")
        shell.run_commands([*commands, Command("docker-compose down --volumes", "")])
        shell.run_commands(commands)
        assert {file.name: file.read_bytes() for file in keys.iterdir()} == created
    finally:
        shell.run_script(f"docker rmi --force --no-prune {image}")


@pytest.mark.parametrize(
    "page", [page for page in PAGES if page != README and docker_commands(page)], ids=lambda page: page.name
)
def test_docker_examples_work(page, shell):
    shell.run_commands(as_typed(page, shell))


def test_a_backup_restores_the_keys_and_the_history_in_a_new_stack(shell):
    def follow(action):
        commands = commands_that_need(f"a Compose stack to {action}", ROOT / "docs/backup.md")
        return [Command(command.line.replace("~", str(shell.folder)), "") for command in commands]

    up, history = Command("docker-compose up -d", ""), "docker-compose run --rm holdfast history"
    reset = "docker-compose run --rm holdfast reset {} --yes"
    shell.run_commands(
        [
            *(Command("cd deploy", ""), up, Command(reset.format("5e:00.0"), "kept")),
            *follow("back up"),
            Command("cp keys/operator.nk .. && docker-compose down --volumes && rm -r keys", ""),
            *(up, Command(reset.format("04:00.0"), "kept")),
            *follow("restore"),
            Command("cmp keys/operator.nk ../operator.nk", ""),
            Command(reset.format("05:00.0"), "kept"),
            Command(history, "5e:00.0 … 05:00.0"),
            Command(f"{history} | grep 04:00.0  # exits with 1", ""),
            Command("docker-compose run --rm holdfast status", "host lab: healthy"),
        ]
    )


def test_a_leaked_key_is_replaced_and_the_users_own_ca_is_used(shell):
    issued = issue_certificate(shell.folder / "issued")
    status = "docker-compose run --rm -v $PWD/../leaked.nk:/leaked.nk:ro holdfast status"
    shell.run_commands(
        [
            Command("cd deploy && docker-compose up -d && cp keys/operator.nk ../leaked.nk", ""),
            Command("docker-compose run --rm keys revoke /keys operator.nk", "has a new key"),
            Command(f"cp {issued}/* keys && docker-compose down && docker-compose up -d", ""),
            Command(f"{status} --credential /leaked.nk  # exits with 77", ""),
            Command(status, "host lab: healthy"),
            Command(f"cmp {issued}/server.pem keys/server.pem", ""),
        ]
    )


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
            up._replace(output="Stopp… is up"),
            Command("deploy/compose exec -T nats cat /etc/nats/users.conf | cmp - deploy/keys/users.conf", ""),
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

"""An upgrade keeps the history, the wrapper and plain Compose use one stack, and two checkouts do not share it.

These tests need the default project names, so they are skipped on a machine that has data under one of them.
"""

import json
import re

import pytest

from holdfast.shared.base.version import __version__
from tests.deploy import engine, standins
from tests.deploy.checkout import copy_checkout, extract_release
from tests.deploy.conftest import free_ports
from tests.docs.blocks import ROOT, Command, ReleaseNeed, commands_that_need
from tests.docs.shell import DocShell
from tests.releases import PREVIOUS_COMMIT

pytestmark = [pytest.mark.deploy, pytest.mark.timeout(1500)]

PROJECTS = ("holdfast", "deploy", "second", "holdfast-fleet")
UPGRADE = commands_that_need(ReleaseNeed.UPGRADE, ROOT / "docs/install.md")
ROLLBACK = commands_that_need(ReleaseNeed.ROLLBACK, ROOT / "docs/install.md")
WRAPPER, PLAIN = "deploy/compose", "cd deploy && docker-compose"
SERVICE = "com.docker.compose.service"
UP = {WRAPPER: "up", PLAIN: "up -d"}


def list_objects(kind):
    """Return the names of the containers, networks or volumes of the projects."""
    options = ("--all", "--format", "{{.Names}}") if kind == "container" else ("--format", "{{.Name}}")
    return {
        name
        for project in PROJECTS
        for name in engine.docker(kind, "ls", *options, "-f", f"label=com.docker.compose.project={project}").split()
    }


def list_running():
    """Return the project and the image of each running container of Holdfast's image."""
    details = map(engine.inspect, list_objects("container"))
    return {
        (labels["com.docker.compose.project"], container["Image"])
        for container in details
        if container["State"]["Running"] and (labels := container["Config"]["Labels"])[SERVICE] != "nats"
    }


def create_volume(project, name):
    engine.docker("volume", "create", "--label", f"com.docker.compose.project={project}", f"{project}_{name}")


class Checkout:
    def __init__(self, folder, variables):
        folder.mkdir()
        self.folder, self.env_file = folder, folder / "deploy/.env"
        self.shell = DocShell(folder, **variables, **free_ports())
        self.shell.environment.pop("COMPOSE_PROJECT_NAME", None)

    def run(self, line, output="", code=0):
        self.shell.run_commands([Command(f"({line}) # exits with {code}", output)])

    def wait_for(self, compose, arguments):
        self.run(f"for _ in {{1..60}}; do ({compose} run --rm -T holdfast {arguments}) && exit; sleep 1; done; exit 1")

    def start(self, compose, options=""):
        self.run(f"{compose} {UP[compose]} {options}")
        self.wait_for(compose, "doctor")

    def make_history(self, compose):
        """Cause a recovery, and return its lease."""
        self.run(f"{compose} run --rm -T holdfast inject dpc slot:41")
        self.wait_for(compose, "history --json | grep recovery.closed")
        (lease,) = self.list_recoveries(compose)
        return lease

    def list_recoveries(self, compose):
        printed = self.shell.run_script(f"{compose} run --rm -T holdfast history --json || echo '{{'")
        events = [json.loads(line) for line in printed.splitlines() if line.startswith("{")]
        return [event["lease"] for event in events if event["what"] == "recovery.closed"]


@pytest.fixture
def checkout(tmp_path, variables):
    """Make a checkout of this release or of a commit. Without HOLDFAST_IMAGE, each builds its own image."""
    if taken := list_objects("volume") | list_objects("container"):
        pytest.skip(f"these exist, and would be deleted: {sorted(taken)}")

    def make(name, commit=None):
        made = Checkout(tmp_path / name, {key: value for key, value in variables.items() if key != "HOLDFAST_IMAGE"})
        if commit is None:
            copy_checkout(made.folder)
        else:
            extract_release(commit, made.folder)
            if "BUILDER_IMAGE" in variables:
                made.shell.environment["BUILDER_IMAGE"] = standins.builder_image(made.folder)
        return made

    yield make
    for kind, options in (("container", ("--force",)), ("network", ()), ("volume", ())):
        if names := list_objects(kind):
            engine.docker(kind, "rm", *options, *names)


def update(old, variables):
    copy_checkout(old.folder)
    old.shell.environment |= {key: value for key, value in variables.items() if key == "BUILDER_IMAGE"}


@pytest.mark.parametrize(
    ("commit", "compose", "project"),
    [("e08ca924", WRAPPER, "holdfast"), ("6e0e2e97", PLAIN, "deploy")],
    ids=["0.4.0", "0.5.0"],
)
def test_the_manual_upgrades_a_running_stack_with_its_history(checkout, variables, commit, compose, project):
    """Each release is started as its own manual says."""
    user = checkout("user", commit)
    user.start(compose, "--build" if compose == PLAIN else "")  # another test's image may have the same name
    lease, volumes, ((_, old_image),) = user.make_history(compose), list_objects("volume"), list_running()
    update(user, variables)
    assert UPGRADE
    user.shell.run_commands(UPGRADE)
    assert [user.list_recoveries(way) for way in UP] == [[lease], [lease]]
    user.start(PLAIN)
    ((name, image),) = list_running()
    assert (name, image != old_image, list_objects("volume")) == (project, True, volumes)
    user.run(f"{WRAPPER} down")
    assert (list_running(), list_objects("volume")) == (set(), volumes)


def test_a_hold_survives_an_upgrade_and_a_rollback(checkout, variables):
    user = checkout("user", PREVIOUS_COMMIT)
    user.start(WRAPPER)
    tool = "echo started; until [ -e /tmp/finish ]; do sleep 1; done"
    user.run(f"{WRAPPER} run -d --name holdfast-test-hold holdfast hold slot:42 -- sh -c '{tool}'")
    user.run("until docker logs holdfast-test-hold | grep started; do sleep 1; done")
    git_checkout, *rollback = ROLLBACK  # the copy is no repository, so `extract_release` stands in for git
    assert git_checkout.line == f"git checkout {PREVIOUS_COMMIT}"
    old_environment = dict(user.shell.environment)

    def restore_release():
        extract_release(PREVIOUS_COMMIT, user.folder)
        user.shell.environment |= old_environment

    for replace_files, commands in ((lambda: update(user, variables), UPGRADE), (restore_release, rollback)):
        before = list_running()
        replace_files()
        user.shell.run_commands(commands)
        assert list_running() != before
        user.wait_for(WRAPPER, "status slot:42 | grep 'hotplug masked by lease'")
    user.run("docker exec holdfast-test-hold touch /tmp/finish")
    user.run("docker wait holdfast-test-hold", "0")
    user.wait_for(WRAPPER, "status slot:42 --json | grep '\"masked\":false'")


def test_data_under_both_names_needs_a_choice_and_both_are_kept(checkout, variables):
    user = checkout("user", "6e0e2e97")
    user.start(WRAPPER)
    lease = user.make_history(WRAPPER)
    user.run(f"{PLAIN} up -d", "port is already allocated", 1)  # the upgrade that 0.5.0 documents
    before = list_objects("volume"), list_running()
    assert {"holdfast_nats", "deploy_nats"} <= before[0]
    update(user, variables)
    for command in ("up", "down --volumes"):
        user.run(f"{WRAPPER} {command}", "both have data…COMPOSE_PROJECT_NAME=holdfast…COMPOSE_PROJECT_NAME=deploy", 1)
    assert (list_objects("volume"), list_running(), user.env_file.exists()) == (*before, False)
    user.env_file.write_text("COMPOSE_PROJECT_NAME=holdfast\n")
    user.shell.run_commands(UPGRADE)
    assert (user.list_recoveries(PLAIN), list_objects("volume")) == ([lease], before[0])


def test_a_second_checkout_gets_the_data_only_on_request(checkout, image):
    first, second = checkout("first"), checkout("second")
    for each in (first, second):
        each.shell.environment["HOLDFAST_IMAGE"] = image
    first.start(PLAIN)
    lease = first.make_history(WRAPPER)
    for command in ("up", "down --volumes"):
        second.run(f"{WRAPPER} {command}", f"running from {first.folder}/deploy…COMPOSE_PROJECT_NAME", 1)
    first.run(f"{WRAPPER} down")
    refusal = "belong to …/first/deploy…COMPOSE_PROJECT_NAME…keys take-over"
    for command in ("up", "down --volumes", "down -v"):
        second.run(f"{WRAPPER} {command}", refusal, 2)
    second.run(f"{PLAIN} up -d", code=1)
    second.run(f"{PLAIN} logs keys", refusal)
    assert list_running() == set()
    second.run(f"{PLAIN} run --rm keys take-over")
    second.start(PLAIN)
    assert second.list_recoveries(PLAIN) == [lease]
    first.env_file.write_text("COMPOSE_PROJECT_NAME=second\n")
    first.run(f"{WRAPPER} run --rm -T keys")
    assert "second_fabric" in list_objects("volume")
    first.run(f"{WRAPPER} down --volumes")
    assert ({name.partition("_")[0] for name in list_objects("volume")}) == {"deploy"}


@pytest.mark.parametrize(
    ("path", "user", "reason"),
    [("/var/lib/holdfast", "10001", "no keys…take-over"), ("/state", "0", "compose.host.yaml")],
    ids=["another checkout of 0.5.0", "a real host"],
)
def test_a_ledger_of_unknown_origin_is_not_used(checkout, image, path, user, reason):
    new = checkout("new")
    new.shell.environment["HOLDFAST_IMAGE"] = image
    create_volume("deploy", "fabric")
    mount = ("--volume", f"deploy_fabric:{path}")
    engine.docker("run", "--rm", "--user", user, *mount, image, "touch", f"{path}/ledger")
    new.run(f"{WRAPPER} up", reason, 2)
    assert engine.docker("run", "--rm", *mount, image, "ls", path).split() == ["ledger"]


def test_the_old_project_is_selected_only_for_a_checkout_with_keys(checkout):
    user = checkout("user")
    create_volume("holdfast", "nats")
    user.run(f"{WRAPPER} down --volumes", "no keys…COMPOSE_PROJECT_NAME=holdfast", 1)
    assert (list_objects("volume"), user.env_file.exists()) == ({"holdfast_nats"}, False)
    (user.folder / "deploy/keys").mkdir()
    (user.folder / "deploy/keys/users.conf").touch()
    user.env_file.write_text("HOLDFAST_LOG_LEVEL=debug")  # without a newline
    for _ in range(2):
        user.run(f"{WRAPPER} ps")
    assert user.env_file.read_text().split() == ["HOLDFAST_LOG_LEVEL=debug", "COMPOSE_PROJECT_NAME=holdfast"]


@pytest.mark.parametrize("choice", ["holdfast", "deploy"])
def test_the_fleet_keeps_its_volumes_after_either_choice(checkout, choice):
    user = checkout("user")
    user.env_file.write_text(f"COMPOSE_PROJECT_NAME={choice}\n")
    create_volume("holdfast-fleet", "hub")
    user.run(f"{WRAPPER} fleet down --volumes")
    assert list_objects("volume") == set()


def test_relative_keys_work_with_the_wrapper_and_the_manual_explains_the_error_without_it(checkout):
    user = checkout("user")
    user.env_file.write_text("HOLDFAST_KEYS=mine\n")
    user.run(f"{WRAPPER} config", f"{user.folder}/deploy/mine/ca.pem")
    printed = user.shell.run_script(f"{PLAIN} up -d")
    (row,) = (line for line in (ROOT / "docs/reference/containers.md").read_text().splitlines() if "./mine" in line)
    assert any(message in printed for message in row.split("|")[1].split("`")[1::2]), printed
    user.env_file.write_text("HOLDFAST_KEYS=./mine\n")
    user.run(f"{PLAIN} config", f"{user.folder}/deploy/mine/ca.pem")


def test_a_second_stack_builds_its_own_image(checkout):
    first, second = checkout("first"), checkout("second")
    manual = (
        (ROOT / "docs/reference/containers.md").read_text().partition("- For a second stack")[2].partition("\n- ")[0]
    )
    second.env_file.write_text("\n".join(re.findall(r"`([A-Z_]+=\S+)`", manual)))
    print_version = f"{PLAIN} run --rm -T --entrypoint holdfast keys --version"
    first.run(f"{PLAIN} build keys")
    for version, up in (("1", f"{PLAIN} up --build -d keys"), ("2", f"{WRAPPER} up keys")):
        (second.folder / "shared/base/version.py").write_text(f'__version__ = "{version}"\n')
        second.run(up)
        second.run(print_version, f"holdfast {version}")
    first.run(print_version, f"holdfast {__version__}")

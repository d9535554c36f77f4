"""The Debian package: its NATS server authenticates itself, and its services and its CLI require that.

Nothing is installed. The tests read the units and scripts, and redirect their paths to a temporary directory.
"""

import ast
import json
import os
import shlex
import subprocess
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import pytest

from holdfast.services.laboratory.stack import nats_server as _nats_server
from holdfast.services.local.janitor import CleanupOnDeathProcess
from holdfast.shared.processes.process import ChildProcess
from holdfast.shared.runtime import BusAuthError, Settings, connect
from tests.conftest import NatsServer, _free_port
from tests.docs.blocks import ROOT
from tests.http_client import get
from tests.integration.secured import START_TIMEOUT_S, STOP_GRACE_S, make_keys

DEPLOY: Final = ROOT / "deploy"
SERVICES: Final = ("coordinator", "hotplug", "aer", "dpc")
HOST: Final = os.uname().nodename.partition(".")[0]


def read_unit(name: str) -> dict[str, list[str]]:
    """Return the directives of a unit, each with all of its values."""
    directives = defaultdict(list)
    for line in (DEPLOY / "systemd" / name).read_text().replace("\\\n", " ").splitlines():
        setting, equals, value = line.partition("=")
        if equals and not line.startswith("#"):
            directives[setting].append(value)
    return directives


def copy_credentials(name: str, keys: Path, directory: Path) -> Path:
    """Copy the credentials of a unit as systemd does."""
    directory.mkdir()
    for row in read_unit(name)["LoadCredential"]:
        credential_name, _, source = row.partition(":")
        text = (
            DEPLOY / "deb" / "nats.conf" if credential_name == "nats.conf" else keys / Path(source).name
        ).read_text()
        (directory / credential_name).write_text(text)
    return directory


@pytest.fixture
async def bus(tmp_path: Path) -> AsyncIterator[str]:
    """The package's NATS server, started as its unit specifies. Only the port differs."""
    credentials_dir = copy_credentials("holdfast-nats.service", make_keys(tmp_path / "keys", HOST), tmp_path / "nats")
    config = (credentials_dir / "nats.conf").read_text()
    (credentials_dir / "nats.conf").write_text(config.replace("4222", str(_free_port())))
    _, *arguments = shlex.split(
        read_unit("holdfast-nats.service")["ExecStart"][0]
        .replace("${CREDENTIALS_DIRECTORY}", str(credentials_dir))
        .replace("${STATE_DIRECTORY}", str(tmp_path / "state"))
        .replace("/usr/lib/holdfast/bin/nats-server", _nats_server.find_nats_binary())
    )
    environment = {**os.environ, "STATE_DIRECTORY": str(tmp_path / "state")}
    command = (sys.executable, *arguments)
    server = await ChildProcess.start(
        "nats", command, environment, on_line=lambda *_: None, is_ready=_nats_server.is_ready_line
    )
    yield _nats_server.parse_listen_url(await server.wait_ready(START_TIMEOUT_S))
    await server.stop(STOP_GRACE_S)


def unit_environment(name: str, url: str, *credential_files: tuple[str, Path]) -> dict[str, str]:
    """Return the environment of a unit. `credential_files` gives the name and the path of each credential."""
    assignments = " ".join(read_unit(name)["Environment"]).replace("HOLDFAST_HARDWARE=linux", f"HOLDFAST_HOSTS={HOST}")
    assignments = assignments.replace("127.0.0.1:4222", urlsplit(url).netloc)
    for credential_name, file in credential_files:
        assignments = assignments.replace(f"/run/credentials/%n/{credential_name}", str(file))
    return dict(assignment.split("=", 1) for assignment in assignments.split())


def coordinator_settings(keys: Path, url: str) -> Settings:
    """Return the coordinator's settings, as its unit defines them."""
    credential_files = ("credential", keys / f"coordinator-{HOST}.nk"), ("ca", keys / "ca.pem")
    return Settings.from_env("coordinator", unit_environment("holdfast@.service", url, *credential_files))


async def test_service_trusts_only_the_nats_server_of_its_package(
    tmp_path: Path, bus: str, nats_server: NatsServer
) -> None:
    connected = await connect(coordinator_settings(tmp_path / "keys", bus), "coordinator", timeout_s=START_TIMEOUT_S)
    await connected.close()
    with pytest.raises(BusAuthError, match="offers no TLS"):
        await connect(
            coordinator_settings(tmp_path / "keys", nats_server.url), "coordinator", timeout_s=START_TIMEOUT_S
        )
    with pytest.raises(BusAuthError, match="is not trusted"):
        await connect(
            coordinator_settings(make_keys(tmp_path / "others", HOST), bus), "coordinator", timeout_s=START_TIMEOUT_S
        )


async def test_packaged_web_ui_requires_its_password(tmp_path: Path, bus: str) -> None:
    connected = await connect(coordinator_settings(tmp_path / "keys", bus), "coordinator", timeout_s=START_TIMEOUT_S)
    credentials_dir = copy_credentials("holdfast-page.service", tmp_path / "keys", tmp_path / "page")
    page_environment = unit_environment(
        "holdfast-page.service", bus, *((file.name, file) for file in credentials_dir.iterdir())
    )
    page = await ChildProcess.start(
        "page",
        (sys.executable, "-m", "services.page"),
        {**os.environ, **page_environment, "HOLDFAST_PAGE": "127.0.0.1:0", "HOLDFAST_HEALTH": "127.0.0.1:0"},
        on_line=lambda *_: None,
        is_ready=lambda line: '"ready"' in line,
    )
    try:
        url = json.loads(await page.wait_ready(START_TIMEOUT_S))["url"]
        assert (await get(url))[0] == 401
    finally:
        await page.stop(STOP_GRACE_S)
        await connected.close()


def read_script(name: str, keys: Path) -> str:
    text = (DEPLOY / "deb" / name).read_text().replace("/etc/holdfast/keys", str(keys))
    text = text.replace("/run/systemd/system", "/nowhere").replace("exec /usr/lib/holdfast/bin/python", "env; exit #")
    text = text.replace("/usr/lib/holdfast/lib", str(keys.parent / "lib"))
    return text.replace("/usr/share/holdfast", str(DEPLOY / "deb")).replace("/etc/holdfast", str(keys.parent))


@pytest.mark.parametrize(
    ("own", "used"), [({}, "tls://127.0.0.1:4222"), ({"HOLDFAST_NATS_URL": "nats://x"}, "nats://x")]
)
def test_cli_requires_the_certificate_of_the_local_nats_server(tmp_path: Path, own: dict[str, str], used: str) -> None:
    text = read_script("holdfast", make_keys(tmp_path / "keys", HOST))
    environment = {"PATH": os.environ["PATH"], **own}
    result = subprocess.run(("sh", "-c", text, "holdfast"), env=environment, capture_output=True, text=True, check=True)
    assert f"HOLDFAST_NATS_URL={used}" in result.stdout.splitlines()


def per_host_keys(keys: Path) -> Iterator[Path]:
    """Yield the keys that earlier releases did not create."""
    return (keys / f"{service}-{HOST}.nk" for service in SERVICES)


@pytest.mark.parametrize("elsewhere", [True, False])
def test_upgrade_keeps_the_keys_of_a_remote_nats_server(tmp_path: Path, *, elsewhere: bool) -> None:
    keys = make_keys(tmp_path / "keys", HOST)
    for file in per_host_keys(keys):
        file.unlink()
    if elsewhere:
        (keys / "ca-key.pem").unlink()
    before = {file.name: file.read_bytes() for file in keys.iterdir()}
    subprocess.run(("sh", "-c", read_script("postinst", keys), "postinst", "configure"), check=True)
    assert before.items() <= {file.name: file.read_bytes() for file in keys.iterdir()}.items()
    for service, key_file in zip(SERVICES, per_host_keys(keys), strict=True):
        assert key_file.exists() is elsewhere  # otherwise `keys init` creates them
        assert not elsewhere or key_file.read_bytes() == before[f"{service}.nk"]


@pytest.mark.parametrize(
    ("arguments", "is_refused"), [("upgrade 0.3.0", True), ("upgrade 0.4.0", False), ("install 0.3.0", False)]
)
def test_the_package_names_the_release_to_install_first(arguments, is_refused):
    result = subprocess.run((DEPLOY / "deb/preinst", *arguments.split()), capture_output=True, text=True, check=False)
    assert (result.returncode, "Install 0.10.0 first" in result.stderr) == (int(is_refused), is_refused)


def test_an_upgrade_deletes_the_bytecode_that_the_previous_release_wrote_meanwhile(tmp_path):
    (tmp_path / "lib/python3.11/site-packages/rich/__pycache__").mkdir(parents=True)
    subprocess.run(("sh", "-c", read_script("postinst", tmp_path / "keys"), "postinst", "configure"), check=True)
    assert not (tmp_path / "lib").exists()


@pytest.mark.parametrize(("python", "is_refused"), [("bin/python3.11", True), ("python/bin/python3", False)])
def test_an_upgrade_is_refused_while_a_janitor_needs_the_previous_python(monkeypatch, python, is_refused):
    monkeypatch.setattr(sys, "executable", f"/usr/lib/holdfast/{python}")
    janitor = CleanupOnDeathProcess("unused")
    try:
        command = (DEPLOY / "deb/preinst", "upgrade", "0.11.0")
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    finally:
        janitor.exit_without_cleanup()
    assert (result.returncode, "--local" in result.stderr) == (int(is_refused), is_refused)


def test_the_libvirt_hook_has_the_syntax_of_the_python_of_ubuntu_22_04():
    hook = (DEPLOY / "integrations/libvirt/holdfast").read_text()
    assert ast.parse(hook, feature_version=(3, 10)).body
    # That option does not refuse every newer form, nor an annotation that uses a name too early.
    started = ("/usr/bin/python3", "-I", "-c", hook, "guest", "stopped", "end", "-")
    assert subprocess.check_output(started, stderr=subprocess.STDOUT) == b""


@pytest.mark.parametrize("unit", ["holdfast@.service", "holdfast-monitor.service", "holdfast-page.service"])
def test_service_is_restarted_after_a_rejected_certificate_or_credential(unit: str) -> None:
    drop_ins = (file.read_text() for file in Path(__file__).parents[3].glob("deploy/systemd/*.d/*"))
    assert not [text for text in drop_ins if "RestartPreventExitStatus" in text]
    assert not {"76", "77"} & {*read_unit(unit)["RestartPreventExitStatus"][0].split()}


@pytest.mark.parametrize("units", [(), ("holdfast@fabric.service", "holdfast-nats.service")])
def test_upgrade_names_the_services_that_are_down(units: tuple[str, ...]) -> None:
    rows = "".join(f"{unit} loaded activating auto-restart Holdfast\n" for unit in units)
    script = f"systemctl() {{ printf '{rows}'; }}\n" + (DEPLOY / "packages/bin/report-stopped").read_text()
    lines = subprocess.run(("sh", "-c", script), capture_output=True, text=True, check=True).stderr.splitlines()
    assert [line.split()[1] for line in lines[:-1]] == [*units]
    assert not units or f"'systemctl restart {' '.join(units)}'" in lines[-1]
    assert all("bin/report-stopped" in (DEPLOY / file).read_text() for file in ("deb/postinst", "rpm/holdfast.spec"))


def test_web_ui_outlives_an_analysis_that_exceeds_its_memory_limit() -> None:
    assert read_unit("holdfast-page.service")["OOMPolicy"] == ["continue"]


def test_cli_and_services_keep_the_first_host_name(tmp_path: Path) -> None:
    def run(name: str, *arguments: str) -> list[str]:
        text = read_script(name, tmp_path / "keys").replace("/run/holdfast-host", str(tmp_path))
        command = ("sh", "-c", text, name, *arguments)
        return subprocess.check_output(command, env={"PATH": os.environ["PATH"]}, text=True).splitlines()

    run("pin-host-name", "at-boot.example.com")
    run("pin-host-name", "named-by-dhcp")
    assert "HOLDFAST_HOST=at-boot" in run("holdfast")
    assert (tmp_path / "environment").read_text() == "HOLDFAST_HOSTS=at-boot\n"
    assert (tmp_path / "fabric.nk").readlink().name == "fabric-at-boot.nk"
    units_with_host_name = [file.name for file in (DEPLOY / "systemd").glob("*.service") if "%H" in file.read_text()]
    assert units_with_host_name == ["holdfast-name.service"]

"""Fixtures for real containers: the image built from this checkout, and keys for the deployments."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from . import engine, standins
from .deployment import Deployment

IMAGE: Final = "holdfast:test"
THIS_HOST: Final = "this-host"  # the host that the tests run on
_BUILD_S: Final = 600.0


@pytest.fixture(scope="session")
def variables() -> dict[str, str]:
    """The image variables for compose, with stand-ins if the public images cannot be pulled."""
    if (reason := engine.skip_reason()) is not None:
        pytest.skip(reason)
    try:
        return {"HOLDFAST_IMAGE": IMAGE, **standins.image_variables()}
    except standins.ImagesUnavailableError as reason_:
        pytest.skip(str(reason_))


@pytest.fixture(scope="session")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A key directory, created on the host."""
    directory = tmp_path_factory.mktemp("deploy") / "keys"
    make_keys(directory)
    return directory


@pytest.fixture(scope="session")
def image(variables: dict[str, str], keys: Path) -> str:
    """The image, as compose builds it."""
    builder = Deployment("compose.yaml", "holdfast-test-build", keys, variables, ports=())
    builder.compose("build", timeout_s=_BUILD_S)
    return IMAGE


class Deployments:
    """Creates deployments with their own project names and ports, and removes them."""

    def __init__(self, variables: dict[str, str], keys: Path) -> None:
        self._variables = variables
        self._keys = keys
        self._deployments: list[Deployment] = []

    def __call__(self, file: str, *, servers: int = 1, keys: Path | None = None, **variables: str) -> Deployment:
        page, *ports = (_free_port() for _ in range(servers + 2))
        port_variables = {"HOLDFAST_MONITOR_PORT": str(ports[-1]), "HOLDFAST_PAGE_PORT": str(page)}
        environment = {**self._variables, **port_variables, **variables}
        project = f"holdfast-test-{os.getpid()}-{ports[-1]}"
        self._deployments.append(Deployment(file, project, keys or self._keys, environment, ports=tuple(ports[:-1])))
        return self._deployments[-1]

    def remove(self) -> None:
        for deployment in self._deployments:
            deployment.remove()


@pytest.fixture(scope="module")
def deploy(variables: dict[str, str], keys: Path, image: str) -> Iterator[Deployments]:
    """Make deployments for the tests of one module."""
    deployments = Deployments({**variables, "HOLDFAST_IMAGE": image}, keys)
    yield deployments
    deployments.remove()


@pytest.fixture(scope="session")
def lab(variables: dict[str, str], keys: Path, image: str) -> Iterator[Deployment]:
    """The unmodified compose.yaml, up and healthy. The last test stops it."""
    deployments = Deployments({**variables, "HOLDFAST_IMAGE": image}, keys)
    deployment = deployments("compose.yaml")
    try:
        deployment.up()
        yield deployment
    finally:
        deployments.remove()


def make_keys(directory: Path) -> None:
    """Run `holdfast keys init` for the hosts of all compose files."""
    hosts = f"lab,host-a,host-b,{THIS_HOST}"
    command = [sys.executable, "-m", "holdfast.services.console", "keys", "init", str(directory), "--hosts", hosts]
    subprocess.run(command, check=True, capture_output=True, timeout=engine.COMMAND_TIMEOUT_S)


def free_ports() -> dict[str, str]:
    """Return a free port for each variable of a published port."""
    names = ("HOLDFAST_PORT", "HOLDFAST_PORT_2", "HOLDFAST_PORT_3", "HOLDFAST_MONITOR_PORT", "HOLDFAST_PAGE_PORT")
    return {name: str(_free_port()) for name in names}


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
    return port

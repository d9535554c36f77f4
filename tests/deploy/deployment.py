"""A compose project from the repository's files, and the `holdfast` command that an operator runs against it."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

from . import engine

DEPLOY: Final = Path(__file__).parents[2] / "deploy"
UP_TIMEOUT_S: Final = 240.0
HEALTHY_TIMEOUT_S: Final = 120.0
WAIT_TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.2


class Deployment:
    """One compose project. `remove` deletes everything but the image.

    `ports` are the local ports on which NATS is published, one per server.
    """

    def __init__(
        self, file: str, project: str, keys: Path, environment: Mapping[str, str], *, ports: tuple[int, ...]
    ) -> None:
        command = engine.compose_command()
        assert command is not None
        self._command = (*command, "-p", project, "-f", str(DEPLOY / file))
        self.project = project
        self.files = DEPLOY
        # Drop the developer's HOLDFAST_ variables, because the files' own defaults are under test.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("HOLDFAST_")}
        names = ("HOLDFAST_PORT", "HOLDFAST_PORT_2", "HOLDFAST_PORT_3")
        published = {name: str(port) for name, port in zip(names, ports, strict=False)}
        self.environment = {**inherited, **environment, **published, "HOLDFAST_KEYS": str(keys)}
        self._operator = {
            **inherited,
            "HOLDFAST_NATS_URL": ",".join(f"nats://127.0.0.1:{port}" for port in ports),
            "HOLDFAST_NATS_CREDENTIAL": str(keys / "operator.nk"),
            "HOLDFAST_NATS_CA": str(keys / "ca.pem"),
        }

    def remove(self) -> None:
        """Take everything down, volumes too."""
        self.try_compose("down", "--volumes", "--remove-orphans")

    # --- Compose ---

    def try_compose(self, *arguments: str, timeout_s: float = UP_TIMEOUT_S) -> tuple[int, str]:
        """Run a compose command and return its exit code and output."""
        completed = subprocess.run(
            [*self._command, *arguments],
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=timeout_s,
            check=False,
        )
        return completed.returncode, completed.stdout.decode()

    def compose(self, *arguments: str, timeout_s: float = UP_TIMEOUT_S) -> str:
        """Run a compose command that must succeed, and return its output."""
        code, out = self.try_compose(*arguments, timeout_s=timeout_s)
        assert code == 0, f"compose {' '.join(arguments)}: {code}\n{out}"
        return out

    def up(self) -> None:
        """Start everything, and wait until all of it is healthy."""
        code, out = self.try_compose("up", "-d")
        assert code == 0, f"{out}\n{self.compose('logs', '--no-color', '--tail', '20')}"
        self.wait_until_healthy(*self.services())

    def services(self) -> tuple[str, ...]:
        """Return the services that have a container, running or not. `keys` is left out, because it exits."""
        return tuple(sorted({*self._containers('{{.Label "com.docker.compose.service"}}')} - {"keys"}))

    def container(self, service: str) -> str:
        """Return the id of a service's container, running or not."""
        (container_id,) = self.replicas(service)
        return container_id

    def replicas(self, service: str) -> list[str]:
        """Return the ids of all containers of a service."""
        return self._containers("{{.ID}}", f"com.docker.compose.service={service}")

    def _containers(self, template: str, *labels: str) -> list[str]:
        project = (f"com.docker.compose.project={self.project}", "com.docker.compose.oneoff=False")
        filters = [argument for label in (*project, *labels) for argument in ("--filter", f"label={label}")]
        return engine.docker("ps", "-a", *filters, "--format", template).split()

    def state(self, service: str) -> Any:
        """Return the state of a service's container, as Docker reports it."""
        return engine.inspect(self.container(service))["State"]

    def health(self, service: str) -> str:
        """Return the health status of a service's container."""
        status: str = self.state(service)["Health"]["Status"]
        return status

    def _is_healthy(self, service: str) -> bool | None:
        return self.health(service) == "healthy" or None

    def wait_until_healthy(self, *services: str) -> None:
        """Wait until these services are healthy."""
        for service in services:
            self.eventually(partial(self._is_healthy, service), f"{service} healthy", HEALTHY_TIMEOUT_S)

    def execute(self, service: str, *command: str) -> str:
        """Run a command in a service's container."""
        return engine.docker("exec", self.container(service), *command)

    def log(self, service: str) -> list[dict[str, Any]]:
        """Return a Holdfast service's log, as one object per line."""
        lines = self.compose("logs", "--no-color", service).splitlines()
        return [json.loads(line[line.index("{") :]) for line in lines if "{" in line]

    # --- The command ---

    def holdfast(self, *arguments: str) -> tuple[int, str, str]:
        """Run `holdfast` on this machine, as operator, over the published port: exit code, stdout and stderr."""
        completed = subprocess.run(
            [sys.executable, "-m", "holdfast.services.console", *arguments],
            env=self._operator,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_S,
            check=False,
        )
        return completed.returncode, completed.stdout, completed.stderr

    def run_json(self, *arguments: str) -> list[Any]:
        """Run a command that must succeed with --json, and return the documents that it prints."""
        code, out, err = self.holdfast(*arguments, "--json")
        assert code == 0, f"{arguments}: {code} {err}{out}"
        return [json.loads(line) for line in out.splitlines()]

    # --- Waiting ---

    def eventually[T](self, probe: Callable[[], T | None], description: str, timeout_s: float = WAIT_TIMEOUT_S) -> T:
        """Poll `probe` until it returns something other than None, and return that."""
        deadline = time.monotonic() + timeout_s
        while True:
            result = probe()
            if result is not None:
                return result
            assert time.monotonic() < deadline, f"not within {timeout_s} s: {description}"
            time.sleep(_POLL_S)

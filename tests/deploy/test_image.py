"""Test the image's contents, its user, and where it writes. `pytest -s` shows the measurements."""

from typing import Any, Final

import pytest

from holdfast.shared.runtime import timeouts
from tests.deploy import engine
from tests.deploy.deployment import Deployment

pytestmark = [pytest.mark.deploy, pytest.mark.timeout(600)]

SERVICE: Final = "hotplug"
USER: Final = "10001"
# Directories that Docker creates for its mounts before the container runs.
MOUNT_POINTS: Final = ("/run", "/run/secrets", "/etc", "/etc/holdfast")
INIT: Final = frozenset({"/sbin", "/sbin/docker-init", "/usr", "/usr/sbin", "/usr/sbin/docker-init"})
# A process may exit before its status is read.
PRINT_PROCESS_STATUS: Final = """
for process in /proc/[0-9]*; do grep -E '^(Name|Uid|Cap...|NoNewPrivs):' $process/status 2>/dev/null && echo; done; true
"""
PRINT_UNCOMPILED_MODULES: Final = """
import importlib, os, sys
importlib.import_module("holdfast.services.{service}.__main__")
files = [spec.cached for module in list(sys.modules.values()) if (spec := getattr(module, "__spec__", None))]
assert any(files)
print(*[file for file in files if file and not os.path.exists(file)], sep="\\n", end="")
"""


def test_image_contains_no_installer_and_no_build_files(image: str) -> None:
    output = engine.docker("run", "--rm", image, "sh", "-c", "ls /opt/holdfast/bin; ls /; env")
    assert "pip" not in output.replace("pipes", "").lower()
    assert "wheels" not in output
    report(
        f"image size: {engine.inspect(image)['Size'] / 1e6:.0f} MB, of it Holdfast "
        f"{_holdfast_layer_size(image) / 1e6:.0f} MB"
    )


def test_nothing_is_left_to_be_compiled_at_run_time(image: str) -> None:
    script = PRINT_UNCOMPILED_MODULES.format(service=SERVICE)
    assert engine.docker("run", "--rm", image, "python", "-c", script) == ""


def test_no_service_is_root_or_has_any_privilege(lab: Deployment) -> None:
    for service in set(lab.services()) - {"nats"}:
        blocks = lab.execute(service, "sh", "-c", PRINT_PROCESS_STATUS).split("\n\n")
        processes = [dict(line.split(":\t", 1) for line in lines.splitlines()) for lines in blocks if lines.strip()]
        assert {"docker-init", "python"} <= {status["Name"] for status in processes}, service
        for status in processes:
            assert set(status["Uid"].split()) == {USER}, (service, status)
            assert {int(status[name], 16) for name in ("CapEff", "CapPrm", "CapBnd")} == {0}, (service, status)
            assert status["NoNewPrivs"] == "1", (service, status)
    report(f"user of every service: {USER}; no capabilities, no new privileges")


def test_no_service_writes_outside_its_volumes(lab: Deployment) -> None:
    for service in lab.services():
        inspected = engine.inspect(lab.container(service))
        assert inspected["HostConfig"]["ReadonlyRootfs"], service
        changes = {line.split(maxsplit=1)[1] for line in engine.docker("diff", inspected["Id"]).splitlines()}
        mounts = {mount["Destination"] for mount in inspected["Mounts"]}
        created = {parent for mount in mounts for parent in MOUNT_POINTS if mount.startswith(f"{parent}/")}
        assert changes <= mounts | created | _created_by_docker(service), (service, changes)
    report("docker diff of every service: mount points only")


def test_everything_is_published_on_this_machine_only(lab: Deployment) -> None:
    for service in lab.services():
        ports: dict[str, Any] = engine.inspect(lab.container(service))["NetworkSettings"]["Ports"]
        published = [binding["HostIp"] for bindings in ports.values() for binding in bindings or ()]
        assert set(published) <= {"127.0.0.1"}, service


def test_stop_timeout_exceeds_the_services_shutdown_time(lab: Deployment) -> None:
    grace = engine.inspect(lab.container("coordinator"))["Config"]["StopTimeout"]
    assert grace > timeouts.PROCESS_SHUTDOWN_S


def _created_by_docker(service: str) -> frozenset[str]:
    return frozenset({"/etc/nats"}) if service == "nats" else INIT


def _holdfast_layer_size(image: str) -> int:
    """Return the bytes of the layers above the base image."""
    layers = engine.docker("history", "--no-trunc", "--human=false", "--format", "{{.Size}} {{.CreatedBy}}", image)
    sizes = [line.split(" ", 1) for line in layers.splitlines()]
    return sum(int(size) for size, created_by in sizes if "holdfast" in created_by)


def report(figure: str) -> None:
    """Print a measurement."""
    print(f"\n  {figure}")  # noqa: T201 - `make test-deploy` shows it

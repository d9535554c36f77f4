"""Stand-ins for the public base images, for machines that cannot pull them.

They are built on a bootstrapped Debian: one with Python, one with a NATS server, and one with the packages for a build.
They contain no more than the public images.

The local package configuration (mirror, index, certificates) stays on this machine. The local pip downloads the
packages, and they go into the builder image only.
"""

import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from pathlib import Path
from typing import Final

from holdfast.services.laboratory.stack import nats_server

from . import engine

ROOT: Final = Path(__file__).parents[2]
_NAME: Final = "holdfast-standin"
_SUITE: Final = "bookworm"
_PYTHON_VERSION: Final = sysconfig.get_python_version()  # this one builds the wheels
_PACKAGES: Final = "ca-certificates,wget"
_EXCLUDED_PATHS: Final = ("./var/cache/apt", "./var/lib/apt/lists", "./usr/share/doc", "./usr/share/locale")
_BOOTSTRAP_S: Final = 900.0
_STEP_S: Final = 300.0

_PYTHON: Final = "FROM {base}\nRUN ln -s /opt/python/bin/python3 /usr/local/bin/python\n"
_NATS: Final = "FROM {base}\nCOPY nats-server /usr/local/bin/\n"
_PROMETHEUS: Final = """FROM {base}
COPY prometheus /usr/local/bin/
CMD ["prometheus", "--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]
"""
_BUILDER: Final = "FROM {base}\nCOPY wheels /wheels\nENV PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels\n"


class ImagesUnavailableError(Exception):
    """Neither the public images nor stand-ins are available on this machine."""


def image_variables() -> dict[str, str]:
    """Return the variables that make compose use stand-ins; none where the public images can be pulled.

    Images that the environment names are used as they are.
    """
    if all(name in os.environ for name in ("PYTHON_IMAGE", "NATS_IMAGE")):
        return {}
    if all(engine.pull(_public_image(name)) for name in ("PYTHON_IMAGE", "NATS_IMAGE")):
        return {}
    return {"PYTHON_IMAGE": _python_image(), "NATS_IMAGE": _nats_image(), "BUILDER_IMAGE": builder_image(ROOT)}


def prometheus_variables() -> dict[str, str]:
    """Return the variable for a stand-in with this machine's Prometheus; none where the public image can be pulled."""
    if "PROMETHEUS_IMAGE" in os.environ or engine.pull(_public_image("PROMETHEUS_IMAGE")):
        return {}
    if (program := shutil.which("prometheus")) is None:
        raise ImagesUnavailableError("the image of Prometheus cannot be pulled, and Prometheus is not installed")
    dockerfile = _PROMETHEUS.format(base=_python_image())
    return {"PROMETHEUS_IMAGE": _build_image(f"{_NAME}:prometheus", dockerfile, {"prometheus": Path(program)})}


def _public_image(variable: str) -> str:
    """Read a default image from deploy/common.yaml."""
    common = (ROOT / "deploy" / "common.yaml").read_text()
    return common.partition("${" + variable + ":-")[2].partition("}")[0]


def _python_image() -> str:
    base, image = f"{_NAME}:{_SUITE}-{_PYTHON_VERSION}", f"{_NAME}:python"
    if not engine.has_image(base):
        _bootstrap(base)
    return _build_image(image, _PYTHON.format(base=base))


def _nats_image() -> str:
    return _build_image(
        f"{_NAME}:nats", _NATS.format(base=_python_image()), {"nats-server": Path(nats_server.find_nats_binary())}
    )


def builder_image(root: Path) -> str:
    """Return the image with the packages of a checkout's constraints.txt. It is rebuilt when they change."""
    inputs = (root / "constraints.txt").read_bytes() + (root / "pyproject.toml").read_bytes()
    image = f"{_NAME}:builder-{hashlib.sha256(inputs + _PYTHON_VERSION.encode()).hexdigest()[:12]}"
    if engine.has_image(image):
        return image
    project = tomllib.loads((root / "pyproject.toml").read_text())
    requirements = [*project["project"]["dependencies"], *project["build-system"]["requires"]]
    with tempfile.TemporaryDirectory() as scratch:
        wheels = Path(scratch) / "wheels"
        command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--wheel-dir", str(wheels)]
        _run(
            [*command, "--constraint", str(root / "constraints.txt"), *requirements],
            "pip cannot get the packages",
            _STEP_S,
        )
        return _build_image(image, _BUILDER.format(base=_python_image()), {"wheels": wheels})


def _bootstrap(image: str) -> None:
    if not (shutil.which("debootstrap") and shutil.which("micromamba")):
        raise ImagesUnavailableError("the base images cannot be pulled, and stand-ins need debootstrap and micromamba")
    with tempfile.TemporaryDirectory() as scratch:
        root = Path(scratch) / "root"
        command = ["debootstrap", "--variant=minbase", f"--include={_PACKAGES}", _SUITE, str(root)]
        _run(command, "the base images cannot be pulled, and debootstrap fails (is this root?)", _BOOTSTRAP_S)
        command = [
            "micromamba",
            "create",
            "--yes",
            "--prefix",
            f"{root}/opt/python",
            "--relocate-prefix",
            "/opt/python",
        ]
        command += ["--override-channels", "--channel", "conda-forge", f"python={_PYTHON_VERSION}"]
        _run(command, "micromamba cannot install Python", _BOOTSTRAP_S)
        archive = Path(scratch) / "root.tar"
        _run(
            ["tar", "-C", str(root), *(f"--exclude={path}" for path in _EXCLUDED_PATHS), "-cf", str(archive), "."],
            "the stand-in cannot be packed",
            _STEP_S,
        )
        engine.docker("import", "--change", 'CMD ["sh"]', str(archive), image, timeout_s=_STEP_S)


def _build_image(image: str, dockerfile: str, files: dict[str, Path] | None = None) -> str:
    """Build an image from these files. Docker's cache skips unchanged steps."""
    with tempfile.TemporaryDirectory() as scratch:
        context = Path(scratch)
        (context / "Dockerfile").write_text(dockerfile)
        for name, source in (files or {}).items():
            copy = shutil.copytree if source.is_dir() else shutil.copy
            copy(source, context / name)
        engine.build(image, context, _STEP_S)
    return image


def _run(command: list[str], error_message: str, timeout_s: float) -> None:
    completed = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, check=False)
    if completed.returncode != 0:
        raise ImagesUnavailableError(f"{error_message}: {completed.stderr[-500:] or completed.stdout[-500:]}")

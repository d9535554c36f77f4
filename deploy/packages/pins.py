"""Read pins.toml, which names the files of Python and nats-server. As a program, pin their latest builds."""

import datetime as dt
import json
import subprocess
import tempfile
import tomllib
from pathlib import Path
from typing import Final, TypedDict

import tomli_w

from .component import MACHINES, PYTHON

FILE: Final = Path(__file__).with_name("pins.toml")
PLATFORMS: Final = {"amd64": "linux-64", "arm64": "linux-aarch64"}  # conda's names
_HEADER: Final = "# The files that the packages take from conda-forge and Debian. `make constraints` writes this.\n\n"
# Python's other dependencies serve modules that interpreter.py leaves out.
_CONDA_PACKAGES: Final = ("python", "bzip2", "libexpat", "libffi", "liblzma", "libmpdec", "libzlib", "openssl", "zstd")
_DEBIAN: Final = "https://deb.debian.org/debian"
_SUITE: Final = "testing"  # the server of Debian 13 lets a client forge its user name


class Pin(TypedDict):
    """A file. Each address has the same content."""

    urls: list[str]
    sha256: str


def read(architecture: str) -> dict[str, Pin]:
    """Return the pins of an architecture such as amd64, by the name of the component."""
    pins: dict[str, Pin] = tomllib.loads(FILE.read_text())[architecture]
    return pins


def _find_interpreter(architecture: str, scratch: Path) -> dict[str, Pin]:
    source = ("--override-channels", "--channel=conda-forge", f"--platform={PLATFORMS[architecture]}")
    python = f"python={PYTHON}.*=*_cp{PYTHON.replace('.', '')}"  # the wheels do not fit the free-threaded build
    plan = _output_of("micromamba", "create", "--dry-run", "--json", f"--prefix={scratch}/python", *source, python)
    found = {package["name"]: package for package in json.loads(plan)["actions"]["LINK"]}
    channel = f"https://conda.anaconda.org/conda-forge/{PLATFORMS[architecture]}"
    return {
        name: Pin(urls=[f"{channel}/{found[name]['fn']}"], sha256=found[name]["sha256"]) for name in _CONDA_PACKAGES
    }


def _find_nats_server(architecture: str, scratch: Path) -> Pin:
    """Take the checksum from Debian's signed package list."""
    (scratch / "lists").mkdir()
    (scratch / "sources.list").write_text(f"deb {_DEBIAN} {_SUITE} main\n")
    settings = {
        "APT::Architecture": architecture,
        "APT::Architectures": architecture,
        "APT::Sandbox::User": "",
        "Dir::Cache": scratch,
        "Dir::Etc::SourceList": scratch / "sources.list",
        "Dir::Etc::SourceParts": "/dev/null",
        "Dir::State::Lists": scratch / "lists",
        "Dir::State::status": "/dev/null",
    }
    apt = ("apt-get", *(f"--option={name}={value}" for name, value in settings.items()))
    _output_of(*apt, "update")
    url, _name, _size, checksum = _output_of(*apt, "download", "--print-uris", "nats-server").split()
    url = url.strip("'")
    # The archive deletes a version soon after it has the next one.
    snapshot = f"https://snapshot.debian.org/archive/debian/{dt.datetime.now(dt.UTC):%Y%m%dT%H%M%SZ}"
    return Pin(urls=[url, url.replace(_DEBIAN, snapshot)], sha256=checksum.removeprefix("SHA256:"))


def _output_of(*command: str) -> str:
    return subprocess.check_output(command, text=True)  # noqa: S603 - apt and micromamba


def main() -> None:
    """Write pins.toml."""
    pins = {}
    for architecture in MACHINES:
        with tempfile.TemporaryDirectory() as name:
            pins[architecture] = _find_interpreter(architecture, Path(name))
            pins[architecture]["nats-server"] = _find_nats_server(architecture, Path(name))
    FILE.write_text(_HEADER + tomli_w.dumps(pins))


if __name__ == "__main__":
    main()

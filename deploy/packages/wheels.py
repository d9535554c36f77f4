"""Fetch the wheels of Holdfast's dependencies, in the versions of constraints.txt, for other machines and Pythons."""

import hashlib
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name, parse_wheel_filename

REPOSITORY: Final = Path(__file__).parents[2]
# They are also listed in bin/python, deb/control and rpm/holdfast.spec.
PYTHONS: Final = ("3.11", "3.12", "3.13", "3.14", "3.15")
_GLIBC_MINORS: Final = range(28, 16, -1)  # RHEL 8 has glibc 2.28
_WITHOUT_WHEEL: Final = frozenset({"nkeys"})  # pure Python, but published only as source
_CONSTRAINTS: Final = REPOSITORY / "constraints.txt"
_CACHE: Final = REPOSITORY / "build/wheels"


def build_own_wheel(directory: Path) -> Path:
    """Build the wheel that pip would install from this checkout."""
    _pip("wheel", "--wheel-dir", directory, REPOSITORY)
    (wheel,) = directory.glob("holdfast-*.whl")
    return wheel


def fetch_dependencies(machine: str) -> list[Path]:
    """Return the wheels for all of PYTHONS on a machine such as x86_64. They are cached."""
    names = _find_dependencies(machine)
    key = hashlib.sha256(repr((sorted(names), PYTHONS, _GLIBC_MINORS, _CONSTRAINTS.read_text())).encode())
    cached = _CACHE / f"{machine}-{key.hexdigest()[:16]}"
    if not cached.exists():
        _CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=_CACHE) as scratch:
            directory = Path(scratch, "wheels")
            _pip("wheel", "--wheel-dir", directory, *names & _WITHOUT_WHEEL)
            _download(directory, machine, PYTHONS[0], names - _WITHOUT_WHEEL)
            for_one_python = {
                name
                for name, _, _, tags in (parse_wheel_filename(wheel.name) for wheel in directory.iterdir())
                if not any(tag.abi in {"none", "abi3"} for tag in tags)
            }
            for python in PYTHONS[1:]:
                _download(directory, machine, python, for_one_python)
            if not cached.exists():  # a concurrent build may have fetched the same
                directory.rename(cached)
    return sorted(cached.iterdir())


def _find_dependencies(machine: str) -> set[str]:
    """Return what any of PYTHONS needs. pip would evaluate the markers only for the Python that runs it."""
    environments = [
        {"python_version": python, "python_full_version": f"{python}.9", "platform_machine": machine}
        for python in PYTHONS
    ]
    seen: set[tuple[str, str]] = set()
    pending = {("holdfast", "embedded")}
    while pending:
        seen.add(current := pending.pop())
        name, extra = current
        for requirement in map(Requirement, metadata.requires(name) or ()):
            marker = requirement.marker
            if marker is None or any(marker.evaluate({**target, "extra": extra}) for target in environments):
                pending |= {(canonicalize_name(requirement.name), each) for each in requirement.extras or {""}} - seen
    return {name for name, _ in seen} - {"holdfast"}


def _download(directory: Path, machine: str, python: str, names: Iterable[str]) -> None:
    tags = (*(f"manylinux_2_{minor}" for minor in _GLIBC_MINORS), "manylinux2014")
    platforms = (f"--platform={tag}_{machine}" for tag in tags)
    _pip("download", "--dest", directory, "--only-binary=:all:", f"--python-version={python}", *platforms, *names)


def _pip(command: str, *arguments: str | Path) -> None:
    options = ("--quiet", "--disable-pip-version-check", "--no-deps", "--constraint", _CONSTRAINTS)
    subprocess.run([sys.executable, "-m", "pip", command, *options, *arguments], check=True)  # noqa: S603 - our own pip

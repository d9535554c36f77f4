"""Fetch the wheels of Holdfast's dependencies, in the versions of constraints.txt, for any machine."""

import hashlib
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from .component import CACHE, OLDEST_GLIBC_MINOR, PYTHON, REPOSITORY

_GLIBC_MINORS: Final = range(OLDEST_GLIBC_MINOR, 16, -1)
_WITHOUT_WHEEL: Final = frozenset({"nkeys"})  # pure Python, but published only as source
_CONSTRAINTS: Final = REPOSITORY / "constraints.txt"
_CACHE: Final = CACHE / "wheels"


def build_own_wheel(directory: Path) -> Path:
    """Build the wheel that pip would install from this checkout."""
    _pip("wheel", "--wheel-dir", directory, REPOSITORY)
    (wheel,) = directory.glob("holdfast-*.whl")
    return wheel


def fetch_dependencies(machine: str) -> list[Path]:
    """Return the wheels for a machine such as x86_64. They are cached."""
    names = _find_dependencies(machine)
    key = hashlib.sha256(repr((sorted(names), PYTHON, _GLIBC_MINORS, _CONSTRAINTS.read_text())).encode())
    cached = _CACHE / f"{machine}-{key.hexdigest()[:16]}"
    if not cached.exists():
        _CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=_CACHE) as scratch:
            directory = Path(scratch, "wheels")
            _pip("wheel", "--wheel-dir", directory, *names & _WITHOUT_WHEEL)
            _download(directory, machine, names - _WITHOUT_WHEEL)
            if not cached.exists():  # a concurrent build may have fetched the same
                directory.rename(cached)
    return sorted(cached.iterdir())


def _find_dependencies(machine: str) -> set[str]:
    """Return what a machine needs. pip would evaluate the markers only for the one that runs it."""
    seen: set[tuple[str, str]] = set()
    pending = {("holdfast", "")}
    while pending:
        seen.add(current := pending.pop())
        name, extra = current
        for requirement in map(Requirement, metadata.requires(name) or ()):
            marker = requirement.marker
            if marker is None or marker.evaluate({"platform_machine": machine, "extra": extra}):
                pending |= {(canonicalize_name(requirement.name), each) for each in requirement.extras or {""}} - seen
    return {name for name, _ in seen} - {"holdfast"}


def _download(directory: Path, machine: str, names: Iterable[str]) -> None:
    tags = (*(f"manylinux_2_{minor}" for minor in _GLIBC_MINORS), "manylinux2014")
    platforms = (f"--platform={tag}_{machine}" for tag in tags)
    _pip("download", "--dest", directory, "--only-binary=:all:", f"--python-version={PYTHON}", *platforms, *names)


def _pip(command: str, *arguments: str | Path) -> None:
    options = ("--quiet", "--disable-pip-version-check", "--no-deps", "--constraint", _CONSTRAINTS)
    subprocess.run([sys.executable, "-m", "pip", command, *options, *arguments], check=True)  # noqa: S603 - our own pip

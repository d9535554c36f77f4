"""The error and component types that the build steps share."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

REPOSITORY: Final = Path(__file__).parents[2]
CACHE: Final = REPOSITORY / "build"
PYTHON: Final = "3.15"
# Debian's name for each architecture, and that of the kernel, RPM and Python.
MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64"}
OLDEST_GLIBC_MINOR: Final = 28  # RHEL 8 has glibc 2.28


class BuildError(Exception):
    """The build cannot continue. The message says what to do."""


@dataclass(frozen=True, order=True)
class Component:
    """A program or a library that a package contains."""

    name: str
    version: str
    origin: str
    licenses: tuple[Path, ...] = ()  # a wheel has its own, in its .dist-info directory

"""The kernels that a guest may run, and their modules."""

import hashlib
import lzma
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterable
from functools import cached_property
from pathlib import Path
from typing import Final

from .packages import CACHE, Suite, UnavailableError

# Each behaves differently in a reset: 6.1 acts on late link changes, 6.18 ignores the link changes of its own resets,
# and 7.3 has hotplug tracepoints. 5.10 and 6.12 are the nearest to RHEL 8 and 9, and to RHEL 10.
SUITES: Final = {
    "5.10": "bullseye",
    "6.1": "bookworm",
    "6.12": "trixie",
    "6.18": "trixie-backports",
    "7.3": "trixie-backports",
}
# Neither the cloud nor the real-time variant.
_PACKAGE: Final = r"linux-(image|binary|binary-unsigned|modules)-({version}\.[\d.]+(?:\+deb\d+|-\d+))-amd64"
# The build tools of these suites are linked against libraries that are newer than those of Debian 12.
_BUILD_LIBRARY_SUITES: Final = {"trixie": "trixie", "trixie-backports": "trixie"}
_BUILD_LIBRARIES: Final = ("libc6", "libelf1t64")
# These options need gcc 14 and pahole; a module works without them.
_BUILD_OPTIONS: Final = "CC=gcc CONFIG_CC_HAS_MIN_FUNCTION_ALIGNMENT= CONFIG_DEBUG_INFO_BTF_MODULES="
_DEPENDS: Final = re.compile(rb"\0depends=([^\0]*)\0")


class BuildError(Exception):
    """A kernel module does not compile. Unlike UnavailableError, this is never a reason to skip a test."""


def select_packages(version: str, names: Iterable[str]) -> tuple[str, list[str]]:
    """Return the newest bootable release of a version such as 6.1, and its packages. Raises UnavailableError.

    Newer kernels are split into `binary` and `modules`. Debian signs the binary days after building it, so the newest
    release may only have `binary-unsigned`.
    """
    pattern = re.compile(_PACKAGE.format(version=re.escape(version)))
    releases: dict[str, dict[str, str]] = {}
    for name in names:
        if match := pattern.fullmatch(name):
            releases.setdefault(match[2], {})[match[1]] = name
    for release in sorted(releases, key=_version_key, reverse=True):
        packages = releases[release]
        binary = packages.get("binary") or packages.get("binary-unsigned")
        if binary and "modules" in packages:
            return release, [binary, packages["modules"]]
        if "image" in packages:
            return release, [packages["image"]]
    raise UnavailableError(f"{SUITES[version]} has no Linux {version} any more")


class Kernel:
    """A kernel image with its modules."""

    def __init__(self, version: str) -> None:
        """Fetch the newest package of a version such as 6.1. Raises UnavailableError."""
        if version not in SUITES:
            raise UnavailableError(f"GUEST_KERNEL={version} is none of {', '.join(SUITES)}")
        self.version = version
        self._suite = suite = Suite(SUITES[version])
        self._release, packages = select_packages(version, suite.names("linux-"))
        self._packages = [suite.unpack(name) for name in packages]

    @property
    def image(self) -> Path:
        """The file that QEMU boots."""
        return next(file for package in self._packages for file in package.rglob("vmlinuz*"))

    def modules(self, *names: str) -> dict[str, bytes]:
        """Return the named modules, each after its dependencies. Built-in modules are omitted."""
        order: dict[str, bytes] = {}

        def add(name: str) -> None:
            name = name.replace("-", "_")  # file names and dependencies use both spellings
            if name in order or name not in self._files:
                return
            file = self._files[name]
            content = lzma.decompress(file.read_bytes()) if file.suffix == ".xz" else file.read_bytes()
            depends = _DEPENDS.search(content)
            for needed in depends[1].decode().split(",") if depends else ():
                add(needed)
            order[name] = content

        for name in names:
            add(name)
        return order

    def build(self, source: Path) -> Path:
        """Build the modules in the directory `source`, and return the cached directory with their .ko files.

        Raises BuildError if they do not compile, and UnavailableError if this machine cannot build modules at all.
        """
        content = b"".join(file.name.encode() + file.read_bytes() for file in sorted(source.iterdir()))
        target = CACHE / "modules" / f"{self._release}-{hashlib.sha256(content).hexdigest()[:16]}"
        if not target.exists():
            target.parent.mkdir(exist_ok=True)
            with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
                directory = Path(shutil.copytree(source, Path(scratch, "build")))
                self._make(directory)
                if not target.exists():  # a concurrent test may have built the same
                    directory.rename(target)
        return target

    def _make(self, directory: Path) -> None:
        for program in ("gcc", "make", "unshare"):
            if shutil.which(program) is None:
                raise UnavailableError(f"cannot build kernel modules: {program} is not installed")
        headers = f"linux-headers-{self._release}-amd64"
        needed = [name for name in self._suite.depends(headers) if name.startswith(("linux-headers", "linux-kbuild"))]
        layers = [self._suite.unpack(name) for name in (headers, *needed)]
        if library_suite := _BUILD_LIBRARY_SUITES.get(SUITES[self.version]):
            layers += [Suite(library_suite).unpack(name) for name in _BUILD_LIBRARIES]
        # The headers refer to each other by absolute path, so overlay them on /usr in a private mount namespace.
        mount = f"mount -t overlay -o lowerdir={':'.join(f'{layer}/usr' for layer in layers)}:/usr overlay /usr"
        if (mounted := _run_unshared(mount)).returncode != 0:
            raise UnavailableError(
                f"cannot build kernel modules: no overlay mount in a user namespace: {mounted.stderr}"
            )
        build = _run_unshared(f"{mount} && make -j2 -C /usr/src/{headers} M={directory} {_BUILD_OPTIONS}")
        if build.returncode != 0:
            raise BuildError(f"modules do not compile for Linux {self._release}:\n{build.stderr[-3000:]}")

    @cached_property
    def _files(self) -> dict[str, Path]:
        files = (file for package in self._packages for file in package.rglob("*.ko*"))
        return {file.name.partition(".")[0].replace("-", "_"): file for file in files}


def _run_unshared(script: str) -> subprocess.CompletedProcess[str]:
    command = ["unshare", "--map-root-user", "--mount", "sh", "-c", script]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def _version_key(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]

"""Get nats-server from Debian's archive, or from a release archive of the NATS project."""

import re
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from .component import CACHE, OLDEST_GLIBC_MINOR, BuildError, Component
from .pins import Pin

APT_HELPER: Final = "/usr/lib/apt/apt-helper"
_OLDEST_RELEASE: Final = (2, 15)  # a hub needs it


@dataclass(frozen=True)
class NatsServer:
    """An unpacked nats-server."""

    program: Path
    glibc_minor: int  # of the oldest glibc for a package that contains it
    components: tuple[Component, ...]


def fetch_from_debian(pin: Pin, scratch: Path) -> NatsServer:
    """Unpack Debian's package below `scratch`. Raises BuildError."""
    package, files = _download(pin), scratch / "nats-server"
    _run_dpkg_deb("--extract", package, files)
    fields = "--showformat=${Version}\n${Depends}\n${Static-Built-Using}"
    version, depends, linked = _run_dpkg_deb("--show", fields, package).split("\n")
    (glibc_minor,) = re.findall(r"libc6 \(>= 2\.(\d+)", depends)
    server = Component("nats-server", version, "Debian", (files / "usr/share/doc/nats-server/copyright",))
    libraries = (
        Component(name, release, "Debian, in nats-server") for name, release in re.findall(r"(\S+) \(= (\S+)\)", linked)
    )
    return NatsServer(files / "usr/sbin/nats-server", max(int(glibc_minor), OLDEST_GLIBC_MINOR), (server, *libraries))


def unpack_release(archive: Path, architecture: str, scratch: Path) -> NatsServer:
    """Unpack an archive of the NATS project, whose program needs no glibc, below `scratch`. Raises BuildError."""
    oldest = ".".join(map(str, _OLDEST_RELEASE))
    advice = (
        f"Download nats-server-vVERSION-linux-{architecture}.tar.gz, {oldest} or later, "
        "from https://github.com/nats-io/nats-server/releases."
    )
    try:
        with tarfile.open(archive) as content:
            content.extractall(scratch / "nats-server", filter="data")
    except (OSError, EOFError, tarfile.TarError) as error:
        raise BuildError(f"Cannot unpack {archive}: {error}\n{advice}") from error
    for program in scratch.glob("nats-server/*/nats-server"):
        name = re.fullmatch(rf"nats-server-v((\d+)\.(\d+)\.\d+)-linux-{architecture}", program.parent.name)
        if name and (int(name[2]), int(name[3])) >= _OLDEST_RELEASE:
            server = Component("nats-server", name[1], "the NATS project", tuple(program.parent.glob("LICENSE")))
            return NatsServer(program, OLDEST_GLIBC_MINOR, (server,))
    raise BuildError(f"{archive} has no suitable nats-server. {advice}")


def _download(pin: Pin) -> Path:
    """Return the file. apt checks one that is already in the cache, and downloads it only if it differs."""
    file = CACHE / "debian" / f"{pin['sha256']}.deb"
    file.parent.mkdir(parents=True, exist_ok=True)
    errors = ""
    for url in pin["urls"]:
        command = (APT_HELPER, "--option=APT::Sandbox::User=", "download-file", url, file, f"SHA256:{pin['sha256']}")
        result = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - apt
        if result.returncode == 0:
            return file
        errors += result.stderr
    raise BuildError(
        f"{errors}Cannot fetch nats-server with the checksum of deploy/packages/pins.toml. "
        "Check the access to these addresses, and build again."
    )


def _run_dpkg_deb(*arguments: str | Path) -> str:
    return subprocess.check_output(["dpkg-deb", *arguments], text=True)  # noqa: S603, S607 - the distribution's

"""Build the Debian package, and install and start it in a guest that runs systemd."""

import hashlib
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from holdfast.shared.protocol.fabric import Mode

from .guest import Guest
from .packages import locked

UNITS: Final = ("holdfast-nats", *(f"holdfast@{name}" for name in ("fabric", "kernel", "coordinator")))
_REPOSITORY: Final = Path(__file__).parents[2]
_BUILT: Final = _REPOSITORY / "build/test-packages"
_SOURCE_DIRECTORIES: Final = ("holdfast", "services", "shared", "deploy", "docs")
_SOURCE_FILES: Final = ("pyproject.toml", "constraints.txt", "README.md", "CHANGELOG.md", "LICENSE")
_INSTALL_S: Final = 1500.0  # an emulated CPU needs minutes
_START_S: Final = 400


def build_packages(directory: Path, *options: str) -> list[Path]:
    """Build uncompressed packages with these options of deploy/packages/build.py, and return them."""
    command = [sys.executable, "-m", "deploy.packages.build", "--uncompressed", f"--output={directory}", *options]
    return list(map(Path, subprocess.check_output(command, cwd=_REPOSITORY, text=True).splitlines()))


def build_once(architecture: str, *formats: str) -> list[Path]:
    """Return the checkout's uncompressed packages, which all tests and tiers share until a source file changes."""
    directory = _BUILT / _checksum_sources() / architecture
    with locked(_BUILT.with_suffix(".lock")):
        if not directory.parent.exists():
            shutil.rmtree(_BUILT, ignore_errors=True)
        if missing := [name for name in formats if not any(directory.glob(f"*.{name}"))]:
            for built in build_packages(directory / "partial", f"--architecture={architecture}", "--format", *missing):
                built.rename(directory / built.name)  # an interrupted build leaves no package
    return [next(directory.glob(f"*.{name}")) for name in formats]


def _checksum_sources() -> str:
    paths = [_REPOSITORY / name for name in _SOURCE_FILES]
    paths += (path for name in _SOURCE_DIRECTORIES for path in (_REPOSITORY / name).rglob("*"))
    checksum = hashlib.sha256()
    for path in sorted(path for path in paths if path.is_file() and "__pycache__" not in path.parts):
        checksum.update(f"{path} {path.stat().st_mode}\n".encode() + path.read_bytes())
    return checksum.hexdigest()[:16]


def build(directory: Path) -> Path:
    """Provide the package without compression, which costs an emulated CPU minutes. Its files are also in `root`."""
    (built,) = build_once("amd64", "deb")
    subprocess.run(["dpkg-deb", "-R", built, directory / "root"], check=True)
    return Path(shutil.copy(built, directory / "holdfast.deb"))


def install(guest: Guest, package: Path) -> None:
    """Install or upgrade the package. Triggers are skipped, because indexing the manual pages takes minutes."""
    run_slow_command(guest, f"dpkg --no-triggers --force-unsafe-io -i {package}")


def run_slow_command(guest: Guest, command: str) -> None:
    """Run a command that must succeed, and that may unpack a package or wait for a service to start."""
    code, output = guest.start(command).wait(_INSTALL_S)
    assert code == 0, output


def set_up(guest: Guest, package: Path, mode: Mode) -> None:
    """Install the package for the first time, and start it in this mode."""
    prepare_and_install(guest, package)
    start(guest, mode)


def prepare_and_install(guest: Guest, package: Path) -> None:
    """Install the package for the first time."""
    prepare(guest)
    install(guest, package)


def prepare(guest: Guest) -> None:
    """Make the guest ready for a package of either format."""
    for directory in ("/usr/lib/holdfast", "/var/lib/private"):  # JetStream requires free disk space
        guest.run(f"mkdir -p {directory}; mount -t tmpfs -o size=8G,mode=755 none {directory}")
    # The guest's root is an overlay on ours. If that is a container image, it has a policy that a server does not.
    guest.run("chmod go= /var/lib/private; rm -f /usr/sbin/policy-rc.d")
    # On a busy machine, an emulated CPU needs longer than systemd's 90 s to start all services of mode protect.
    # The default of the manager is changed, so that the units stay as they are shipped.
    guest.run(
        "directory=/run/systemd/system.conf.d; mkdir -p $directory; "
        f"printf '[Manager]\\nDefaultTimeoutStartSec={_START_S}\\n' > $directory/slow.conf; systemctl daemon-reload"
    )


def start(guest: Guest, mode: Mode, *, overrides_drives: bool = True) -> None:
    """Start the installed services in this mode. `overrides_drives`: mode protect also protects the drives."""
    if mode is Mode.PROTECT and overrides_drives:
        guest.run("sed -i 's/^#HOLDFAST_OVERRIDE=.*/HOLDFAST_OVERRIDE=all=drive/' /etc/holdfast/holdfast.conf")
    guest.run(f"sed -i 's/^HOLDFAST_MODE=.*/HOLDFAST_MODE={mode}/' /etc/holdfast/holdfast.conf")
    guest.run("systemctl --no-block start holdfast.target")
    wait_for_services(guest)


def wait_for_services(guest: Guest) -> None:
    """Return when NATS and the services are running."""
    for unit in UNITS:
        waiting = guest.start(f"timeout {_START_S} sh -c 'until systemctl -q is-active {unit}; do sleep 3; done'")
        assert waiting.wait(2 * _START_S)[0] == 0, guest.run("journalctl -n 60 -u 'holdfast*' --no-pager")


def is_active(guest: Guest, unit: str) -> bool:
    """Return whether a unit is running."""
    return guest.start(f"systemctl is-active {unit}").wait()[0] == 0


def main_pids(guest: Guest) -> set[str]:
    """Return the process ids of NATS and the services."""
    return set(guest.run(f"systemctl show --property MainPID --value {' '.join(UNITS)}").split())

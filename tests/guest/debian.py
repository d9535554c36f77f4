"""Build the Debian package, and install and start it in a guest that runs systemd."""

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from holdfast.shared.protocol.fabric import Mode

from .guest import Guest

UNITS: Final = ("holdfast-nats", *(f"holdfast@{name}" for name in ("fabric", "kernel", "coordinator")))
_REPOSITORY: Final = Path(__file__).parents[2]
_INSTALL_S: Final = 600.0
_START_S: Final = 400  # on a busy machine a start can exceed systemd's timeout, and is then repeated


def build(directory: Path) -> Path:
    """Build the package without compression, which costs an emulated CPU minutes. Its files stay in `root`."""
    command = ["env", "DPKG_DEB_COMPRESSOR_TYPE=none", "deploy/deb/build", str(Path(sys.executable).with_name("pip"))]
    subprocess.run(command, cwd=_REPOSITORY, check=True)
    built = max((_REPOSITORY / "dist").glob("holdfast_*.deb"), key=lambda file: file.stat().st_mtime)
    subprocess.run(["dpkg-deb", "-R", built, directory / "root"], check=True)
    return Path(shutil.move(built, directory / "holdfast.deb"))


def install(guest: Guest, package: Path) -> None:
    """Install or upgrade the package. Triggers are skipped, because indexing the manual pages takes minutes."""
    code, output = guest.start(f"dpkg --no-triggers --force-unsafe-io -i {package}").wait(_INSTALL_S)
    assert code == 0, output


def set_up(guest: Guest, package: Path, mode: Mode) -> None:
    """Install the package for the first time, and start it in this mode."""
    prepare_and_install(guest, package)
    start(guest, mode)


def prepare_and_install(guest: Guest, package: Path) -> None:
    """Install the package for the first time."""
    for directory in ("/usr/lib/holdfast", "/var/lib/private"):  # JetStream requires free disk space
        guest.run(f"mkdir -p {directory}; mount -t tmpfs -o size=8G,mode=755 none {directory}")
    # The guest's root is an overlay on ours. If that is a container image, it has a policy that a server does not.
    guest.run("chmod go= /var/lib/private; rm -f /usr/sbin/policy-rc.d")
    install(guest, package)


def start(guest: Guest, mode: Mode) -> None:
    """Start the installed services in this mode."""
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

"""Build the Debian package, and install and start it in a guest that runs systemd."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from holdfast.shared.protocol.fabric import Mode

from .guest import Guest
from .packages import CACHE, UnavailableError

UNITS: Final = ("holdfast-nats", *(f"holdfast@{name}" for name in ("fabric", "kernel", "coordinator")))
_REPOSITORY: Final = Path(__file__).parents[2]
_INSTALL_S: Final = 1500.0  # an emulated CPU needs minutes to compile the bytecode
_START_S: Final = 400
_BUILD_RELEASE: Final = """
tar -xf tree.tar
"$0" -m pip download --quiet --dest installer pip
mount --bind "$1/usr" /usr
/usr/bin/python3 -m venv --without-pip .venv
.venv/bin/python "$(echo installer/*.whl)/pip" install --quiet --no-compile --constraint constraints.txt pip .
DPKG_DEB_COMPRESSOR_TYPE=none deploy/deb/build .venv/bin/pip
"""


def build_packages(directory: Path, *options: str, checkout: Path = _REPOSITORY) -> list[Path]:
    """Build uncompressed packages with these options of deploy/packages/build.py, and return them."""
    command = [sys.executable, "-m", "deploy.packages.build", "--uncompressed", f"--output={directory}", *options]
    return list(map(Path, subprocess.check_output(command, cwd=checkout, text=True).splitlines()))


def build_release(commit: str, root: Path) -> Path:
    """Return the package of a release before 0.4.0, built by its own script with the Python of a root from roots.py.

    Raises UnavailableError.
    """
    package = CACHE / "releases" / f"{commit}-{root.name}.deb"
    if not package.exists():
        package.parent.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=package.parent) as scratch:
            _archive(commit, Path(scratch))
            subprocess.run(
                ["unshare", "--mount", "sh", "-ec", _BUILD_RELEASE, sys.executable, root], cwd=scratch, check=True
            )
            next(Path(scratch, "dist").glob("*.deb")).rename(package)
    return package


def build_0_4_0(directory: Path) -> Path:
    """Return the package of release 0.4.0, built by its own script. Raises UnavailableError."""
    _archive("e08ca924", directory)
    subprocess.run(["tar", "-xf", "tree.tar"], cwd=directory, check=True)
    return build_packages(directory, "--format=deb", "--architecture=amd64", checkout=directory)[0]


def _archive(commit: str, directory: Path) -> None:
    if subprocess.run(["git", "archive", f"-o{directory}/tree.tar", commit], cwd=_REPOSITORY, check=False).returncode:
        raise UnavailableError(f"there is no commit {commit} here; `git fetch --unshallow` gets it")


def build(directory: Path) -> Path:
    """Build the package without compression, which costs an emulated CPU minutes. Its files stay in `root`."""
    (built,) = build_packages(directory, "--format=deb", "--architecture=amd64")
    subprocess.run(["dpkg-deb", "-R", built, directory / "root"], check=True)
    return Path(shutil.move(built, directory / "holdfast.deb"))


def provide_bytecode(guest: Guest, package: Path) -> None:
    """Compile the libraries of a package from `build` outside the guest, which saves its installation minutes.

    The guest must be prepared. If its Python is another version, the installation compiles them as usual.
    """
    root, archive = package.with_name("root"), package.with_name("bytecode.tar")
    if not archive.exists():
        compile_all = [sys.executable, "-m", "compileall", "-q", "-s", root, "-p", "/", root / "usr/lib/holdfast/lib"]
        subprocess.run(compile_all, check=True)
        subprocess.run(["sh", "-c", 'find usr -name "*.pyc" | tar -cf "$0" -T -', archive], cwd=root, check=True)
    guest.run(f"umask 022; tar -xf {archive} -C /")


def install(guest: Guest, package: Path) -> None:
    """Install or upgrade the package. Triggers are skipped, because indexing the manual pages takes minutes."""
    run_slow_command(guest, f"dpkg --no-triggers --force-unsafe-io -i {package}")


def run_slow_command(guest: Guest, command: str) -> None:
    """Run a command that must succeed, and that may compile the bytecode or wait for a service to start."""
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

"""Assemble the files that the .deb and the RPM have in common."""

import gzip
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from packaging.utils import parse_wheel_filename

from . import interpreter
from .component import REPOSITORY, Component

DEPLOY: Final = REPOSITORY / "deploy"
HOME: Final = "usr/lib/holdfast"
LICENSES: Final = "usr/share/licenses/holdfast"
_PROGRAMS: Final = "usr/libexec/holdfast"
_ELF_MAGIC: Final = b"\x7fELF"


def add_libraries(root: Path, wheels: Sequence[Path], machine: str) -> list[Component]:
    """Add these wheels to the interpreter below `root`, and finish its files for a machine such as x86_64."""
    for wheel in wheels:
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(root / interpreter.LIBRARIES)
    prefix = root / interpreter.PREFIX
    for module in prefix.rglob("*.py"):
        if _starts_with(module, (b"#!",)):  # it is never run as a program
            module.write_bytes(b"# " + module.read_bytes().removeprefix(b"#!"))
    interpreter.compile_bytecode(root)
    # Debugging symbols are most of the size of some binaries.
    files = (file for file in prefix.rglob("*") if file.is_file(follow_symlinks=False))
    binaries = [file for file in files if _starts_with(file, (_ELF_MAGIC,))]
    subprocess.run([f"{machine}-linux-gnu-strip", "--strip-unneeded", *binaries], check=True)  # noqa: S603 - binutils
    releases = (
        parse_wheel_filename(wheel.name)[:2] for wheel in (*wheels, *prefix.rglob("*.whl"))
    )  # ensurepip has one
    return [Component(name, str(version), "PyPI") for name, version in releases if name != "holdfast"]


def add_own_files(root: Path, nats_server: Path) -> None:
    """Write the programs, the units, the settings and the manual below `root`."""
    home = root / HOME
    install(home / "bin", nats_server)
    (root / interpreter.PREFIX / "bin/nats-server").symlink_to("../../bin/nats-server")  # for `up` and `demo`
    shutil.copytree(DEPLOY / "packages/bin", home / "bin", dirs_exist_ok=True)
    install(home / "bin", DEPLOY / "deb/pin-host-name")
    _move_programs_to_libexec(root)
    (home / "hub").mkdir()  # the mount point of holdfast-hub.service
    install(root / "usr/bin", DEPLOY / "deb/holdfast", DEPLOY / "integrations/holdfast-check")
    install(root / "etc/holdfast", DEPLOY / "deb/nats.conf")
    shutil.copytree(DEPLOY / "systemd", root / "usr/lib/systemd/system")

    # Users install the hooks themselves; the NHC function is passive.
    shutil.copytree(DEPLOY / "integrations", home / "integrations", ignore=shutil.ignore_patterns("__pycache__"))
    install(root / "etc/nhc/scripts", DEPLOY / "integrations/nhc/holdfast.nhc")
    # libvirtd's AppArmor profile runs programs in /usr/bin but not in /usr/lib/holdfast.
    (home / "integrations/libvirt/holdfast").rename(root / "usr/bin/holdfast-libvirt-hook")
    (home / "integrations/libvirt").rmdir()

    share = root / "usr/share"
    install(share / "holdfast/prometheus", DEPLOY / "observability/alerts.yml")
    install(share / "holdfast/grafana", *(DEPLOY / "observability/grafana/dashboards").glob("*.json"))
    subprocess.run([sys.executable, DEPLOY / "manual.py", share], check=True)  # noqa: S603 - our own program
    for page in list((share / "man/man1").iterdir()):
        write_compressed(page.with_name(f"{page.name}.gz"), page.read_text())
        page.unlink()
    shutil.copytree(REPOSITORY / "docs", share / "doc/holdfast/docs")  # the alerts link to their runbooks there
    write_compressed(share / "doc/holdfast/changelog.gz", (REPOSITORY / "CHANGELOG.md").read_text())


def list_components(root: Path, components: Iterable[Component]) -> None:
    """Write the list of versions, and the license texts."""
    lines = ["# name\tversion\torigin\n"]
    install(root / LICENSES, REPOSITORY / "LICENSE")
    for component in sorted(components):
        lines.append(f"{component.name}\t{component.version}\t{component.origin}\n")
        if component.licenses:
            install(root / LICENSES / component.name, *component.licenses)
    (root / "usr/share/holdfast/components.txt").write_text("".join(lines))


def install(directory: Path, *files: Path) -> None:
    """Copy files into a directory, which is created if necessary."""
    directory.mkdir(parents=True, exist_ok=True)
    for file in files:
        shutil.copy(file, directory)


def write_compressed(file: Path, text: str) -> None:
    """Write a file as `gzip -9n` does."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(gzip.compress(text.encode(), compresslevel=9, mtime=0))


def set_modes(root: Path) -> None:
    """Make programs executable and everything readable, whatever the umask and the modes in the wheels."""
    for path in (root, *root.rglob("*")):
        if not path.is_symlink():
            path.chmod(0o755 if path.is_dir() or _starts_with(path, (b"#!", _ELF_MAGIC)) else 0o644)


def _move_programs_to_libexec(root: Path) -> None:
    """Leave links at the released paths.

    SELinux labels the files below /usr/lib as libraries. A service that systemd starts from one stays in systemd's own
    domain, which may not connect to another machine.
    """
    install(root / _PROGRAMS)
    for program in list((root / HOME / "bin").iterdir()):
        program.rename(root / _PROGRAMS / program.name)
        program.symlink_to(f"../../../libexec/holdfast/{program.name}")


def _starts_with(file: Path, prefixes: tuple[bytes, ...]) -> bool:
    with file.open("rb") as content:
        return content.read(len(_ELF_MAGIC)).startswith(prefixes)

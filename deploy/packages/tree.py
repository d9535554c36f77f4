"""Assemble the files that the .deb and the RPM have in common."""

import gzip
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterable
from pathlib import Path, PurePath
from typing import Final

from .wheels import PYTHONS, REPOSITORY

DEPLOY: Final = REPOSITORY / "deploy"
HOME: Final = "usr/lib/holdfast"
_PROGRAMS: Final = "usr/libexec/holdfast"
_LIBRARIES: Final = "lib/python3.11/site-packages"  # the directories of later Pythons are links to it
_ELF_MAGIC: Final = b"\x7fELF"


def assemble(root: Path, wheels: Iterable[Path], machine: str) -> None:
    """Write the files below `root`, for a machine such as x86_64."""
    home = root / HOME
    _create_environment(home, wheels, machine)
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


def install(directory: Path, *files: Path) -> None:
    """Copy files into a directory, which is created if necessary."""
    directory.mkdir(parents=True, exist_ok=True)
    for file in files:
        shutil.copy(file, directory)


def write_compressed(file: Path, text: str) -> None:
    """Write a file as `gzip -9n` does."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(gzip.compress(text.encode(), mtime=0))


def set_modes(root: Path) -> None:
    """Make programs executable and everything readable, whatever the umask and the modes in the wheels."""
    for path in (root, *root.rglob("*")):
        if not path.is_symlink():
            path.chmod(0o755 if path.is_dir() or _starts_with(path, (b"#!", _ELF_MAGIC)) else 0o644)


def _create_environment(home: Path, wheels: Iterable[Path], machine: str) -> None:
    libraries = home / _LIBRARIES
    for wheel in wheels:
        _unpack(wheel, home)
    (home / "pyvenv.cfg").write_text("home = /usr/bin\ninclude-system-site-packages = false\n")
    for python in PYTHONS:
        (home / f"bin/python{python}").symlink_to(f"../../../bin/python{python}")
        if not (directory := home / f"lib/python{python}").exists():
            directory.symlink_to(libraries.parent.name)
    # Debugging symbols are most of the size of some extension modules.
    binaries = [file for file in home.rglob("*") if file.is_file() and _starts_with(file, (_ELF_MAGIC,))]
    subprocess.run([f"{machine}-linux-gnu-strip", "--strip-unneeded", *binaries], check=True)  # noqa: S603 - binutils


def _move_programs_to_libexec(root: Path) -> None:
    """Leave links at the released paths.

    SELinux labels the files below /usr/lib as libraries. A service that systemd starts from one stays in systemd's own
    domain, which may not connect to another machine.
    """
    install(root / _PROGRAMS)
    for program in [file for file in (root / HOME / "bin").iterdir() if not file.is_symlink()]:
        program.rename(root / _PROGRAMS / program.name)
        program.symlink_to(f"../../../libexec/holdfast/{program.name}")


def _unpack(wheel: Path, home: Path) -> None:
    """Install a wheel. Those of one library for several Pythons differ only in their extension modules and metadata."""
    with zipfile.ZipFile(wheel) as archive:
        for member in archive.infolist():
            match PurePath(member.filename).parts:
                case (data, "scripts", name) if data.endswith(".data"):
                    file = home / "bin" / name
                case _:
                    file = home / _LIBRARIES / member.filename
            if not member.is_dir() and not file.exists():
                file.parent.mkdir(parents=True, exist_ok=True)
                content = archive.read(member)
                if file.suffix == ".py" and content.startswith(b"#!"):  # a module, which is never run as a program
                    content = b"# " + content.removeprefix(b"#!")
                file.write_bytes(content)


def _starts_with(file: Path, prefixes: tuple[bytes, ...]) -> bool:
    with file.open("rb") as content:
        return content.read(len(_ELF_MAGIC)).startswith(prefixes)

"""Build Holdfast's packages. By default: both formats, for both architectures, into dist/."""

import argparse
import datetime as dt
import email.utils
import hashlib
import os
import shutil
import subprocess
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path
from string import Template
from typing import Final

from holdfast import __version__

from . import interpreter, nats_server, pins, tree, wheels
from .component import MACHINES, PYTHON, BuildError
from .tree import DEPLOY, HOME, install

_MAINTAINER: Final = "Holdfast <holdfast@holdfast.invalid>"
_KIB: Final = 1024


def pack_deb(root: Path, architecture: str, glibc: str, options: argparse.Namespace) -> Path:
    """Add Debian's files to the tree, and return the package."""
    source = DEPLOY / "deb"
    control = root / "DEBIAN"
    documents = root / "usr/share/doc/holdfast"
    install(root / "usr/share/holdfast", source / "holdfast.conf")  # postinst copies it
    interpreter.trust(root, "/etc/ssl/certs/ca-certificates.crt")
    install(documents, source / "copyright")
    install(root / "usr/share/lintian/overrides")
    shutil.copy(source / "lintian-overrides", root / "usr/share/lintian/overrides/holdfast")
    tree.write_compressed(
        documents / "changelog.Debian.gz",
        f"holdfast ({__version__}) unstable; urgency=medium\n\n"
        f"  * Release {__version__}. See changelog.gz for the changes.\n\n"
        f" -- {_MAINTAINER}  {email.utils.format_datetime(_release_time())}\n",
    )

    files = sorted(path.relative_to(root) for path in root.rglob("*") if path.is_file() and not path.is_symlink())
    install(control, *(source / name for name in ("preinst", "postinst", "prerm", "postrm")))
    (control / "conffiles").write_text("".join(f"/{file}\n" for file in files if file.is_relative_to("etc")))
    (control / "md5sums").write_text(
        "".join(
            f"{hashlib.md5((root / file).read_bytes(), usedforsecurity=False).hexdigest()}  {file}\n"
            for file in files
            if file.is_relative_to("usr")  # dpkg tracks conffiles itself
        )
    )
    (control / "control").write_text(
        Template((source / "control").read_text()).substitute(
            version=__version__,
            architecture=architecture,
            glibc=glibc,
            maintainer=_MAINTAINER,
            installed_kib=sum((root / file).stat().st_size // _KIB + 1 for file in files),
        )
    )
    tree.set_modes(root)
    for library in (root / interpreter.PREFIX).glob("lib/*.so.*"):
        library.chmod(0o644)  # Debian's policy; that of RPM wants them executable
    package = Path(options.output, f"holdfast_{__version__}_{architecture}.deb")
    compression = ("-Znone",) if options.uncompressed else ("-Zxz", "-z1")
    _run("dpkg-deb", "--build", "--root-owner-group", *compression, root, package)
    return package


def pack_rpm(root: Path, architecture: str, glibc: str, options: argparse.Namespace) -> Path:
    """Add RHEL's files to the tree, and return the package."""
    install(root / "etc/holdfast", DEPLOY / "deb/holdfast.conf")
    interpreter.trust(root, "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem")
    shutil.copytree(DEPLOY / "packages/systemd-239", root / HOME / "systemd-239")
    (root / "usr/share/zsh/vendor-completions").rename(root / "usr/share/zsh/site-functions")
    hook = root / "usr/bin/holdfast-libvirt-hook"  # on RHEL 8, /usr/bin/python3 is 3.6 or missing
    hook.write_text(hook.read_text().replace("#!/usr/bin/python3", f"#!/{HOME}/bin/python", 1))
    tree.set_modes(root)
    machine = MACHINES[architecture]
    name = f"holdfast-{__version__}-{options.rpm_release}.{machine}.rpm"
    macros = {
        "tree": root,
        "holdfast_version": __version__,
        "holdfast_release": options.rpm_release,
        "holdfast_glibc": glibc,
        "maintainer": _MAINTAINER,
        "release_date": f"{_release_time():%a %b %d %Y}",
        "_topdir": root.with_name("rpmbuild"),
        "_rpmdir": options.output.absolute(),
        "_rpmfilename": name,
        "_buildhost": "localhost",
        "_binary_payload": "w0.gzdio" if options.uncompressed else "w1.xzdio",
    }
    definitions = (f"--define={macro} {value}" for macro, value in macros.items())
    _run("rpmbuild", "-bb", "--quiet", f"--target={machine}-linux", *definitions, DEPLOY / "rpm/holdfast.spec")
    return Path(options.output, name)


_FORMATS: Final = {"deb": pack_deb, "rpm": pack_rpm}


def _release_time() -> dt.datetime:
    epoch = os.environ.get("SOURCE_DATE_EPOCH")
    return dt.datetime.fromtimestamp(int(epoch), dt.UTC) if epoch else dt.datetime.now(dt.UTC)


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)  # noqa: S603 - the distribution's packaging tools


def _assemble(root: Path, architecture: str, own_wheel: Path, nats_archive: Path | None) -> int:
    """Write the files that both formats share, and return the minor version of the glibc that they need."""
    machine, scratch = MACHINES[architecture], root.parent
    pinned = pins.read(architecture)
    debians_server = pinned.pop("nats-server")
    if nats_archive is None:
        server = nats_server.fetch_from_debian(debians_server, scratch)
    else:
        server = nats_server.unpack_release(nats_archive, architecture, scratch)
    components = interpreter.install(root, architecture, pinned, scratch)
    components += tree.add_libraries(root, (own_wheel, *wheels.fetch_dependencies(machine)), machine)
    tree.add_own_files(root, server.program)
    tree.list_components(root, (*components, *server.components))
    return server.glibc_minor


def _check_programs(options: argparse.Namespace) -> None:
    """Raise BuildError if the build lacks a program."""
    if sysconfig.get_python_version() != PYTHON:
        raise BuildError(
            f"The build compiles bytecode for Python {PYTHON}. Run `make clean`, and pass that as PYTHON=."
        )
    packages = {"dpkg-deb": "dpkg", nats_server.APT_HELPER: "apt"}
    if "rpm" in options.format:
        packages["rpmbuild"] = "rpm"
    for machine in map(MACHINES.__getitem__, options.architecture):
        packages[f"{machine}-linux-gnu-strip"] = f"binutils-{machine.replace('_', '-')}-linux-gnu"
    remedies = {program: f"Run: sudo apt-get install {package}" for program, package in packages.items()}
    remedies["micromamba"] = "It fetches Python from conda-forge. See docs/install.md."
    if missing := [program for program in remedies if shutil.which(program) is None]:
        raise BuildError("\n".join(f"The build needs {program}. {remedies[program]}" for program in missing))


def _build(options: argparse.Namespace) -> Iterator[Path]:
    """Yield each package when it is finished. Raises BuildError."""
    _check_programs(options)
    options.output.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        own_wheel = wheels.build_own_wheel(Path(scratch))
        for architecture in options.architecture:
            common = Path(scratch, architecture, "root")
            common.mkdir(parents=True)
            glibc = f"2.{_assemble(common, architecture, own_wheel, options.nats_archive)}"
            for name in options.format:
                root = shutil.copytree(common, Path(scratch, f"{architecture}-{name}", "root"), symlinks=True)
                yield _FORMATS[name](root, architecture, glibc, options)


def main() -> None:
    """Build the selected packages, and print their paths."""
    parser = argparse.ArgumentParser(prog="python -m deploy.packages.build", description=__doc__)
    parser.add_argument("--format", nargs="+", choices=_FORMATS, default=list(_FORMATS))
    parser.add_argument("--architecture", nargs="+", choices=MACHINES, default=list(MACHINES))
    parser.add_argument("--output", type=Path, default=Path("dist"), metavar="DIRECTORY")
    parser.add_argument("--rpm-release", type=int, default=1, metavar="N", help="raise it to rebuild a version")
    parser.add_argument("--uncompressed", action="store_true", help="faster to build and to install")
    parser.add_argument("--nats-archive", type=Path, metavar="FILE", help="a release of the NATS project, for RHEL 8")
    options = parser.parse_args()
    if options.nats_archive and len(options.architecture) > 1:
        parser.error("--nats-archive fits one architecture; name it with --architecture")
    try:
        for package in _build(options):
            print(package)  # noqa: T201 - the program's output
    except BuildError as error:
        parser.exit(1, f"{error}\n")


if __name__ == "__main__":
    main()

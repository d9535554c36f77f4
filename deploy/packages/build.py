"""Build Holdfast's packages. By default: both formats, for both architectures, into dist/."""

import argparse
import datetime as dt
import email.utils
import hashlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from string import Template
from typing import Final

from holdfast import __version__

from . import tree, wheels
from .tree import DEPLOY, HOME, install
from .wheels import REPOSITORY

# Debian's name for each architecture, and that of the kernel, RPM and Python.
_MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64"}
_MAINTAINER: Final = "Holdfast <holdfast@holdfast.invalid>"
_KIB: Final = 1024


def pack_deb(root: Path, architecture: str, options: argparse.Namespace) -> Path:
    """Add Debian's files to the tree, and return the package."""
    source = DEPLOY / "deb"
    control = root / "DEBIAN"
    documents = root / "usr/share/doc/holdfast"
    install(root / "usr/share/holdfast", source / "holdfast.conf")  # postinst copies it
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
    install(control, *(source / name for name in ("preinst", "postinst", "prerm", "postrm", "triggers")))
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
            maintainer=_MAINTAINER,
            installed_kib=sum((root / file).stat().st_size // _KIB + 1 for file in files),
        )
    )
    tree.set_modes(root)
    package = Path(options.output, f"holdfast_{__version__}_{architecture}.deb")
    compression = ("-Znone",) if options.uncompressed else ("-Zxz", "-z1")
    _run("dpkg-deb", "--build", "--root-owner-group", *compression, root, package)
    return package


def pack_rpm(root: Path, architecture: str, options: argparse.Namespace) -> Path:
    """Add RHEL's files to the tree, and return the package."""
    install(root / "etc/holdfast", DEPLOY / "deb/holdfast.conf")
    install(root / "usr/share/licenses/holdfast", REPOSITORY / "LICENSE")
    shutil.copytree(DEPLOY / "packages/systemd-239", root / HOME / "systemd-239")
    (root / "usr/share/zsh/vendor-completions").rename(root / "usr/share/zsh/site-functions")
    hook = root / "usr/bin/holdfast-libvirt-hook"  # on RHEL 8, /usr/bin/python3 is 3.6 or missing
    hook.write_text(hook.read_text().replace("#!/usr/bin/python3", f"#!/{HOME}/bin/python", 1))
    tree.set_modes(root)
    machine = _MACHINES[architecture]
    name = f"holdfast-{__version__}-{options.rpm_release}.{machine}.rpm"
    macros = {
        "tree": root,
        "holdfast_version": __version__,
        "holdfast_release": options.rpm_release,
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


def _release_time() -> dt.datetime:
    epoch = os.environ.get("SOURCE_DATE_EPOCH")
    return dt.datetime.fromtimestamp(int(epoch), dt.UTC) if epoch else dt.datetime.now(dt.UTC)


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)  # noqa: S603 - the distribution's packaging tools


def main() -> None:
    """Build the selected packages, and print their paths."""
    formats = {"deb": (pack_deb, "dpkg-deb", "dpkg"), "rpm": (pack_rpm, "rpmbuild", "rpm")}
    parser = argparse.ArgumentParser(prog="python -m deploy.packages.build", description=__doc__)
    parser.add_argument("--format", nargs="+", choices=formats, default=list(formats))
    parser.add_argument("--architecture", nargs="+", choices=_MACHINES, default=list(_MACHINES))
    parser.add_argument("--output", type=Path, default=Path("dist"), metavar="DIRECTORY")
    parser.add_argument("--rpm-release", type=int, default=1, metavar="N", help="raise it to rebuild a version")
    parser.add_argument("--uncompressed", action="store_true", help="faster to build and to install")
    options = parser.parse_args()

    tools = {formats[name][1]: formats[name][2] for name in options.format}
    for machine in map(_MACHINES.__getitem__, options.architecture):
        tools[f"{machine}-linux-gnu-strip"] = f"binutils-{machine.replace('_', '-')}-linux-gnu"
    if missing := [package for program, package in tools.items() if shutil.which(program) is None]:
        parser.exit(1, f"The build needs more programs. Run: sudo apt-get install {' '.join(missing)}\n")

    options.output.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        own_wheel = wheels.build_own_wheel(Path(scratch))
        for architecture in options.architecture:
            machine = _MACHINES[architecture]
            common = Path(scratch, architecture)
            tree.assemble(common, (own_wheel, *wheels.fetch_dependencies(machine)), machine)
            for name in options.format:
                root = shutil.copytree(common, Path(scratch, f"{architecture}-{name}", "root"), symlinks=True)
                print(formats[name][0](root, architecture, options))  # noqa: T201 - the program's output


if __name__ == "__main__":
    main()

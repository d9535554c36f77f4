"""Put conda-forge's build of CPython below a private prefix, without what a server does not need."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from .component import CACHE, PYTHON, BuildError, Component
from .pins import PLATFORMS, Pin

PREFIX: Final = "usr/lib/holdfast/python"
STANDARD_LIBRARY: Final = f"{PREFIX}/lib/python{PYTHON}"
LIBRARIES: Final = f"{STANDARD_LIBRARY}/site-packages"
_UNUSED: Final = (
    *("test", "idlelib", "tkinter", "turtledemo", "turtle.py", "curses", "sqlite3", "LICENSE.txt"),
    *("config-*", "site-packages/*", "**/__pycache__", "_sysconfigdata*conda*", "*.orig", "ctypes/macholib/fetch_*"),
    *(f"lib-dynload/{name}*" for name in ("_test", "_xx", "xx", "_ctypes_test")),
    *(f"lib-dynload/{name}*" for name in ("_tkinter", "_curses", "_sqlite3", "_uuid", "readline")),
)


def install(root: Path, architecture: str, pins: Mapping[str, Pin], scratch: Path) -> list[Component]:
    """Write the interpreter, its standard library and its shared libraries below `root`. Raises BuildError."""
    fetched, prefix = scratch / "python", root / PREFIX
    _fetch(fetched, architecture, pins)
    standard = fetched / f"lib/python{PYTHON}"
    for pattern in _UNUSED:
        for path in list(standard.glob(pattern)):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
    for directory in ("bin", "lib", "share"):
        (prefix / directory).mkdir(parents=True)
    (fetched / f"bin/python{PYTHON}").move(prefix / "bin/python3")
    standard.move_into(prefix / "lib")
    libraries = list(fetched.glob("lib/*.so.*"))
    for library in libraries:
        if not any(library.name.startswith(f"{other.name}.") for other in libraries):  # libz.so.1, not libz.so.1.3.2
            library.copy_into(prefix / "lib")
    (prefix / "share/zoneinfo").symlink_to("../../../../share/zoneinfo")
    # Otherwise the libraries in a user's ~/.local would replace those of the package.
    (prefix / "pyvenv.cfg").write_text("include-system-site-packages = false\n")
    return [_describe(json.loads(file.read_text())) for file in fetched.glob("conda-meta/*.json")]


def trust(root: Path, certificates: str) -> None:
    """Make OpenSSL trust the CAs in this file of the distribution. A hold's tool would inherit SSL_CERT_FILE."""
    (root / PREFIX / "ssl").mkdir()
    (root / PREFIX / "ssl/cert.pem").symlink_to(certificates)


def compile_bytecode(root: Path) -> None:
    """Compile every module. The sandboxed services cannot, and what root compiles later would belong to no package."""
    # Unlike a time stamp, the hash survives any copy of the files. The package manager checks the source.
    options = ("-q", "-j0", "--invalidation-mode=unchecked-hash", "-s", root, "-p", "/")
    subprocess.run([sys.executable, "-I", "-m", "compileall", *options, root / PREFIX], check=True)  # noqa: S603


def _fetch(directory: Path, architecture: str, pins: Mapping[str, Pin]) -> None:
    listing = directory.with_suffix(".txt")
    listing.write_text("@EXPLICIT\n" + "".join(f"{pin['urls'][0]}#{pin['sha256']}\n" for pin in pins.values()))
    options = ("--yes", "--always-copy", "--no-pyc", f"--platform={PLATFORMS[architecture]}", f"--file={listing}")
    # OpenSSL would otherwise load its configuration and its modules, as root, from the builder's temporary directory.
    location = (f"--prefix={directory}", f"--relocate-prefix=/{PREFIX}")
    result = subprocess.run(  # noqa: S603 - the options above
        ["micromamba", "create", *options, *location],  # noqa: S607 - it has no usual directory
        env=os.environ | {"CONDA_PKGS_DIRS": str(CACHE / "conda"), "MAMBA_REGISTER_ENVS": "false"},
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode != 0:
        raise BuildError(
            f"{result.stderr.strip()}\nCannot fetch Python with the checksums of deploy/packages/pins.toml. "
            "Check the access to conda.anaconda.org, and build again."
        )


def _describe(record: Mapping[str, str]) -> Component:
    licenses = tuple(sorted(Path(record["extracted_package_dir"], "info/licenses").iterdir()))
    return Component(record["name"], record["version"], f"conda-forge, build {record['build']}", licenses)

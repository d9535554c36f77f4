"""The packages of release 0.11.0, the last that ran on the distribution's Python, and the checks of an upgrade."""

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from .guest import Guest
from .installed import SLOW_S, run_slow
from .packages import CACHE, UnavailableError, locked
from .recovery.model import Card

VERSION: Final = "0.11.0"
_COMMIT: Final = "caaab058"
_DIRECTORY: Final = CACHE / "releases" / _COMMIT
# Arguments: Python, the archive of the release. Its build finds the dependencies in its own environment.
_BUILD: Final = """
mkdir tree; tar -xf "$1" -C tree; "$0" -m venv env; PATH=$PWD/env/bin:$PATH; cd tree
pip install --quiet --constraint constraints.txt --editable '.[embedded]'
python -m deploy.packages.build --uncompressed --architecture=amd64 --output=..
cd ..; dpkg-deb --extract *.deb root; rm -r tree env "$1"
"""
# Arguments: the root of a system, the archive to write.
_COMPILE: Final = """
mount --bind "$0/usr" /usr; /usr/bin/python3 -I -m compileall -q -s root -p / root/usr/lib/holdfast/lib/python3.11
cd root; find usr -name '*.pyc' | tar -cf "$1.partial" --remove-files -T -; mv "$1.partial" "$1"
"""


def build(suffix: str) -> Path:
    """Return the "deb" or the "rpm", built once by the release's own script. Raises UnavailableError."""
    with locked(_DIRECTORY.with_suffix(".lock")):
        if not _DIRECTORY.exists():
            partial = _DIRECTORY.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir()
            archive = ["git", "archive", f"-o{partial}/tree.tar", _COMMIT]
            if subprocess.run(archive, cwd=Path(__file__).parents[2], check=False).returncode:
                raise UnavailableError(f"there is no commit {_COMMIT} here; `git fetch --unshallow` gets it")
            subprocess.run(["sh", "-ec", _BUILD, sys.executable, "tree.tar"], cwd=partial, check=True)
            partial.rename(_DIRECTORY)
    return next(_DIRECTORY.glob(f"*.{suffix}"))


def compile_bytecode(system: Path) -> Path:
    """Return an archive of what the installation would compile on this root. Unpacking it saves a guest minutes."""
    archive = _DIRECTORY / f"{system.name}.tar"
    with locked(_DIRECTORY.with_suffix(".lock")):
        if not archive.exists():
            subprocess.run(["unshare", "--mount", "sh", "-ec", _COMPILE, system, archive], cwd=_DIRECTORY, check=True)
    return archive


def check_local_hold_stops_upgrade(guest: Guest, upgrade: str) -> None:
    """The command `upgrade` fails during the hold, which still restores its port after it is killed."""
    card, port = Card.NIC.function, Card.NIC.port
    tool = "touch /run/local.started; until [ -e /run/local.finish ]; do sleep 1; done"
    hold = guest.start(f"exec holdfast hold --local {card} --drivers unbind -- sh -c '{tool}' > /run/local.log 2>&1")
    is_running = f"kill -0 {hold.pid} || ! cat /run/local.log || exit"
    run_slow(guest, f"until [ -e /run/local.started ]; do {is_running}; sleep 1; done")
    code, output = guest.start(upgrade).wait(2 * SLOW_S)
    assert (code != 0, "Upgrade when it has finished" in output) == (True, True), output
    assert port not in guest.pciehp_ports()
    guest.run(f"kill -KILL {hold.pid}; touch /run/local.finish")
    run_slow(guest, "while pgrep -f '[h]oldfast/bin/python' > /dev/null || pgrep -f '[J]ANITOR'; do sleep 3; done")
    guest.eventually(lambda: port in guest.pciehp_ports() and guest.driver(card), "the restored port")


def check_one_layout(guest: Guest, *, is_previous: bool) -> None:
    """No file of the other release is left, and so none of its bytecode."""
    entries = {*guest.run("ls /usr/lib/holdfast").split()} & {"lib", "pyvenv.cfg", "python"}
    assert entries == ({"lib", "pyvenv.cfg"} if is_previous else {"python"})

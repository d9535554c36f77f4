"""The Debian package on a host with another, ordinary user: it starts by its own units, and he can look, and touch nothing."""

import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from services.console.terminal import ExitCode

from .guest import PATIENCE_S, Guest
from .test_bed import CARD_1

pytestmark = [pytest.mark.guest, pytest.mark.campaign, pytest.mark.timeout(3600)]
PARAMETERS: Final = "boot=systemd"
_REPOSITORY: Final = Path(__file__).parents[2]
_SERVICES: Final = ("nats", *(f"@{name}" for name in ("fabric", "kernel", "coordinator")))
_NO_KEY: Final = "requires a key; run as root"
_DENIED: Final = "Permission denied"
# What he types: the exit code, and what he reads.
MAY: Final = {
    "holdfast check": (ExitCode.USAGE, "`lspci -xxxx` as root"),
    "holdfast status": (ExitCode.UNTRUSTED, _NO_KEY),
    f"holdfast reset {CARD_1} --yes": (ExitCode.UNTRUSTED, _NO_KEY),
    f"holdfast hold {CARD_1} -- true": (ExitCode.UNTRUSTED, _NO_KEY),
    "cat /etc/holdfast/keys/operator.nk": (1, _DENIED),
    "cat /var/lib/holdfast/fabric.ledger": (1, _DENIED),
    f"echo 1 > /sys/bus/pci/devices/{CARD_1}/reset": (2, _DENIED),
    "pkill -f [h]oldfast.services.fabric": (1, "not permitted"),
    "curl -s http://127.0.0.1:9461/healthz": (0, "ok"),
}


@pytest.fixture(scope="module")
def installed(guest: Guest, tmp_path_factory: pytest.TempPathFactory) -> Guest:
    """The package, installed and started as its documentation says."""
    unpacked = tmp_path_factory.mktemp("package")
    subprocess.run(["deploy/deb/build", Path(sys.executable).with_name("pip")], cwd=_REPOSITORY, check=True)
    built = max((_REPOSITORY / "dist").glob("holdfast_*.deb"), key=lambda file: file.stat().st_mtime)
    # What is packed takes the emulated processor minutes. So would the manual's index: hence no triggers.
    subprocess.run(["dpkg-deb", "-R", built, unpacked / "root"], check=True)
    subprocess.run(["dpkg-deb", "-Znone", "-b", unpacked / "root", unpacked / "holdfast.deb"], check=True)
    for room in ("/usr/lib/holdfast", "/var/lib/private"):  # the bus wants a disk of some size
        guest.run(f"mkdir -p {room}; mount -t tmpfs -o size=8G,mode=755 none {room}; chmod go= /var/lib/private")
    guest.run(f"dpkg --no-triggers --force-unsafe-io -i {unpacked}/holdfast.deb; useradd somebody")
    guest.run("systemctl --no-block start holdfast.target")
    for service in _SERVICES:
        guest.eventually(lambda service=service: _is_active(guest, service), f"holdfast{service}")  # type: ignore[misc]
    return guest


def _is_active(guest: Guest, service: str) -> bool:
    separator = "" if service.startswith("@") else "-"
    return guest.start(f"systemctl is-active holdfast{separator}{service}").ended(PATIENCE_S)[0] == 0


def test_the_operator_of_the_host_can_do_everything(installed: Guest) -> None:
    assert CARD_1 in installed.run("holdfast status")


@pytest.mark.parametrize("typed", MAY)
def test_another_user_can_look_and_touch_nothing(installed: Guest, typed: str) -> None:
    code, read = MAY[typed]
    told = installed.start(f"su somebody -c '{typed}'").ended()
    assert read in told[1]
    assert told[0] == code

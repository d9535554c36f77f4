"""The Debian package starts through its own units. An unprivileged user can read its health but change nothing."""

import subprocess
from pathlib import Path
from typing import Final

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.fabric import Mode
from tests.docs.blocks import ROOT, commands_that_need

from . import debian
from .guest import Guest
from .packages import Suite
from .slots import CARD_1

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3600)]
PARAMETERS: Final = "boot=systemd"
_NO_KEY: Final = "requires a key; run as root"
_DENIED: Final = "Permission denied"
# The unprivileged user's commands, each with its exit code and a part of its output.
UNPRIVILEGED_COMMANDS: Final = {
    "holdfast check": (ExitCode.USAGE, "run as root"),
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
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return debian.build(tmp_path_factory.mktemp("package"))


@pytest.fixture(scope="module")
def installed(guest: Guest, package: Path) -> Guest:
    """The package, installed and started as its documentation says."""
    debian.set_up(guest, package, Mode.OBSERVE)
    guest.run("useradd somebody")
    return guest


def test_the_operator_of_the_host_can_do_everything(installed: Guest) -> None:
    assert CARD_1 in installed.run("holdfast status")


@pytest.mark.parametrize("typed", UNPRIVILEGED_COMMANDS)
def test_unprivileged_user_cannot_change_anything(installed: Guest, typed: str) -> None:
    code, expected = UNPRIVILEGED_COMMANDS[typed]
    result = installed.start(f"su somebody -c '{typed}'").wait()
    assert expected in result[1]
    assert result[0] == code


def test_the_package_has_checksums_and_a_changelog(package: Path) -> None:
    root = package.with_name("root")
    subprocess.run(["md5sum", "--check", "--quiet", "DEBIAN/md5sums"], cwd=root, check=True)
    paths = {line.split(maxsplit=1)[1] for line in (root / "DEBIAN/md5sums").read_text().splitlines()}
    assert paths >= {"usr/bin/holdfast", *(f"usr/share/doc/holdfast/changelog{kind}.gz" for kind in ("", ".Debian"))}


def test_the_linked_libvirt_hook_runs_under_debians_apparmor_profile(installed: Guest) -> None:
    apparmor, libvirt = map(Suite("bookworm").unpack, ("apparmor", "libvirt-daemon-system"))
    hook = "/etc/libvirt/hooks/qemu.d/holdfast"
    installed.run(
        f"mkdir -p /run/libvirt /run/aa/local {Path(hook).parent}; ln -sf /usr/bin/holdfast-libvirt-hook {hook}; "
        "touch /run/aa/local/usr.sbin.libvirtd; "
        f"grep -q ^libvirtd /sys/kernel/security/apparmor/profiles || {apparmor}/sbin/apparmor_parser --skip-cache "
        f"--base {apparmor}/etc/apparmor.d -I /run/aa {libvirt}/etc/apparmor.d/usr.sbin.libvirtd"
    )
    confined = f"{apparmor}/usr/bin/aa-exec -p libvirtd -- env"
    for operation in ("prepare", "started"):
        assert installed.run(f"{confined} {hook} guest {operation} begin -") == ""
    xml = "<domain><devices><hostdev type='pci'><source><address bus='0x01'/></source></hostdev></devices></domain>"
    warning = installed.run(f'echo "$XML" | {confined} {hook} guest release end -', XML=xml)
    assert f"{CARD_1} failed with exit code {ExitCode.POLICY:d}" in warning
    denied = installed.start(f"{confined} /usr/lib/holdfast/integrations/slurm/health-check").wait()[0]
    assert denied == 126, "the profile is not enforced"


def test_a_service_starts_although_its_reset_is_refused(installed: Guest) -> None:
    unit = "/run/systemd/system/vm.service"
    installed.run(
        f"printf '[Service]\\nType=oneshot\\nExecStart=touch /run/vm\\nStandardError=append:/run/vm.log\\n' > {unit}; "
        f"install -D -t {unit}.d /usr/lib/holdfast/integrations/systemd/holdfast-reset.conf; "
        "systemctl daemon-reload; systemctl start vm; test -e /run/vm"
    )
    assert f"{CARD_1} failed with exit code {ExitCode.POLICY:d}" in installed.run("cat /run/vm.log")


def test_a_backup_restores_the_keys_and_the_history(installed: Guest) -> None:
    def follow(action):
        commands = commands_that_need(f"a host to {action}", ROOT / "docs/backup.md")
        debian.run_slow_command(installed, "\n".join(command.line for command in commands))

    before = "holdfast history --json | head -n 1; cat /etc/holdfast/keys/operator.nk"
    saved = installed.run(before)
    follow("back up")
    debian.run_slow_command(
        installed,
        "systemctl stop holdfast.target holdfast-nats; rm -r /etc/holdfast/keys /var/lib/private/holdfast-nats; "
        "systemctl start holdfast.target",
    )
    assert installed.run(before) != saved
    follow("restore")
    assert installed.run(before) == saved
    assert CARD_1 in installed.run("holdfast status")


def test_policy_rc_d_can_forbid_the_restart_and_the_stop(installed: Guest) -> None:
    before = debian.main_pids(installed)
    installed.run("printf '#!/bin/sh\\nexit 101\\n' > /usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d")
    try:
        debian.run_slow_command(installed, "/var/lib/dpkg/info/holdfast.postinst configure 0.10.0")
        assert installed.start("/var/lib/dpkg/info/holdfast.prerm remove").wait()[0] == 1
    finally:
        installed.run("rm /usr/sbin/policy-rc.d")
    assert debian.main_pids(installed) == before


def test_the_command_and_a_restarted_service_agree_after_the_host_is_renamed(installed: Guest) -> None:
    debian.run_slow_command(
        installed, "hostname named-by-dhcp; systemctl daemon-reload; systemctl restart holdfast@fabric"
    )
    assert CARD_1 in installed.run("holdfast status")


def test_removing_the_package_stops_its_services(installed: Guest) -> None:
    debian.run_slow_command(installed, "dpkg --no-triggers --remove holdfast")
    assert not any(debian.is_active(installed, unit) for unit in debian.UNITS)

"""The RPM under the real `rpm` and systemd 247, on Debian. The tests share a guest, and run in order.

No RHEL 8 is available. The last tests imitate what its source does: see `imitate_rhel_8`.
"""

import json

import pytest

from tests.rhel import SYSTEM_CALLS_OF_RHEL_8, write_fips_module
from tests.systemd_versions import AFTER_SYSTEMD_239

from . import debian, installed
from .installed import SETTINGS, run_slow, show
from .packages import Suite, UnavailableError
from .recovery.bed import boot_recovery_bed
from .roots import build_root

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3600)]
LIBRARIES = "/usr/lib/holdfast/lib/python3.11/site-packages"
# What RHEL's rules come to for Python's bytecode. Debian's fapolicyd cannot read the RPM database for the other files.
FAPOLICYD_RULES = """
allow perm=any uid=0 : all
allow perm=open all : trust=1
deny_syslog perm=any all : ftype=application/x-bytecode.python
allow perm=any all : all
"""


def rpm(guest, arguments):
    """Run rpm, whose database knows none of Debian's packages. It only warns about some failed scripts."""
    output = run_slow(guest, f"rpm --nodeps {arguments}")
    assert "scriptlet failed" not in output
    return output


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    options = (tmp_path_factory.mktemp("package"), "--format=rpm", "--architecture=amd64")
    return [debian.build_packages(*options, f"--rpm-release={release}")[0] for release in (1, 2)]


@pytest.fixture(scope="module")
def bed(kernel, packages, tmp_path_factory):
    try:
        parameters = f"boot=systemd system={build_root('systemd-247')}"
        with boot_recovery_bed(kernel, tmp_path_factory.mktemp("bed"), parameters=parameters) as booted:
            assert booted.guest.run("systemctl show --property Version --value").startswith("247")
            debian.prepare(booted.guest)
            rpm(booted.guest, f"--force-debian --install {packages[0]}")
            yield booted
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.fixture
def guest(bed):
    return bed.guest


def test_the_installed_services_run_on_systemd_247_without_a_warning(guest):
    assert debian.main_pids(guest) == {"0"}
    installed.start_protecting(guest)
    installed.check_only_needed_services_run(guest)
    installed.check_keys_are_secret(guest)
    assert show(guest, "holdfast-nats", "DropInPaths") == ""
    assert "systemd/system/holdfast" not in guest.run("journalctl --priority=warning --no-pager _PID=1")


def test_a_recovery_is_protected_under_the_units_as_they_are_shipped(bed):
    installed.check_protected_recovery(bed)


def test_the_hub_runs(guest):
    installed.check_hub(guest)


def test_an_upgrade_keeps_the_settings_and_restarts_the_services(guest, packages):
    settings, pids = guest.run(f"cat {SETTINGS}"), {*debian.main_pids(guest), show(guest, "holdfast-hub", "MainPID")}
    rpm(guest, f"--force-debian --upgrade {packages[1]}")
    debian.wait_for_services(guest)
    assert not {"0", *pids} & {*debian.main_pids(guest), show(guest, "holdfast-hub", "MainPID")}
    assert guest.run(f"cat {SETTINGS}") == settings
    assert (
        guest.run("rpm --query --queryformat '%{RELEASE}' holdfast; systemctl is-enabled holdfast.target") == "2enabled"
    )


def imitate_rhel_8(guest, directory):
    """Its systemd ignores newer directives, has its own list of system calls and mounts no tracefs. FIPS mode is on."""
    calls = " ".join(SYSTEM_CALLS_OF_RHEL_8.split())
    edits = f"-e '/^({'|'.join(AFTER_SYSTEMD_239)})=/d' -e 's/=@system-service/={calls}/'"
    guest.run(f"cp {write_fips_module(directory, 'fips')} {LIBRARIES}; echo import fips > {LIBRARIES}/fips.pth")
    guest.run("while umount /sys/kernel/tracing; do :; done 2>/dev/null; ! test -e /sys/kernel/tracing/instances")
    guest.run(
        f"find /usr/lib/systemd/system/holdfast* -type f | xargs sed -Ei {edits}; "
        "mkdir /usr/local/old; printf '#!/bin/sh\\necho \"systemd 239 (239-82.el8)\"' > /usr/local/old/systemctl; "
        "chmod +x /usr/local/old/systemctl; PATH=/usr/local/old:$PATH /usr/lib/holdfast/systemd-239/link-drop-ins; "
        "systemctl daemon-reload"
    )


def test_a_recovery_is_protected_on_an_imitation_of_rhel_8_in_fips_mode(guest, bed, tmp_path):
    run_slow(guest, "systemctl stop holdfast.target holdfast-ports.service")
    imitate_rhel_8(guest, tmp_path)
    run_slow(guest, "systemctl start holdfast.target")
    assert {"statx", "io_uring_setup"} & set(show(guest, "holdfast@fabric", "SystemCallFilter").split()) == {"statx"}
    assert (
        "TypeError" in guest.start("/usr/lib/holdfast/bin/python -c 'import hashlib; hashlib.blake2b(key=1)'").wait()[1]
    )
    assert "LoadCredential=" not in guest.run("systemctl cat holdfast-nats | grep -v '^#'")
    installed.check_only_needed_services_run(guest)
    installed.check_keys_are_secret(guest)
    installed.check_protected_recovery(bed)
    checks = map(json.loads, guest.run("holdfast doctor --json 2>/dev/null || true").splitlines())
    assert {check["name"]: check["says"] for check in checks}["kernel recoveries"] == "reported by kprobes"
    guest.run("test -d /sys/kernel/debug/tracing/instances/holdfast")
    installed.check_web_ui(guest)
    guest.run(f"rm {LIBRARIES}/fips.*")


def test_fapolicyd_lets_the_services_read_their_bytecode(guest):
    names = ("fapolicyd", "liblmdb0", "libmagic1", "libmagic-mgc", "libcap-ng0")
    for directory in map(Suite("bookworm").unpack, names):
        guest.run(f"cd {directory}; tar c . | tar x -C / --keep-directory-symlink --skip-old-files")
    prepare = (
        "cd /etc/fapolicyd; mkdir -p /run/fapolicyd /var/lib/fapolicyd; "
        "sed -Ei 's/^(uid|gid) =.*/\\1 = root/; s/^trust =.*/trust = file/; s/^watch_fs =.*/watch_fs = tmpfs/' *.conf; "
        'echo "$RULES" > compiled.rules'
    )
    assert guest.start(prepare, RULES=FAPOLICYD_RULES.strip()).wait()[0] == 0
    read = f"setpriv --reuid=nobody cat {LIBRARIES}/holdfast/__pycache__/__init__.*.pyc > /dev/null"
    daemon = guest.start("exec fapolicyd --debug-deny")
    try:
        guest.eventually(lambda: "not permitted" in guest.start(read).wait()[1], "the denial of untrusted bytecode")
        assert run_slow(guest, "/usr/lib/holdfast/bin/bytecode compile") == ""
        guest.eventually(lambda: guest.start(read).wait()[0] == 0, "the trust in the bytecode")
    finally:
        guest.run(f"kill {daemon.pid}")


def test_erasing_stops_the_services_and_returns_the_slots(guest):
    rpm(guest, "--force-debian --erase holdfast")
    installed.check_removed(guest)
    guest.run("! test -e /etc/fapolicyd/trust.d/holdfast")
    assert "HOLDFAST_MODE=protect" in guest.run(f"cat {SETTINGS}.rpmsave")
    assert guest.run("find /run -maxdepth 1 -name 'holdfast*.credentials'") == ""

"""The RPM under the real `rpm` and systemd 247, on Debian. The tests share a guest, and run in order.

No RHEL 8 is available. The last tests imitate what its source does: see `imitate_rhel_8`.
"""

import json

import pytest

from tests.rhel import SYSTEM_CALLS_OF_RHEL_8, write_nats_archive
from tests.systemd_versions import AFTER_SYSTEMD_239

from . import debian, installed, previous_package
from .installed import SETTINGS, run_slow, show
from .packages import UnavailableError
from .recovery.bed import boot_recovery_bed
from .roots import build_root

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3600)]


def rpm(guest, arguments):
    """Run rpm, whose database knows none of Debian's packages. It only warns about some failed scripts."""
    output = run_slow(guest, f"rpm --nodeps {arguments}")
    assert "scriptlet failed" not in output
    return output


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    """The usual RPM, and a later one for RHEL 8. Both are later than that of the previous release."""
    directory = tmp_path_factory.mktemp("package")
    builds = (("--rpm-release=2",), ("--rpm-release=3", f"--nats-archive={write_nats_archive(directory)}"))
    return [debian.build_packages(directory, "--format=rpm", "--architecture=amd64", *each)[0] for each in builds]


@pytest.fixture(scope="module")
def previous():
    """The RPM of the previous release, and the command that provides its bytecode."""
    try:
        package = previous_package.build("rpm")
        return package, f"tar -xf {previous_package.compile_bytecode(build_root('systemd-247'))} -C /"
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.fixture(scope="module")
def bed(kernel, packages, previous, tmp_path_factory):  # noqa: ARG001 - the guest caches directories, so build first
    try:
        parameters = f"boot=systemd system={build_root('systemd-247')}"
        with boot_recovery_bed(kernel, tmp_path_factory.mktemp("bed"), parameters=parameters) as booted:
            assert booted.guest.run("systemctl show --property Version --value").startswith("247")
            debian.prepare(booted.guest)
            yield booted
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.fixture
def guest(bed):
    return bed.guest


def test_an_upgrade_from_the_previous_release_and_a_rollback_leave_nothing_of_the_other(guest, packages, previous):
    old_package, provide_bytecode = previous
    guest.run(provide_bytecode)
    rpm(guest, f"--force-debian --install {old_package}")
    upgrade = f"--force-debian --upgrade {packages[0]}"
    previous_package.check_local_hold_stops_upgrade(guest, f"rpm --nodeps {upgrade}")
    rpm(guest, upgrade)
    previous_package.check_one_layout(guest, is_previous=False)
    guest.run(provide_bytecode)
    rpm(guest, f"--force-debian --upgrade --oldpackage --nopre {old_package}")  # as docs/install.md says
    previous_package.check_one_layout(guest, is_previous=True)
    assert previous_package.VERSION in run_slow(guest, "holdfast --version")
    rpm(guest, "--force-debian --erase holdfast")


def test_the_installed_services_run_on_systemd_247_without_a_warning(guest, packages):
    guest.run("rm /usr/bin/python3*")
    rpm(guest, f"--force-debian --install {packages[0]}")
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
        guest.run("rpm --query --queryformat '%{RELEASE}' holdfast; systemctl is-enabled holdfast.target") == "3enabled"
    )


def imitate_rhel_8(guest):
    """Its systemd ignores newer directives, has its own list of system calls and mounts no tracefs."""
    calls = " ".join(SYSTEM_CALLS_OF_RHEL_8.split())
    edits = f"-e '/^({'|'.join(AFTER_SYSTEMD_239)})=/d' -e 's/=@system-service/={calls}/'"
    guest.run("while umount /sys/kernel/tracing; do :; done 2>/dev/null; ! test -e /sys/kernel/tracing/instances")
    guest.run(
        f"find /usr/lib/systemd/system/holdfast* -type f | xargs sed -Ei {edits}; "
        "mkdir /usr/local/old; printf '#!/bin/sh\\necho \"systemd 239 (239-82.el8)\"' > /usr/local/old/systemctl; "
        "chmod +x /usr/local/old/systemctl; PATH=/usr/local/old:$PATH /usr/lib/holdfast/systemd-239/link-drop-ins; "
        "systemctl daemon-reload"
    )


def test_a_recovery_is_protected_on_an_imitation_of_rhel_8(guest, bed):
    run_slow(guest, "systemctl stop holdfast.target holdfast-ports.service")
    imitate_rhel_8(guest)
    run_slow(guest, "systemctl start holdfast.target")
    assert {"statx", "io_uring_setup"} & set(show(guest, "holdfast@fabric", "SystemCallFilter").split()) == {"statx"}
    assert "LoadCredential=" not in guest.run("systemctl cat holdfast-nats | grep -v '^#'")
    installed.check_only_needed_services_run(guest)
    installed.check_keys_are_secret(guest)
    installed.check_protected_recovery(bed)
    checks = map(json.loads, guest.run("holdfast doctor --json 2>/dev/null || true").splitlines())
    assert {check["name"]: check["says"] for check in checks}["kernel recoveries"] == "reported by kprobes"
    guest.run("test -d /sys/kernel/debug/tracing/instances/holdfast")
    installed.check_web_ui(guest)


def test_erasing_stops_the_services_and_returns_the_slots(guest):
    rpm(guest, "--force-debian --erase holdfast")
    installed.check_removed(guest)
    assert "HOLDFAST_MODE=protect" in guest.run(f"cat {SETTINGS}.rpmsave")
    assert guest.run("find /run -maxdepth 1 -name 'holdfast*.credentials'") == ""

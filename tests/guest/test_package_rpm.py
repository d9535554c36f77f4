"""The RPM under the real `rpm` and systemd 247, on Debian. The tests share a guest, and run in order.

No systemd 239 (RHEL 8) is available. The last tests imitate it: they delete the directives that it would ignore.
"""

import pytest

from tests.unit.deploy.test_units import AFTER_SYSTEMD_239

from . import debian, installed
from .installed import SETTINGS, run_slow, show
from .packages import UnavailableError
from .recovery.bed import boot_recovery_bed
from .roots import build_root

pytestmark = [pytest.mark.long_guest, pytest.mark.campaign, pytest.mark.timeout(3600)]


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


def test_the_drop_ins_replace_what_systemd_239_lacks(guest, bed):
    run_slow(guest, "systemctl stop holdfast.target holdfast-ports.service")
    guest.run(
        f"find /usr/lib/systemd/system/holdfast* -type f | xargs sed -Ei '/^({'|'.join(AFTER_SYSTEMD_239)})=/d'; "
        "mkdir /usr/local/old; printf '#!/bin/sh\\necho \"systemd 239 (239-82.el8)\"' > /usr/local/old/systemctl; "
        "chmod +x /usr/local/old/systemctl; PATH=/usr/local/old:$PATH /usr/lib/holdfast/systemd-239/link-drop-ins; "
        "systemctl daemon-reload"
    )
    run_slow(guest, "systemctl start holdfast.target")
    assert "LoadCredential=" not in guest.run("systemctl cat holdfast-nats | grep -v '^#'")
    installed.check_only_needed_services_run(guest)
    installed.check_keys_are_secret(guest)
    installed.check_protected_recovery(bed)
    installed.check_web_ui(guest)


def test_erasing_stops_the_services_and_returns_the_slots(guest):
    rpm(guest, "--force-debian --erase holdfast")
    installed.check_removed(guest)
    assert "HOLDFAST_MODE=protect" in guest.run(f"cat {SETTINGS}.rpmsave")
    assert guest.run("find /run -maxdepth 1 -name 'holdfast*.credentials'") == ""

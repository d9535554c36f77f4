"""The .deb from installation to removal, on minimal Debian 12 and 13 systems. A system's tests run in order."""

from typing import Final

import pytest

from holdfast import __version__
from tests.integration.secured import make_keys

from . import debian, installed, previous_package
from .held_tool import HeldTool
from .installed import PORTS, SETTINGS, SLOW_S, run_slow
from .kernels import Kernel
from .packages import UnavailableError
from .recovery.bed import boot_recovery_bed
from .recovery.model import Card
from .roots import build_root

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3600)]
# The versions of Linux, systemd and Python.
VERSIONS: Final = {"debian-12": ("6.1", "252", "3.11"), "debian-13": ("6.12", "257", "3.13")}
CONFIGURATION: Final = f"cat {SETTINGS} /etc/holdfast/nats.conf /etc/holdfast/keys/operator.nk"
WATCHDOG: Final = "cut -d ' ' -f 1 /run/holdfast/watchdog.status"


@pytest.fixture(scope="module")
def package(tmp_path_factory):
    return debian.build(tmp_path_factory.mktemp("package"))


@pytest.fixture(scope="module")
def old_package():
    try:
        return previous_package.build("deb")
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.fixture(scope="module", params=VERSIONS)
def system(request):
    return request.param


@pytest.fixture(scope="module")
def old_bytecode(system, old_package):  # noqa: ARG001 - it is compiled from that
    try:
        return previous_package.compile_bytecode(build_root(system))
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.fixture(scope="module")
def bed(system, tmp_path_factory):
    linux, systemd, python = VERSIONS[system]
    try:
        parameters = f"boot=systemd system={build_root(system)}"
        with boot_recovery_bed(Kernel(linux), tmp_path_factory.mktemp("bed"), parameters=parameters) as booted:
            assert booted.guest.run("systemctl show --property Version --value").startswith(systemd)
            assert booted.guest.run("python3 --version").startswith(f"Python {python}.")
            debian.prepare(booted.guest)
            yield booted
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.fixture
def guest(package, old_bytecode, bed):  # noqa: ARG001 - the guest caches directories, so build before it boots
    return bed.guest


def test_an_upgrade_is_refused_during_a_local_hold(guest, package, old_package, old_bytecode):
    guest.run(f"tar -xf {old_bytecode} -C /")
    debian.install(guest, old_package)
    script = "/usr/libexec/holdfast/bytecode"  # after the refusal, it would compile everything again for minutes
    upgrade = f"unshare --mount sh -c 'mount --bind /bin/true {script} && dpkg --no-triggers -i {package}'"
    previous_package.check_local_hold_stops_upgrade(guest, upgrade)
    assert guest.run("dpkg-query --show --showformat='${db:Status-Status}' holdfast") == "installed"


def test_an_upgrade_and_a_rollback_keep_changed_settings_and_an_open_hold(guest, package, old_package, old_bytecode):
    if not guest.run("ls /usr/lib/holdfast"):  # the first test was not selected
        guest.run(f"tar -xf {old_bytecode} -C /")
        debian.install(guest, old_package)
    guest.run("sed -i '1i max_connections: 500' /etc/holdfast/nats.conf")
    installed.start_protecting(guest, overrides_drives=False)  # the previous release refuses that override
    configuration = guest.run(CONFIGURATION)
    for following in (package, old_package):
        tool = HeldTool(guest, Card.NIC.port, Card.NIC.function)
        pids, watchdog = debian.main_pids(guest), guest.run(WATCHDOG)
        if following is old_package:
            guest.run(f"tar -xf {old_bytecode} -C /")
        debian.install(guest, following)  # without a terminal, so a question about a conffile would fail
        debian.wait_for_services(guest)
        assert not pids & debian.main_pids(guest)
        assert guest.run(CONFIGURATION) == configuration
        tool.finish()
        assert tool.client.wait()[0] == 0, tool.output()
        previous_package.check_one_layout(guest, is_previous=following is old_package)
        if __version__ != previous_package.VERSION:  # the watchdog of the same release stays
            guest.eventually(lambda old=watchdog: guest.run(WATCHDOG) not in {old, ""}, "the new watchdog")
        guest.eventually(lambda: Card.NIC.port not in guest.pciehp_ports(), "the protection of the slot")
        run_slow(guest, f"holdfast hold {Card.NIC.function} --drivers unbind --wait 60 -- true")


def test_a_new_installation_needs_no_python_and_starts_nothing(guest, package):
    run_slow(guest, "dpkg --no-triggers --purge holdfast")
    pythons = (
        "dpkg-query --show --showformat='${db:Status-Status} ${Package}\\n' '*python*' | sed -n 's/^installed //p'"
    )
    run_slow(guest, f"dpkg --no-triggers --force-unsafe-io --purge $({pythons}) && ! ls /usr/bin/python*")
    debian.install(guest, package)
    assert "HOLDFAST_MODE=observe" in guest.run(f"cat {SETTINGS}").splitlines()
    assert debian.main_pids(guest) == {"0"}


def test_a_recovery_is_protected(guest, bed):
    installed.start_protecting(guest)
    installed.check_protected_recovery(bed)


@pytest.mark.parametrize(
    "check",
    [
        installed.check_only_needed_services_run,
        installed.check_keys_are_secret,
        installed.check_timer,
        installed.check_hub,
    ],
    ids=lambda check: check.__name__.removeprefix("check_"),
)
def test_units(guest, check):
    check(guest)


def test_rejected_services_leave_the_ports_to_linux_and_start_by_themselves_later(guest, tmp_path):
    def wait_until(test):
        run_slow(guest, f"timeout 500 sh -c 'until {test}; do sleep 5; done'")

    def count(text):
        return f'$(journalctl -u holdfast@fabric | grep -c "{text}")'

    port, units = Card.NIC.port, "holdfast@fabric holdfast@coordinator"
    has_aer, trust = f"test -e /sys/bus/pci_express/drivers/aer/{port}:*", "cat /etc/holdfast/keys/ca.pem > /run/ca.pem"
    settings = f"HOLDFAST_MODE=own\nHOLDFAST_OWN={port}\nHOLDFAST_NATS_CA=/run/ca.pem\n"
    guest.run(f"{has_aer} && {trust} && cp {SETTINGS} /run/settings && echo '{settings}' >> {SETTINGS}")
    try:
        run_slow(guest, "systemctl restart holdfast@fabric")
        wait_until(f"! {has_aer}")
        guest.run('echo "$CA" > /run/ca.pem', CA=(make_keys(tmp_path / "other") / "ca.pem").read_text())
        guest.run(f"systemctl kill --kill-who=main --signal=KILL {units}")  # which returns no port
        wait_until(has_aer)
        taken, exits = guest.run(f"echo {count('services unbound')} {count('fatal, exiting')}").split()
        wait_until(f"[ {count('fatal, exiting')} -gt {int(exits) + 1} ]")
        assert guest.run(f"{has_aer} && echo {count('services unbound')}") == taken != "0"
        assert not debian.is_active(guest, "holdfast@coordinator")

        guest.run(trust)
        debian.wait_for_services(guest)
        wait_until(f"! {has_aer}")
    finally:
        guest.run(f"cp /run/settings {SETTINGS}; {trust}")
        run_slow(guest, "systemctl restart holdfast@fabric")
        debian.wait_for_services(guest)
        guest.eventually(lambda: not guest.pciehp_ports(), "the protection of the slots")


def test_removal_waits_for_a_hold_and_returns_the_slots_and_a_purge_leaves_nothing(guest):
    card, driver = Card.NIC.function, guest.driver(Card.NIC.function)
    tool = "touch /run/started; until [ -e /run/finish ]; do sleep 1; done"
    options = "--drivers unbind --override network --wait 60"
    client = guest.start(f"exec holdfast hold {card} {options} -- sh -c '{tool}' > /run/hold.log 2>&1")
    run_slow(guest, f"until [ -e /run/started ]; do kill -0 {client.pid} || ! cat /run/hold.log || exit; sleep 1; done")
    guest.run(f"kill -KILL {client.pid}")  # it would wait for an outcome that no service can report

    removal = guest.start("dpkg --no-triggers --remove holdfast")
    guest.eventually(lambda: debian.main_pids(guest) == {"0"}, "the stop of the services")
    guest.eventually(lambda: guest.pciehp_ports() == set(PORTS) - {Card.NIC.port}, "the return of the other slots")
    guest.run("test -x /usr/bin/holdfast && touch /run/finish")
    code, output = removal.wait(SLOW_S)
    assert code == 0, output
    installed.check_removed(guest)
    guest.run(f"echo {card} > /sys/bus/pci/drivers_probe")  # as docs/reference/package.md says
    assert guest.driver(card) == driver is not None

    run_slow(guest, "dpkg --no-triggers --purge holdfast")
    assert guest.run("find /etc /var/lib /var/lib/private -maxdepth 1 -name 'holdfast*'") == ""

"""The package's units, as they are shipped, on the firmware-first test server.

The tests of one systemd share a guest.
"""

import json
from collections import Counter

import pytest

from . import debian, installed
from .guest import boot_guest
from .installed import run_slow, show
from .packages import UnavailableError
from .roots import build_root
from .server.hardware import PARAMETERS, set_up_server
from .server.inventory import Inventory
from .server.layout import BAY_A21, BAY_B21, BAYS, PROTECTED_PORTS, create_devices, delete_disks
from .server.load import mounted, writing

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(1800)]
SYSTEMS = {247: "systemd-247", 252: "debian-12"}
# The two bays have the same slot number. The cause of a containment is `dpc`, also if the firmware has reported it.
CAUSES = {BAY_A21: "dpc", BAY_B21: "aer_fatal"}


@pytest.fixture(scope="module")
def package(tmp_path_factory):
    return debian.build(tmp_path_factory.mktemp("package"))


@pytest.fixture(scope="module", params=SYSTEMS)
def server(request, kernel, package, tmp_path_factory):
    """The guest and its ports, with the services in mode protect."""
    version, directory = request.param, tmp_path_factory.mktemp("server")
    try:
        parameters = f"{PARAMETERS} boot=systemd system={build_root(SYSTEMS[version])}"
        with boot_guest(kernel, directory, create_devices(directory), parameters, force_native=False) as guest:
            assert guest.run("systemctl show --property Version --value").startswith(str(version))
            links = set_up_server(guest, kernel)
            debian.prepare(guest)
            debian.install(guest, package)
            installed.start_protecting(guest)
            guest.eventually(lambda: guest.pciehp_ports().isdisjoint(PROTECTED_PORTS), "the unbinding of pciehp")
            yield guest, links
    except UnavailableError as missing:
        pytest.skip(str(missing))
    finally:
        delete_disks(directory)


def read_json(guest, command):
    return [json.loads(line) for line in run_slow(guest, f"holdfast {command} --json 2>/dev/null || true").splitlines()]


def test_the_units_are_unmodified_and_have_their_priority(server, package):
    guest, _ = server
    guest.run(f"cd /; grep systemd/system/ {package.with_name('root')}/DEBIAN/md5sums | md5sum --check")
    for unit in (*debian.UNITS, "holdfast@hotplug"):
        assert all(file.endswith(".d/host.conf") for file in show(guest, unit, "DropInPaths").split())
        assert guest.run(f"cat /proc/{show(guest, unit, 'MainPID')}/oom_score_adj") == "-900"
        assert guest.run(f"cat /sys/fs/cgroup/system.slice/{unit}.service/cpu.weight") == "1000"


def test_every_occupied_bay_is_protected(server):
    guest, _ = server

    def are_all_protected():
        protected = {check["name"] for check in read_json(guest, "doctor") if check["says"].startswith("protected")}
        return protected >= {f"port {bay.port}" for bay in BAYS}

    guest.eventually(are_all_protected, "the protection of all bays")


def test_drives_under_writes_survive_edr_and_ghes_and_history_has_each_once(server):
    guest, links = server
    before = Inventory(guest)
    assert {bay.error for bay in CAUSES} == {"edr", "ghes"}
    with (
        mounted(guest, before.disk(BAY_A21)) as first,
        mounted(guest, before.disk(BAY_B21)) as second,
        writing(guest, first, second) as results,
    ):
        for count, bay in enumerate(CAUSES, start=1):
            links.act(bay.error, bay.port)
            guest.eventually(lambda count=count: guest.dmesg().count("recovery successful") == count, "the recovery")

        def count_recoveries():
            events = (event for event in read_json(guest, "history") if event.get("cause") != "slot")
            counts = Counter((event["what"], event["port"], event.get("cause")) for event in events)
            closed = {port for what, port, _ in counts if what == "recovery.closed"}
            is_complete = closed >= {bay.port for bay in CAUSES}
            return is_complete and {
                key: n for key, n in counts.items() if key[0] in {"recovery.started", "recovery.closed"}
            }

        recoveries = guest.eventually(count_recoveries, "both recoveries in the history")
    assert [(result.errors, result.writes > 0) for result in results] == [(0, True)] * 2
    assert Inventory(guest).below(*BAYS) == before.below(*BAYS)
    assert guest.pciehp_ports().isdisjoint(PROTECTED_PORTS)
    assert recoveries == {
        (f"recovery.{end}", bay.port, cause): 1 for bay, cause in CAUSES.items() for end in ("started", "closed")
    }

"""Mode protect on a guest that resembles a server: it costs nothing, and bad input leaves no slot without a driver.

`python -m tests.guest.server` measures the times.
"""

import os
import time

import pytest

from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.requests import Cause

from .packages import UnavailableError
from .server.bed import boot_server_bed
from .server.checks.restarts import RESTARTS, check_restarts
from .server.checks.same import check_same
from .server.inventory import read_slot_names
from .server.layout import BAY_A21, BAY_B0, BAY_B21, BAYS, MIRROR_SLOTS, NIC, PROTECTED_PORTS, SLOW
from .server.load import mounted, writing
from .server.mirror import MOUNT_POINT
from .vfio_holder import RESET_DONE, start_vfio_holder

pytestmark = pytest.mark.timeout(1200)
ROUNDS = int(os.environ.get("ROUNDS", "1"))  # of the resets by a VM
SYSFS = "/sys/bus/pci/devices"


@pytest.fixture(scope="module")
def server(kernel, tmp_path_factory):
    try:
        with boot_server_bed(kernel, tmp_path_factory.mktemp("server")) as bed:
            yield bed
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.fixture
def holdfast(server):
    return server.holdfast or server.start_holdfast()


def interface(server):
    return server.inventory().functions[NIC.function].interface


def reload_driver(server):
    server.guest.run(f"cd /sys/bus/pci/drivers/e1000e && echo {NIC.function} > unbind && echo {NIC.function} > bind")
    server.wait_until_settled()


def report(holdfast, slot):
    return holdfast.port_reports().get(slot.port, "")


def test_the_slots_are_protected_and_a_nic_keeps_its_name(server, holdfast):
    assert holdfast.protected_slots() >= set(PROTECTED_PORTS)
    reload_driver(server)
    assert interface(server) == "ens3"


def test_the_host_is_firmware_first_and_every_occupied_bay_is_protected(server, holdfast):
    assert "(no native AER)" in holdfast.run("topology")[1]
    assert server.guest.run("find /sys/bus/pci_express/devices -name '*:pcie??[28]'") == ""  # AER and DPC services
    protected = holdfast.protected_slots()
    assert sorted(bay.number for bay in BAYS if bay.port in protected) == [0, 0, 21, 21, 22]


@pytest.mark.parametrize(("bay", "cause"), [(BAY_B0, Cause.DPC), (BAY_B21, Cause.AER_FATAL)], ids=["edr", "ghes"])
def test_a_mounted_drive_survives_a_firmware_first_recovery_that_is_recorded_once(server, holdfast, bay, cause):
    def list_recoveries():
        return [event for event in holdfast.run_json("history", bay.port) if event["what"] == EventType.RECOVERY_CLOSED]

    guest, before, earlier = server.guest, server.inventory(), len(list_recoveries())
    with mounted(guest, before.disk(bay)) as file:
        with writing(guest, file) as during:
            server.links.act(bay.error, bay.port)
            guest.eventually(lambda: list_recoveries()[earlier:], "the record of the recovery")
        guest.run(f"dd if=/dev/zero of={file}.new bs=4k count=1 conv=fsync")  # the filesystem is not read-only

    assert (during[0].writes > 0, during[0].errors) == (True, 0)
    assert server.inventory().below(bay) == before.below(bay)
    assert bay.port in holdfast.protected_slots()
    assert [(event["cause"], event["data"]["verdicts"]) for event in list_recoveries()[earlier:]] == [
        (cause, {bay.function: "kept"})
    ]


def test_an_empty_slot_is_with_pciehp_and_its_next_card_is_protected(server, holdfast):
    server.pull(NIC)
    server.guest.eventually(lambda: NIC.port in server.guest.pciehp_ports(), "the return of the slot")
    server.guest.eventually(lambda: "no device" in report(holdfast, NIC), "the report of the empty slot")
    server.seat(NIC)
    assert (interface(server), NIC.port in holdfast.protected_slots()) == ("ens3", True)


@pytest.mark.usefixtures("holdfast")
def test_p8_a_removal_waits_for_neither_the_ledger_nor_nats(server):
    server.guest.run(f"fsfreeze --freeze {MOUNT_POINT}")
    try:
        server.pull(NIC, action="yank")  # its recovery opens a lease, which blocks the fabric
    finally:
        server.guest.run(f"fsfreeze --unfreeze {MOUNT_POINT}")
    server.seat(NIC)


def recorded_driver(holdfast, slot):
    (row,) = (line for line in holdfast.run("status")[1].splitlines() if line.startswith(slot.port))
    return row.split()[-1]


def start_vm(server, holdfast):
    """Give the NIC to a process that resets its bus on a signal, and releases it when the kernel requests that."""
    holdfast.wait_for_slots(NIC.port)
    vm = start_vfio_holder(server.guest, NIC.function, polite=True)
    server.guest.run(f"echo bus > /sys/bus/pci/devices/{NIC.function}/reset_method")
    server.guest.eventually(lambda: recorded_driver(holdfast, NIC) == "vfio-pci", "the record of the new driver")
    return vm


@pytest.mark.timeout(1200 + 30 * ROUNDS)
def test_a_vm_keeps_its_card_through_its_own_resets_and_releases_it_after_any_other_link_drop(server, holdfast):
    guest = server.guest
    vm, device = start_vm(server, holdfast), guest.inode(NIC.function)
    for number in range(ROUNDS):
        # With the slow link, the kernel gives up and leaves the card blank.
        server.links.act(f"train {0 if number % 2 else 1500}", NIC.port)
        guest.run(f"rm -f {RESET_DONE}; kill -USR1 {vm.pid}; until [ -e {RESET_DONE} ]; do sleep 0.1; done")
        guest.eventually(lambda: is_undisturbed(guest, NIC), "hotplug's verdict")
        assert guest.inode(NIC.function) == device, f"reset {number + 1}"
        guest.run(f"setpci -s {NIC.function} BASE_ADDRESS_0=$(head -c 18 {SYSFS}/{NIC.function}/resource | tail -c 8)")
    server.links.act("train 0", NIC.port)
    for number in range(max(ROUNDS // 4, 1)):
        if number:
            vm, device = start_vm(server, holdfast), guest.inode(NIC.function)
        time.sleep(2)  # until hotplug has read the slot at rest
        server.links.act("drop 200", NIC.port)
        assert vm.wait()[0] == 0, "the process exits when it is asked to release the card"
        guest.eventually(lambda old=device: guest.inode(NIC.function) not in {None, old}, "a new device")
        server.wait_until_settled()


def is_undisturbed(guest, slot):
    link, events = guest.run(f"setpci -s {slot.port} CAP_EXP+12.w CAP_EXP+1a.w").split()
    return int(link, 16) & reg.LinkStatus.LINK_ACTIVE and not int(events, 16) & reg.SlotStatus.LINK_STATE_CHANGED


def test_a_process_that_never_releases_its_card_delays_only_that_slot(server, holdfast):
    holdfast.wait_for_slots(NIC.port, SLOW.port)
    vm = start_vfio_holder(server.guest, NIC.function)
    time.sleep(2)
    server.links.act("drop 200", NIC.port)
    server.guest.eventually(lambda: f"({vm.pid})" in holdfast.run("status")[1], "the name of the process")
    device = server.guest.inode(SLOW.function)
    server.links.act("edr", SLOW.port)
    server.guest.eventually(lambda: is_undisturbed(server.guest, SLOW), "the recovery of another slot")
    assert server.guest.inode(SLOW.function) == device
    server.guest.run(f"kill {vm.pid}")
    server.guest.eventually(lambda: server.guest.driver(NIC.function) == "e1000e", "a new device")
    server.wait_until_settled()


def test_a_driver_that_is_bound_and_unbound_in_a_loop_causes_no_removal(server, holdfast):
    holdfast.wait_for_slots(SLOW.port)
    device, function = server.guest.inode(SLOW.function), SLOW.function
    loop = f"for _ in $(seq 300); do echo {function} > unbind; echo {function} > bind; done; echo {function} > unbind"
    server.guest.run(f"cd /sys/bus/pci/drivers/slow_card && {loop}; sleep 1; echo {function} > bind")
    assert server.guest.inode(function) == device
    assert "mailbox" not in holdfast.log("fabric")
    assert holdfast.run("status")[0] == 0


@pytest.mark.usefixtures("holdfast")
@pytest.mark.parametrize("pause_s", [0.05, 0.25, 0.6, 1.4])
def test_a_card_that_bounces_ends_protected(server, pause_s):
    """The pauses put a pull before, into and after a hand-over or a takeover."""
    device = server.guest.inode(NIC.function)
    pull, seat = (server.links.command(action, NIC.port) for action in ("pull", "seat"))
    server.guest.run(f"for _ in 1 2 3 4 5; do {pull}; sleep {pause_s}; {seat}; sleep {pause_s}; done")
    server.guest.eventually(lambda: server.guest.inode(NIC.function) not in {None, device}, "a new device")
    time.sleep(3)  # the last pull may not have been acted on yet
    server.wait_until_settled()
    assert interface(server) == "ens3"


def test_power_off_and_on_go_through_pciehp(server, holdfast):
    server.set_nic(up=False)
    code, output = holdfast.run("power", "off", NIC.port)
    assert (code, server.guest.inode(NIC.function)) == (0, None), output
    time.sleep(3)
    assert (server.guest.inode(NIC.function), NIC.port in server.guest.pciehp_ports()) == (None, True)
    code, output = holdfast.run("power", "on", NIC.port)
    assert code == 0, output
    server.wait_until_settled()
    assert interface(server) == "ens3"


def test_names_and_resources_are_those_of_linux_alone(server):
    assert [row for row in check_same(server) if not row.met] == []


def test_restarts_lose_nothing(server):
    assert [row for row in check_restarts(server, restarts=3) if not row.met] == []


@pytest.mark.timeout(3000)
def test_slots_that_share_a_number_keep_their_names_through_restarts_and_holds(server):
    def read_names():
        """Linux names slots with the number 0 after no bay, so those names may change."""
        return {bus: name for bus, name in read_slot_names(server.guest).items() if name.partition("-")[0] != "0"}

    server.stop_holdfast()
    first = read_names()
    assert [first[BAY_A21.bus], first[BAY_B21.bus]] == ["21", "21-1"]
    assert {"22", "22-1"} < set(first.values())
    idle_bays = [bay for bay in BAYS if bay not in MIRROR_SLOTS]
    for restart in range(RESTARTS):
        with server.protected() as holdfast:
            bay = idle_bays[restart % len(idle_bays)]
            code, output = holdfast.run("hold", bay.port, "--drivers", "keep", "--", "true")
            assert code == 0, output
        assert read_names() == first, f"after restart {restart + 1}"


def test_with_read_only_udev_rules_network_slots_stay_with_pciehp(server):
    server.stop_holdfast()
    server.guest.run("mkdir -p /run/udev/rules.d; mount -t tmpfs -o ro none /run/udev/rules.d")
    try:
        holdfast = server.start_holdfast(BAY_A21.port)
        assert "could be renamed" in report(holdfast, NIC)
        assert NIC.port in server.guest.pciehp_ports()
    finally:
        server.stop_holdfast()
        server.guest.run("umount /run/udev/rules.d")


def test_with_a_read_only_run_directory_all_slots_return_to_pciehp(server, holdfast):
    slots = server.inventory().hotplug_ports()
    server.guest.run("mount --bind /run/holdfast /run/holdfast; mount -o remount,bind,ro /run/holdfast")
    try:
        server.guest.eventually(lambda: server.guest.pciehp_ports() >= slots, "the return of the slots")
        server.guest.eventually(lambda: "watchdog cannot be armed" in report(holdfast, NIC), "the report")
    finally:
        server.guest.run("umount -l /run/holdfast")
    holdfast.wait_for_slots(*PROTECTED_PORTS)


def test_p8_a_card_is_removed_while_the_fabric_is_frozen(server, holdfast):
    holdfast.freeze("fabric")
    try:
        server.pull(NIC)
    finally:
        holdfast.thaw("fabric")
    server.seat(NIC)


def test_a_card_that_its_driver_switches_off_is_kept(server, holdfast):
    """The kernel never clears the flag that makes pciehp ignore the port, so this test comes last."""
    slot, parameters = SLOW, "/sys/module/own_power/parameters"
    device = server.guest.inode(slot.function)
    server.guest.run(f"echo {slot.bus:x} > {parameters}/off; {server.links.command('pull', slot.port)}")
    time.sleep(5)
    server.guest.run(f"{server.links.command('seat', slot.port)}; sleep 0.5; echo {slot.bus:x} > {parameters}/on")
    server.guest.eventually(lambda: slot.port in server.guest.pciehp_ports(), "the return of the slot")
    assert server.guest.inode(slot.function) == device
    assert "switches the card off" in report(holdfast, slot)
